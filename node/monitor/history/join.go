package history

import (
	"cmp"
	"net/netip"
	"slices"
	"time"

	"gatemesh/cluster"
	"gatemesh/node/api"
)

// Each gateway records its own view. The functions below merge those views into one timeline.

// sameEvent is the window within which gateways' records count as one event, allowing for clock skew.
const sameEvent = 10 * time.Second

// moveWindow is the window within which devices that leave a gateway for the same cause count as one migration.
var moveWindow = map[string]time.Duration{api.MoveFailover: 30 * time.Second, api.MoveDrain: 30 * time.Second, api.MoveSpread: 3 * time.Minute}

// sessionSlack is how long a session may last beyond its Until, because an idle device is recorded only once per interval.
const sessionSlack = FineInterval + time.Minute

// Incident is an event merged from the records of all gateways. Devices is their sum, and Gap their maximum.
type Incident struct {
	Event
	By    []cluster.GatewayID // the gateways that recorded it; for a migration, those that took the devices
	Until int64               // end of an api.EventCutOff, in Unix milliseconds
}

func byTime(a, b Incident) int { return cmp.Compare(a.Time, b.Time) }

// joinEvents merges the gateways' records of the same event into one incident.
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
			s.text = "" // gateways may describe the failure differently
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

// SessionRecord is a period in which one gateway served a device.
type SessionRecord struct {
	Gateway     cluster.GatewayID
	From, Until time.Time      // Until: the device's last packet, or its migration
	Endpoint    netip.AddrPort // the last endpoint
	Cause       string         // cause of the migration that brought the device; "": it connected
}

// joinSessions returns the session records in a device's rows, sorted by From. It takes the causes of migrations from events.
func joinSessions(rows []dayRow, events []Incident) []SessionRecord {
	var all []SessionRecord
	for _, r := range rows {
		for _, s := range r.Sessions {
			all = append(all, SessionRecord{Gateway: r.Gateway, From: time.UnixMilli(s.From).UTC(), Until: time.UnixMilli(s.Until).UTC(), Endpoint: s.Endpoint})
		}
	}
	slices.SortFunc(all, func(a, b SessionRecord) int {
		return cmp.Or(a.From.Compare(b.From), slices.Compare(a.Gateway[:], b.Gateway[:]), b.Until.Compare(a.Until))
	})
	all = slices.CompactFunc(all, func(a, b SessionRecord) bool { return a.From.Equal(b.From) && a.Gateway == b.Gateway }) // duplicates from sessions that span midnight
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

// moveBetween returns the latest migration that could have taken a device from one session record to the next. moves is sorted
// by Time.
func moveBetween(was, is SessionRecord, moves []Incident) (Incident, bool) {
	n, _ := slices.BinarySearchFunc(moves, is.From.Add(time.Second).UnixMilli(), func(e Incident, t int64) int { return cmp.Compare(e.Time, t) })
	for _, e := range slices.Backward(moves[:n]) {
		at := time.UnixMilli(e.Time)
		if is.From.Sub(at) > 2*moveWindow[api.MoveSpread] {
			break
		}
		if e.Gateway == was.Gateway && slices.Contains(e.By, is.Gateway) && is.From.Sub(at) <= 2*moveWindow[e.Kind] &&
			was.From.Sub(at) <= moveWindow[e.Kind] && at.Sub(was.Until) <= sessionSlack {
			return e, true
		}
	}
	return Incident{}, false
}

// concerning returns the incidents that affect a device: cluster-wide ones, and those of a gateway while it served the device.
func concerning(events []Incident, sessions []SessionRecord) (some []Incident) {
	for _, e := range events {
		at := time.UnixMilli(e.Time)
		during := func(i int) bool {
			end := sessions[i].Until.Add(sessionSlack)
			if i+1 < len(sessions) && sessions[i+1].From.Before(end) {
				end = sessions[i+1].From.Add(sameEvent)
			}
			return sessions[i].Gateway == e.Gateway && !at.Before(sessions[i].From) && !at.After(end)
		}
		n, _ := slices.BinarySearchFunc(sessions, at, func(s SessionRecord, t time.Time) int { return cmp.Or(s.From.Compare(t), -1) })
		if e.Gateway.IsZero() || n > 0 && during(n-1) || n > 1 && during(n-2) {
			some = append(some, e)
		}
	}
	return some
}
