package history

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
)

// MaxUnrecorded is the number of bytes of a session that may wait for the end of an interval before they are recorded.
const MaxUnrecorded = leastUsage

// fewRows is the number of rows up to which searching a day file on disk is faster than loading its index.
const fewRows = 200

// Total is the traffic of one device in a period, at all gateways and under all its keys.
type Total struct {
	Device model.Key // zero: not among the devices passed to Busiest
	Rx, Tx uint64    // bytes from and to the device
}

// Totals returns the traffic of each device since the start of the interval that contains the given time, in the order
// of devices. It skips what cannot be read; Read reports such errors.
func (h *History) Totals(ctx context.Context, devices []model.Key, since time.Time) []Total {
	h.takeQueued()
	q := Query{Since: since, Until: h.cfg.Now().Add(FineInterval)}
	totals := make([]Total, len(devices))
	index := map[series]int{}
	for i, k := range devices {
		totals[i].Device, index[seriesOf(k)] = k, i
	}
	wanted := slices.Collect(maps.Keys(index))
	for n := 0; n < maxKeys && len(wanted) > 0; n++ {
		var formers []series
		_ = h.archive.scan(ctx, q, wanted, func(s series, r dayRow) {
			t := &totals[index[s]]
			more := r.sum(q)
			t.Rx += more.rx
			t.Tx += more.tx
			for _, e := range r.Events {
				if _, known := index[series(e.Former)]; !known && series(e.Former) > connectedSeries {
					index[series(e.Former)], formers = index[s], append(formers, series(e.Former))
				}
			}
		})
		wanted = formers
	}
	return totals
}

// Busiest returns the n devices with the most traffic in the period of q, the busiest first. If q has a gateway, only
// the traffic at that gateway counts. On error it also returns what it could read. It reads all rows of the period.
func (h *History) Busiest(ctx context.Context, q Query, devices []model.Key, n int) ([]Total, error) {
	h.takeQueued()
	sums := map[series]total{}
	next := map[series]series{}
	keys := make(map[series]model.Key, len(devices))
	err := h.archive.scan(ctx, q, nil, func(s series, r dayRow) {
		more := r.sum(q)
		if s > connectedSeries && more.rx+more.tx > 0 && (q.Gateway.IsZero() || q.Gateway == r.Gateway) {
			sums[s] = sums[s].plus(more)
		}
		for _, e := range r.Events {
			if series(e.Former) > connectedSeries {
				next[series(e.Former)] = s
			}
		}
	})
	for _, k := range devices {
		keys[seriesOf(k)] = k
	}
	byDevice := make(map[series]total, len(sums))
	for s, sum := range sums {
		for i := 0; i < maxKeys && next[s] != 0 && keys[s] == (model.Key{}); i++ {
			s = next[s]
		}
		byDevice[s] = byDevice[s].plus(sum)
	}
	all := make([]Total, 0, len(byDevice))
	for s, sum := range byDevice {
		all = append(all, Total{keys[s], sum.rx, sum.tx})
	}
	slices.SortFunc(all, func(a, b Total) int {
		return cmp.Or(cmp.Compare(b.Rx+b.Tx, a.Rx+a.Tx), slices.Compare(a.Device[:], b.Device[:]))
	})
	return slices.Clone(all[:min(n, len(all))]), err
}

// sum returns the traffic of the intervals that overlap the period of q.
func (r dayRow) sum(q Query) (t total) {
	length := dayLength / time.Duration(r.intervals)
	first, end := q.Since.Sub(r.Day.start())/length, (q.Until.Sub(r.Day.start())+length-1)/length
	for interval := max(r.First, int(first)); interval < min(r.end(), int(end)); interval++ {
		rx, tx := r.point(interval)
		t.rx += rx
		t.tx += tx
	}
	return t
}

// scan calls f for the rows of the wanted series in the days of q, or for all rows if wanted is nil. A row may be
// empty. It skips unreadable rows and returns the first error.
func (a *archive) scan(ctx context.Context, q Query, wanted []series, f func(series, dayRow)) (err error) {
	a.mu.RLock()
	ids := a.within(gateway.ID{}, dayOf(q.Since), dayOf(q.Until))
	a.mu.RUnlock()
	for _, id := range ids {
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
		if failure := a.scanDay(id, wanted, f); err == nil {
			err = failure
		}
	}
	return err
}

// scanDay is scan for one day of one gateway.
func (a *archive) scanDay(id dayFileID, wanted []series, f func(series, dayRow)) error {
	a.mu.RLock()
	defer a.mu.RUnlock()
	each := func(stored source) (err error) {
		some := wanted
		if some == nil {
			some = slices.Compact(slices.Sorted(slices.Values(append(stored.series, a.head[id].series()...))))
		}
		for _, s := range some {
			recent := a.head[id].row(s)
			if stored.intervals == coarseIntervals {
				recent = recent.coarse()
			}
			r, e := stored.row(s)
			f(s, dayRow{id, stored.intervals, recent.merge(r)})
			if err == nil {
				err = e
			}
		}
		return err
	}
	var readErr error
	if _, ok := a.dayFiles[id]; ok {
		var opened bool
		readErr = a.withDayFile(id, func(b *dayFile) (err error) {
			stored := source{intervals: b.Intervals, row: b.row}
			if wanted == nil || len(wanted) > fewRows {
				if stored, err = b.source(); err != nil {
					return err
				}
			}
			opened = true
			return each(stored)
		})
		if opened {
			return readErr
		}
	}
	err := each(source{intervals: fineIntervals, row: func(series) (row, error) { return row{}, nil }})
	if readErr != nil {
		return readErr
	}
	return err
}
