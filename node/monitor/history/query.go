package history

import (
	"cmp"
	"slices"
	"time"

	"gatemesh/cluster"
	"gatemesh/node/api"
)

// maxKeys bounds how many keys of one device, current and former, a query reads.
const maxKeys = 16

// Query selects the history of a device, of a gateway, or else of the cluster.
type Query struct {
	Device       *cluster.Key
	Gateway      cluster.GatewayID
	Since, Until time.Time
	Step         time.Duration // a multiple of FineInterval; rounded up to hours if any day is downsampled
}

// Answer is the result of a Query, merged from all gateways. The lists are oldest first.
type Answer struct {
	Events   []Incident      // for a device: its own events, and those of gateways while they served it
	Sessions []SessionRecord // for a device only
	Step     time.Duration
	Traffic  []api.TrafficInterval // every interval that overlaps the queried period
}

// Read runs a query. On error it also returns what it could read. The caller must bound the number of intervals.
func (h *History) Read(q Query) (Answer, error) {
	h.takeQueued()
	first, last := dayOf(q.Since.Truncate(q.Step)), dayOf(q.Until.Truncate(q.Step).Add(q.Step-1))
	gateways, err := h.archive.read(gatewaySeries, cluster.GatewayID{}, first, last)
	a := Answer{Step: q.Step, Events: joinEvents(gateways)}
	if q.Step%CoarseInterval != 0 && slices.ContainsFunc(gateways, func(r dayRow) bool { return r.intervals == coarseIntervals }) {
		q.Step = q.Step.Truncate(CoarseInterval) + CoarseInterval
		return h.Read(q)
	}
	var traffic, connected []dayRow
	var err2 error
	if q.Device != nil {
		traffic, err2 = h.readDevice(*q.Device, first)
		a.Sessions = joinSessions(traffic, a.Events)
		a.Sessions = slices.DeleteFunc(a.Sessions, func(s SessionRecord) bool { return s.Until.Add(sessionSlack).Before(q.Since) || s.From.After(q.Until) })
		a.Events = append(concerning(a.Events, a.Sessions), joinEvents(traffic)...)
		slices.SortStableFunc(a.Events, func(a, b Incident) int { return cmp.Compare(a.Time, b.Time) })
	} else {
		connected, err2 = h.archive.read(connectedSeries, q.Gateway, first, last)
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
	a.Traffic = sumIntervals(q, traffic, connected)
	if err = cmp.Or(err, err2); err != nil {
		h.copies.damaged.Store(true)
	}
	return a, err
}

// readDevice returns a device's rows from day first on, including those under its former keys.
func (h *History) readDevice(k cluster.Key, first day) (rows []dayRow, err error) {
	keys := []series{seriesOf(k)}
	for i := 0; i < min(len(keys), maxKeys); i++ {
		more, e := h.archive.read(keys[i], cluster.GatewayID{}, first, dayOf(h.cfg.Now())+1)
		for _, r := range more {
			for _, event := range r.Events {
				if former := series(event.Former); former > connectedSeries && !slices.Contains(keys, former) {
					keys = append(keys, former)
				}
			}
		}
		rows, err = append(rows, more...), cmp.Or(err, e)
	}
	return rows, err
}

// sumIntervals sums rows into the intervals of a query.
func sumIntervals(q Query, traffic, connected []dayRow) []api.TrafficInterval {
	begin := q.Since.Truncate(q.Step).UTC()
	intervals := make([]api.TrafficInterval, max(0, (q.Until.Sub(begin)+q.Step-1)/q.Step))
	for i := range intervals {
		intervals[i].Time = begin.Add(time.Duration(i) * q.Step)
	}
	each := func(rows []dayRow, add func(to *api.TrafficInterval, rx, tx uint64)) {
		for _, r := range rows {
			offset, length := r.Day.start().Sub(begin), dayLength/time.Duration(r.intervals)
			for interval := r.First; interval < r.end(); interval++ {
				if at := offset + time.Duration(interval)*length; at >= 0 && int64(at/q.Step) < int64(len(intervals)) {
					rx, tx := r.point(interval)
					add(&intervals[at/q.Step], rx, tx)
				}
			}
		}
	}
	each(traffic, func(to *api.TrafficInterval, rx, tx uint64) { to.Rx, to.Tx = to.Rx+rx, to.Tx+tx })
	each(connected, func(to *api.TrafficInterval, seconds, _ uint64) { to.Devices += float64(seconds) / q.Step.Seconds() })
	return intervals
}

// LastRun returns the approximate time of this gateway's last record, and whether that run ended with a clean stop. The time is
// zero if there is no history.
func (h *History) LastRun() (alive time.Time, stopped bool) {
	rows, _ := h.archive.read(gatewaySeries, h.cfg.Self, 0, dayOf(h.cfg.Now())+1) // damaged files are skipped
	var last int64
	for _, r := range rows {
		last = r.Day.start().Add(time.Duration(max(r.end()-1, 0)) * (dayLength / time.Duration(r.intervals))).UnixMilli()
		for _, e := range r.Events {
			last = max(last, e.Time)
			if e.Gateway == h.cfg.Self && (e.Kind == api.EventStarted || e.Kind == api.EventRecovered || e.Kind == api.EventStopped) {
				stopped = e.Kind == api.EventStopped
			}
		}
		alive = time.UnixMilli(last)
	}
	return alive, stopped
}

// Names returns the name that each gateway had when it last started. The caller owns the map.
func (h *History) Names() map[cluster.GatewayID]string {
	names := map[cluster.GatewayID]string{}
	rows, _ := h.archive.read(gatewaySeries, cluster.GatewayID{}, 0, dayOf(h.cfg.Now())+1) // Read reports errors
	for _, r := range rows {
		for _, e := range r.Events {
			if e.Name != "" {
				names[r.Gateway] = e.Name
			}
		}
	}
	return names
}
