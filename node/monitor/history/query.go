package history

import (
	"cmp"
	"slices"
	"time"

	"gatemesh/cluster"
	"gatemesh/node/api"
)

// maxKeys bounds the keys of one device that a query follows.
const maxKeys = 16

// Query selects a part of the history: that of a device, of a gateway, or else of the cluster.
type Query struct {
	Device       *cluster.Key
	Gateway      cluster.GatewayID
	Since, Until time.Time
	Step         time.Duration // a multiple of FineStep; it is rounded up to hours for days that have no finer steps
}

// Answer is what all gateways have recorded. The lists are oldest first.
type Answer struct {
	Events  []Incident // of a device: its own, and those of the gateways while they served it
	Stays   []Stay     // of a device
	Step    time.Duration
	Traffic []api.TrafficStep // every step that overlaps the time asked for
}

// Read returns what it can read, also with an error. The caller bounds the number of steps.
func (h *History) Read(q Query) (Answer, error) {
	h.takeQueued()
	first, last := dayOf(q.Since.Truncate(q.Step)), dayOf(q.Until.Truncate(q.Step).Add(q.Step-1))
	gateways, err := h.archive.read(gatewaySeries, cluster.GatewayID{}, first, last)
	a := Answer{Step: q.Step, Events: joinEvents(gateways)}
	if q.Step%CoarseStep != 0 && slices.ContainsFunc(gateways, func(r dayRow) bool { return r.steps == coarseSteps }) {
		q.Step = q.Step.Truncate(CoarseStep) + CoarseStep
		return h.Read(q)
	}
	var traffic, connected []dayRow
	var err2 error
	if q.Device != nil {
		traffic, err2 = h.readDevice(*q.Device, first)
		a.Stays = joinStays(traffic, a.Events)
		a.Stays = slices.DeleteFunc(a.Stays, func(s Stay) bool { return s.Until.Add(staleStay).Before(q.Since) || s.From.After(q.Until) })
		a.Events = append(concerning(a.Events, a.Stays), joinEvents(traffic)...)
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
	a.Traffic = sumSteps(q, traffic, connected)
	if err = cmp.Or(err, err2); err != nil {
		h.copies.damaged.Store(true)
	}
	return a, err
}

// readDevice returns the rows of a device from a day on, also those under the keys that it had before.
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

// sumSteps adds rows up into the steps of a query.
func sumSteps(q Query, traffic, connected []dayRow) []api.TrafficStep {
	begin := q.Since.Truncate(q.Step).UTC()
	steps := make([]api.TrafficStep, max(0, (q.Until.Sub(begin)+q.Step-1)/q.Step))
	for i := range steps {
		steps[i].Time = begin.Add(time.Duration(i) * q.Step)
	}
	each := func(rows []dayRow, add func(to *api.TrafficStep, rx, tx uint64)) {
		for _, r := range rows {
			offset, length := r.Day.start().Sub(begin), dayLength/time.Duration(r.steps)
			for step := r.First; step < r.end(); step++ {
				if at := offset + time.Duration(step)*length; at >= 0 && int64(at/q.Step) < int64(len(steps)) {
					rx, tx := r.point(step)
					add(&steps[at/q.Step], rx, tx)
				}
			}
		}
	}
	each(traffic, func(to *api.TrafficStep, rx, tx uint64) { to.Rx, to.Tx = to.Rx+rx, to.Tx+tx })
	each(connected, func(to *api.TrafficStep, seconds, _ uint64) { to.Devices += float64(seconds) / q.Step.Seconds() })
	return steps
}

// LastRun returns about when this gateway last recorded something, and whether its run has ended as it should. The time is
// zero if it has no history.
func (h *History) LastRun() (alive time.Time, stopped bool) {
	rows, _ := h.archive.read(gatewaySeries, h.cfg.Self, 0, dayOf(h.cfg.Now())+1) // what is damaged tells nothing
	var last int64
	for _, r := range rows {
		last = r.Day.start().Add(time.Duration(max(r.end()-1, 0)) * (dayLength / time.Duration(r.steps))).UnixMilli()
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

// Names returns what gateways were called when they last started. The caller owns the map.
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
