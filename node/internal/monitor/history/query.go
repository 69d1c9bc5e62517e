package history

import (
	"cmp"
	"net/netip"
	"slices"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/node/api"
	"gatemesh/vpn"
)

// maxKeys bounds how many keys of one device, current and former, a query reads.
const maxKeys = 16

// Query selects the history of a device, of a gateway, or else of the cluster.
type Query struct {
	Device       *model.Key
	Gateway      gateway.ID
	Since, Until time.Time
	Step         time.Duration // a multiple of FineInterval; rounded up to hours if any day is downsampled
}

// Answer is the result of a Query, merged from all gateways. The lists are oldest first.
type Answer struct {
	Events   []Incident      // for a device: its own events, and those of the gateway that was serving it
	Sessions []SessionRecord // for a device only
	Step     time.Duration
	Traffic  []api.TrafficInterval // every interval that overlaps the queried period; ByGateway is not set
	Shares   []Shares              // one for each element of Traffic
}

// Shares is [api.Shares] by gateway ID.
type Shares struct {
	Devices, Traffic map[gateway.ID]float64
}

// NewShares returns Shares with empty maps.
func NewShares() Shares {
	return Shares{Devices: map[gateway.ID]float64{}, Traffic: map[gateway.ID]float64{}}
}

// Read runs a query. On error it also returns what it could read. The caller must bound the number of intervals.
func (h *History) Read(q Query) (Answer, error) {
	h.takeQueued()
	first, last := dayOf(q.Since.Truncate(q.Step)), dayOf(q.Until.Truncate(q.Step).Add(q.Step-1))
	gateways, err := h.archive.read(gatewaySeries, gateway.ID{}, first, last)
	a := Answer{Step: q.Step, Events: joinEvents(gateways)}
	isCoarse := func(r dayRow) bool { return r.intervals == coarseIntervals }
	if q.Step%CoarseInterval != 0 && slices.ContainsFunc(gateways, isCoarse) {
		q.Step = q.Step.Truncate(CoarseInterval) + CoarseInterval
		return h.Read(q)
	}
	var traffic, connected []dayRow
	var unread error
	if q.Device != nil {
		var keys []series
		traffic, keys, unread = h.readDevice(*q.Device, first)
		a.Events = slices.DeleteFunc(a.Events, func(e Incident) bool {
			return e.Device != 0 && !slices.Contains(keys, series(e.Device))
		})
		a.Sessions = joinSessions(traffic, a.Events)
		a.Sessions = slices.DeleteFunc(a.Sessions, func(s SessionRecord) bool {
			return s.Until.Add(sessionSlack).Before(q.Since) || s.From.After(q.Until)
		})
		a.Events = append(concerning(a.Events, a.Sessions), joinEvents(traffic)...)
		slices.SortStableFunc(a.Events, func(a, b Incident) int { return cmp.Compare(a.Time, b.Time) })
	} else {
		connected, unread = h.archive.read(connectedSeries, q.Gateway, first, last)
		traffic = gateways
	}
	if !q.Gateway.IsZero() {
		traffic = slices.DeleteFunc(traffic, func(r dayRow) bool { return r.Gateway != q.Gateway })
		a.Events = slices.DeleteFunc(a.Events, func(e Incident) bool {
			return e.Gateway != q.Gateway && (moveWindow[e.Kind] == 0 || !slices.Contains(e.By, q.Gateway))
		})
	}
	a.Events = slices.DeleteFunc(a.Events, func(e Incident) bool {
		return max(e.Time, e.Until) < q.Since.UnixMilli() || e.Time > q.Until.UnixMilli()
	})
	a.Traffic, a.Shares = sumIntervals(q, traffic, connected)
	if err == nil {
		err = unread
	}
	if err != nil {
		h.copies.damaged.Store(true)
	}
	return a, err
}

// readDevice returns a device's rows, starting at the given day. It includes the rows stored under the device's former
// keys, and returns the series of all keys.
func (h *History) readDevice(k model.Key, first day) (rows []dayRow, keys []series, err error) {
	keys = []series{seriesOf(k)}
	for i := 0; i < min(len(keys), maxKeys); i++ {
		more, e := h.archive.read(keys[i], gateway.ID{}, first, dayOf(h.cfg.Now())+1)
		for _, r := range more {
			for _, event := range r.Events {
				if former := series(event.Former); former > connectedSeries && !slices.Contains(keys, former) {
					keys = append(keys, former)
				}
			}
		}
		rows = append(rows, more...)
		if err == nil {
			err = e
		}
	}
	return rows, keys, err
}

// sumIntervals sums rows into the intervals of a query, in total and by gateway.
func sumIntervals(q Query, traffic, connected []dayRow) ([]api.TrafficInterval, []Shares) {
	begin := q.Since.Truncate(q.Step).UTC()
	intervals := make([]api.TrafficInterval, max(0, (q.Until.Sub(begin)+q.Step-1)/q.Step))
	shares := make([]Shares, len(intervals))
	for i := range intervals {
		intervals[i].Time, shares[i] = begin.Add(time.Duration(i)*q.Step), NewShares()
	}
	each := func(rows []dayRow, add func(i int, gateway gateway.ID, t total)) {
		for _, r := range rows {
			offset := r.Day.start().Sub(begin)
			length := dayLength / time.Duration(r.intervals)
			for interval := r.First; interval < r.end(); interval++ {
				rx, tx := r.point(interval) // both are zero where the gateway has recorded nothing
				at := offset + time.Duration(interval)*length
				if rx+tx > 0 && at >= 0 && int64(at/q.Step) < int64(len(intervals)) {
					add(int(at/q.Step), r.Gateway, total{rx, tx, r.quality(interval)})
				}
			}
		}
	}
	sums := make([]total, len(intervals))
	each(traffic, func(i int, gateway gateway.ID, t total) {
		sums[i] = sums[i].plus(t)
		shares[i].Traffic[gateway] += float64(t.rx + t.tx)
	})
	for i, t := range sums {
		intervals[i].Rx, intervals[i].Tx = t.rx, t.tx
		if t.quality != (vpn.Quality{}) {
			intervals[i].Line = new(api.LineOf(t.quality.Expected, t.quality.Lost, t.quality.RoundTrip))
		}
	}
	each(connected, func(i int, gateway gateway.ID, t total) {
		devices := float64(t.rx) / q.Step.Seconds()
		intervals[i].Devices += devices
		shares[i].Devices[gateway] += devices
		shares[i].Traffic[gateway] += 0 // the gateway ran, so its traffic is known even if it had none
	})
	return intervals, shares
}

// LastRun returns the approximate time of this gateway's last record, and whether the run that wrote the record ended
// with a clean stop. The time is zero if there is no history.
func (h *History) LastRun() (alive time.Time, stopped bool) {
	rows, _ := h.archive.read(gatewaySeries, h.cfg.Self, 0, dayOf(h.cfg.Now())+1) // damaged files are skipped
	var last int64
	for _, r := range rows {
		last = r.Day.start().Add(time.Duration(max(r.end()-1,
			0)) * (dayLength / time.Duration(r.intervals))).UnixMilli()
		for _, e := range r.Events {
			last = max(last, e.Time)
			if e.Gateway == h.cfg.Self &&
				(e.Kind == api.EventStarted || e.Kind == api.EventRecovered || e.Kind == api.EventStopped) {
				stopped = e.Kind == api.EventStopped
			}
		}
		alive = time.UnixMilli(last)
	}
	return alive, stopped
}

// Names returns the name that each gateway had when it last started. The caller owns the map.
func (h *History) Names() map[gateway.ID]string {
	names := map[gateway.ID]string{}
	rows, _ := h.archive.read(gatewaySeries, gateway.ID{}, 0, dayOf(h.cfg.Now())+1) // Read reports errors
	for _, r := range rows {
		for _, e := range r.Events {
			if e.Name != "" {
				names[r.Gateway] = e.Name
			}
		}
	}
	return names
}

// Limits of the result of Moves.
const (
	maxMoves = 20
	moveDays = 7 // whole days before today
)

// movesWait is how long Moves waits for the disk.
const movesWait = 2 * time.Second

// Moves returns the most recent migrations in the cluster, newest first, and never nil. name returns a gateway's name.
// If the disk is slow, Moves returns an earlier result, so that the overview and alerts do not wait.
func (h *History) Moves(name func(gateway.ID) string) []api.Migration {
	read := func() []dayRow {
		today := dayOf(h.cfg.Now())
		rows, _ := h.archive.read(gatewaySeries, gateway.ID{}, today-moveDays, today+1) // Read reports errors
		return rows
	}
	began := time.Now()
	rows := h.moves.Call(read, func() bool { return time.Since(began) >= movesWait })
	moves := []api.Migration{}
	for _, e := range slices.Backward(joinEvents(rows)) {
		if moveWindow[e.Kind] == 0 {
			continue
		}
		m := api.Migration{Time: time.UnixMilli(e.Time).UTC(), Cause: e.Kind, From: name(e.Gateway), Devices: e.Devices}
		for _, id := range e.By {
			m.To = append(m.To, name(id))
		}
		slices.Sort(m.To)
		if ms := float64(e.Gap.Microseconds()) / 1000; ms > 0 {
			m.Gap = &ms
		}
		moves = append(moves, m)
	}
	return moves[:min(len(moves), maxMoves)]
}

// Each gateway records its own view. The functions below merge those views into one timeline.

// sameEvent is the time window within which records from different gateways count as one event. It allows for clock
// skew.
const sameEvent = 10 * time.Second

// moveWindow is the window within which devices that leave a gateway for the same cause count as one migration.
var moveWindow = map[string]time.Duration{
	api.MoveFailover: 30 * time.Second, api.MoveDrain: 30 * time.Second, api.MoveSpread: 3 * time.Minute,
}

// sessionSlack is how long a session may have continued after the Until time of its record. Until can lag because an
// idle device is recorded only once per interval.
const sessionSlack = FineInterval + time.Minute

// Incident is an event merged from the records of all gateways. Its Devices field is the sum over those records, and
// its Gap field is the maximum.
type Incident struct {
	Event
	By    []gateway.ID // the gateways that recorded it; for a migration, those that took the devices
	Until int64        // end of an api.EventCutOff, in Unix milliseconds
}

func byTime(a, b Incident) int { return cmp.Compare(a.Time, b.Time) }

// joinEvents merges the gateways' records of the same event into one incident.
func joinEvents(rows []dayRow) []Incident {
	var all []Incident
	for _, r := range rows {
		for _, e := range r.Events {
			if e.Devices > 0 || moveWindow[e.Kind] == 0 {
				all = append(all, Incident{Event: e, By: []gateway.ID{r.Gateway}})
			}
		}
	}
	slices.SortStableFunc(all, byTime)
	type subject struct {
		kind, text string
		gateway    gateway.ID
	}
	var joined []Incident
	last := map[subject]int{}
	for _, e := range joinCutOffs(all) {
		s := subject{e.Kind, e.Text, e.Gateway}
		if e.Kind == api.EventFailed {
			s.text = "" // gateways may describe the failure differently
		}
		i, ok := last[s]
		if !ok || e.Kind == api.EventCutOff ||
			e.Time-joined[i].Time > max(sameEvent, moveWindow[e.Kind]).Milliseconds() ||
			slices.Contains(joined[i].By, e.By[0]) {
			last[s] = len(joined)
			joined = append(joined, e)
			continue
		}
		j := &joined[i]
		j.By = append(j.By, e.By[0])
		j.Devices += e.Devices
		j.Gap = max(j.Gap, e.Gap)
	}
	return joined
}

// SessionRecord is a period in which one gateway served a device.
type SessionRecord struct {
	Gateway     gateway.ID
	From, Until time.Time      // Until is the time of the device's last packet, or of its migration
	Endpoint    netip.AddrPort // the last endpoint
	Cause       string         // cause of the migration to this gateway; "" if the device connected by itself
	MTU         int            // the last MTU
	Proxied     bool           // the last path had a proxy
}

// joinSessions returns the session records in a device's rows, sorted by From. It takes the causes of migrations from
// events.
func joinSessions(rows []dayRow, events []Incident) []SessionRecord {
	var all []SessionRecord
	for _, r := range rows {
		for _, s := range r.Sessions {
			all = append(all, SessionRecord{
				Gateway:  r.Gateway,
				From:     time.UnixMilli(s.From).UTC(),
				Until:    time.UnixMilli(s.Until).UTC(),
				Endpoint: s.Endpoint,
				MTU:      int(s.MTU),
				Proxied:  s.Proxied,
			})
		}
	}
	slices.SortFunc(all, func(a, b SessionRecord) int {
		return cmp.Or(a.From.Compare(b.From), slices.Compare(a.Gateway[:], b.Gateway[:]), b.Until.Compare(a.Until))
	})
	// duplicates from sessions that span midnight
	all = slices.CompactFunc(all, func(a, b SessionRecord) bool {
		return a.From.Equal(b.From) && a.Gateway == b.Gateway
	})
	moves := slices.DeleteFunc(slices.Clone(events), func(e Incident) bool { return moveWindow[e.Kind] == 0 })
	for i := 1; i < len(all); i++ {
		was, is := &all[i-1], &all[i]
		end := was.Until
		if move, ok := moveBetween(*was, *is, moves); ok {
			is.Cause = move.Kind
			if end.UnixMilli() < move.Time {
				end = time.UnixMilli(move.Time).UTC()
			}
		}
		was.Until = slices.MinFunc([]time.Time{end, is.From}, time.Time.Compare)
	}
	return all
}

// moveBetween returns the latest migration that could have taken a device from one session record to the next. moves is
// sorted by Time.
func moveBetween(was, is SessionRecord, moves []Incident) (Incident, bool) {
	n, _ := slices.BinarySearchFunc(moves, is.From.Add(time.Second).UnixMilli(), func(e Incident, t int64) int {
		return cmp.Compare(e.Time, t)
	})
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

// concerning returns the incidents that affect a device. These are the cluster-wide incidents, and the incidents of a
// gateway during the time when that gateway served the device.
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
		n, _ := slices.BinarySearchFunc(sessions, at, func(s SessionRecord, t time.Time) int {
			return cmp.Or(s.From.Compare(t), -1)
		})
		if e.Gateway.IsZero() || (n > 0 && during(n-1)) || (n > 1 && during(n-2)) {
			some = append(some, e)
		}
	}
	return some
}

// A partition leaves misleading records. Suppose that gateway A is cut off from B and C. Then B and C record that A has
// failed, although A is still running. Meanwhile A records B and C as unreachable. These records of A prove that A was
// alive, so the functions below report a cut-off instead of a failure.

// joinCutOffs replaces all events of a healed partition with one incident for each gateway of the minority side. Device
// migrations are kept. The input must be sorted by Time, and each incident in it must have exactly one gateway in By.
func joinCutOffs(all []Incident) []Incident {
	var cuts []Incident
	replaced := make([]bool, len(all))
	for i, e := range all {
		if e.Kind != api.EventUnreachable || replaced[i] {
			continue
		}
		if cut, ok := cutOffAt(all, replaced, i); ok {
			markReplaced(all, replaced, cut)
			cuts = append(cuts, cut)
		}
	}
	for i, e := range all {
		if !replaced[i] {
			cuts = append(cuts, e)
		}
	}
	slices.SortStableFunc(cuts, byTime)
	return cuts
}

// from returns the index of the first incident at or after the given time.
func from(all []Incident, time int64) int {
	i, _ := slices.BinarySearchFunc(all, Incident{Event: Event{Time: time}}, byTime)
	return i
}

// cutOffAt returns the cut-off incident that starts with all[i], if there is one. Let A be the gateway that recorded
// all[i]. A was cut off if another gateway B recorded A as failed at about the same time, and A later reconnected to B
// without a restart of A or B.
func cutOffAt(all []Incident, replaced []bool, i int) (cut Incident, ok bool) {
	began := all[i].Time
	id := all[i].By[0]
	cut = Incident{Event: Event{Time: began, Kind: api.EventCutOff, Gateway: id}}
	margin := sameEvent.Milliseconds()
	for j := from(all, began-margin); j < len(all) && all[j].Time <= began+margin; j++ {
		e := all[j]
		if !replaced[j] && e.Kind == api.EventFailed && e.Gateway == id && !slices.Contains(cut.By, e.By[0]) {
			cut.By = append(cut.By, e.By[0])
		}
	}
	witnesses := slices.Clone(cut.By)
	for _, e := range all[i:] {
		started := e.Kind == api.EventStarted || e.Kind == api.EventRecovered
		switch {
		case len(witnesses) == 0, started && e.Gateway == id:
			return cut, false
		case started:
			witnesses = slices.DeleteFunc(witnesses, func(n gateway.ID) bool { return n == e.Gateway })
		case e.Kind == api.EventUp && e.By[0] == id && slices.Contains(witnesses, e.Gateway):
			cut.Until = e.Time
			return cut, true
		}
	}
	return cut, false
}

// markReplaced marks the events that a cut-off incident replaces. These are the loss and the return of each link
// between the two sides, and any other events that report the same cut-off.
func markReplaced(all []Incident, replaced []bool, cut Incident) {
	type link struct{ from, to gateway.ID }
	lost, back := map[link]bool{}, map[link]bool{}
	margin := sameEvent.Milliseconds()
	for i := from(all, cut.Time-margin); i < len(all) && all[i].Time <= cut.Until+2*margin; i++ {
		e := all[i]
		l := link{from: e.By[0], to: e.Gateway}
		about := e.Gateway == cut.Gateway
		switch {
		case replaced[i] ||
			(back[l] && l.from != l.to && e.Kind != api.EventFiring && e.Kind != api.EventAlertResolved):
		case e.Kind == api.EventFailed && about, e.Kind == api.EventUnreachable && l.from == cut.Gateway:
			if e.Time <= cut.Time+sameEvent.Milliseconds() {
				replaced[i] = true
				lost[l] = true
			}
		case e.Kind == api.EventUp && lost[l]:
			replaced[i] = true
			back[l] = true
		case about && e.Isolation: // an alert or a change of readiness that restates the cut-off
			replaced[i] = true
		}
	}
}
