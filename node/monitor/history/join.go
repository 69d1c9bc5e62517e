package history

import (
	"cmp"
	"net/netip"
	"slices"
	"time"

	"gatemesh/cluster"
	"gatemesh/node/api"
)

// Each gateway records its own view. These functions make one story of them.

// sameEvent is the time within which gateways see one event, with what their clocks differ.
const sameEvent = 10 * time.Second

// moveWindow is the time within which devices that leave a gateway for one cause are one move.
var moveWindow = map[string]time.Duration{api.MoveFailover: 30 * time.Second, api.MoveDrain: 30 * time.Second, api.MoveSpread: 3 * time.Minute}

// staleStay is how long a stay may last beyond its Until: an idle device is recorded once in a step.
const staleStay = FineStep + time.Minute

// Incident is an event as all gateways together recorded it. Devices is their sum, Gap the longest.
type Incident struct {
	Event
	By    []cluster.GatewayID // that recorded it; of a move: that took the devices
	Until int64               // the end of an api.EventCutOff, like Time
}

func byTime(a, b Incident) int { return cmp.Compare(a.Time, b.Time) }

// joinEvents makes one incident of what several gateways recorded of one thing.
func joinEvents(rows []dayRow) []Incident {
	var all []Incident
	for _, r := range rows {
		for _, e := range r.Events {
			if e.Devices > 0 || moveWindow[e.Kind] == 0 {
				all = append(all, Incident{Event: e, By: []cluster.GatewayID{r.Gateway}})
			}
		}
	}
	slices.SortStableFunc(all, byTime)
	type subject struct {
		kind, text string
		gateway    cluster.GatewayID
	}
	var joined []Incident
	last := map[subject]int{}
	for _, e := range joinCutOffs(all) {
		s := subject{e.Kind, e.Text, e.Gateway}
		if e.Kind == api.EventFailed {
			s.text = "" // they may see it in different ways
		}
		i, ok := last[s]
		if !ok || e.Kind == api.EventCutOff || e.Time-joined[i].Time > max(sameEvent, moveWindow[e.Kind]).Milliseconds() || slices.Contains(joined[i].By, e.By[0]) {
			last[s], joined = len(joined), append(joined, e)
			continue
		}
		j := &joined[i]
		j.By, j.Devices, j.Gap = append(j.By, e.By[0]), j.Devices+e.Devices, max(j.Gap, e.Gap)
	}
	return joined
}

// Stay is a time in which one gateway served a device.
type Stay struct {
	Gateway     cluster.GatewayID
	From, Until time.Time      // Until: when it last heard the device, or gave it away
	Endpoint    netip.AddrPort // the last one
	Cause       string         // of the move by which the device came; "": it connected
}

// joinStays returns the stays in the rows of a device, by From. events explain the changes of gateway.
func joinStays(rows []dayRow, events []Incident) []Stay {
	var all []Stay
	for _, r := range rows {
		for _, s := range r.Stays {
			all = append(all, Stay{Gateway: r.Gateway, From: time.UnixMilli(s.From).UTC(), Until: time.UnixMilli(s.Until).UTC(), Endpoint: s.Endpoint})
		}
	}
	slices.SortFunc(all, func(a, b Stay) int {
		return cmp.Or(a.From.Compare(b.From), slices.Compare(a.Gateway[:], b.Gateway[:]), b.Until.Compare(a.Until))
	})
	all = slices.CompactFunc(all, func(a, b Stay) bool { return a.From.Equal(b.From) && a.Gateway == b.Gateway }) // over midnight
	moves := slices.DeleteFunc(slices.Clone(events), func(e Incident) bool { return moveWindow[e.Kind] == 0 })
	for i := 1; i < len(all); i++ {
		was, is := &all[i-1], &all[i]
		end := was.Until
		if move, ok := moveBetween(*was, *is, moves); ok {
			if is.Cause = move.Kind; end.UnixMilli() < move.Time {
				end = time.UnixMilli(move.Time).UTC()
			}
		}
		was.Until = slices.MinFunc([]time.Time{end, is.From}, time.Time.Compare)
	}
	return all
}

// moveBetween returns the last move that can have taken a device from one stay to the next. moves are sorted by Time.
func moveBetween(was, is Stay, moves []Incident) (Incident, bool) {
	n, _ := slices.BinarySearchFunc(moves, is.From.Add(time.Second).UnixMilli(), func(e Incident, t int64) int { return cmp.Compare(e.Time, t) })
	for _, e := range slices.Backward(moves[:n]) {
		at := time.UnixMilli(e.Time)
		if is.From.Sub(at) > 2*moveWindow[api.MoveSpread] {
			break
		}
		if e.Gateway == was.Gateway && slices.Contains(e.By, is.Gateway) && is.From.Sub(at) <= 2*moveWindow[e.Kind] &&
			was.From.Sub(at) <= moveWindow[e.Kind] && at.Sub(was.Until) <= staleStay {
			return e, true
		}
	}
	return Incident{}, false
}

// concerning returns the incidents of the whole cluster, and those of gateways while they served a device.
func concerning(events []Incident, stays []Stay) (some []Incident) {
	for _, e := range events {
		at := time.UnixMilli(e.Time)
		during := func(i int) bool {
			end := stays[i].Until.Add(staleStay)
			if i+1 < len(stays) && stays[i+1].From.Before(end) {
				end = stays[i+1].From.Add(sameEvent)
			}
			return stays[i].Gateway == e.Gateway && !at.Before(stays[i].From) && !at.After(end)
		}
		n, _ := slices.BinarySearchFunc(stays, at, func(s Stay, t time.Time) int { return cmp.Or(s.From.Compare(t), -1) })
		if e.Gateway.IsZero() || n > 0 && during(n-1) || n > 1 && during(n-2) {
			some = append(some, e)
		}
	}
	return some
}
