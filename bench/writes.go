package bench

import (
	"cmp"
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"gatemesh/node/api"
	"gatemesh/node/loop"
)

// writeCounts holds the write statistics of a run.
type writeCounts struct {
	done, failed    atomic.Int64
	lastFailure     atomic.Pointer[error]
	times           timeline
	alone, together histogram // time until a write is acknowledged, with one writer and with all
	everywhere      histogram
}

// writes measures configuration changes: sequentially for half of the time, then with all writers at once.
func (r *run) writes(ctx context.Context) error {
	var w writeCounts
	var writers sync.WaitGroup
	callers := make([]*caller, len(r.ids))
	for i := range callers {
		callers[i] = r.cluster.newCaller()
		defer callers[i].close()
		writers.Go(func() { _, _ = callers[i].gateways(ctx) }) // connect before the measurement starts
	}
	writers.Wait()
	r.begin(ctx)
	if r.writeAlone(ctx, &w); ctx.Err() != nil {
		return ctx.Err()
	}
	first, began := w.done.Load(), time.Now()
	r.Progress.show(func() string {
		return fmt.Sprintf("writing with %s: %s", count(r.Devices, "writer"), count(int(w.done.Load()-first), "change"))
	})
	for i, id := range r.ids {
		writers.Go(func() {
			for time.Since(began) < r.Duration/2 && r.mayWrite(ctx) {
				r.write(ctx, callers[i], id, &w, &w.together)
			}
		})
	}
	writers.Wait()
	stopped := time.Now()
	copyErr := r.api.awaitCopies(ctx)
	caughtUp := time.Since(stopped)
	r.end(ctx)
	r.reportWrites(&w, float64(w.done.Load()-first)/max(stopped.Sub(began), time.Millisecond).Seconds())
	r.result.Timeline = r.timeline("changes per second", &w.times, stopped.Sub(r.fleet.epoch))
	if copyErr == nil {
		r.result.figure("catch_up_s", "the last was everywhere after", caughtUp.Seconds(), span(caughtUp))
	} else {
		copyErr = fmt.Errorf("wait until all gateways have the changes: %w", copyErr)
	}
	if full := r.full.Load(); full != nil {
		return *full
	}
	if last := w.lastFailure.Load(); last != nil {
		return r.shortfall("%s failed, the last with: %v", count(int(w.failed.Load()), "change"), *last)
	}
	return cmp.Or(ctx.Err(), copyErr)
}

func (r *run) mayWrite(ctx context.Context) bool { return ctx.Err() == nil && r.full.Load() == nil }

func (r *run) writeAlone(ctx context.Context, w *writeCounts) {
	r.Progress.show(func() string { return "writing one at a time: " + count(int(w.done.Load()), "change") })
	for end := time.Now().Add(r.Duration / 2); time.Now().Before(end) && r.mayWrite(ctx); {
		if began := time.Now(); r.write(ctx, r.api, r.ids[0], w, &w.alone) && r.api.awaitCopies(ctx) == nil {
			w.everywhere.add(time.Since(began))
		}
	}
}

// reportWrites fills in the result. rate is the changes per second of all writers together.
func (r *run) reportWrites(w *writeCounts, rate float64) {
	res, writers := &r.result, count(r.Devices, "writer")
	res.Title = fmt.Sprintf("changes to devices for %s, first by one writer and then by %d", span(r.Duration), r.Devices)
	res.Summary = fmt.Sprintf("%s made %.0f changes a second.", writers, rate)
	res.Times = Distributions{
		w.everywhere.summary("everywhere", "until at every gateway, one writer"),
		w.alone.summary("acknowledged_alone", "until acknowledged, one writer"),
		w.together.summary("acknowledged", "until acknowledged, "+writers),
	}
	if t := res.Times[0]; t.Count > 0 {
		res.Summary += fmt.Sprintf(" Half of the single changes were at every gateway within %s, 99 %% within %s.", ms(t.Median), ms(t.P99))
		single := float64(w.alone.count) / max(w.alone.sum, time.Microsecond).Seconds()
		res.figure("writes_per_s_alone", "one writer", single, fmt.Sprintf("%.0f changes/s", single))
	}
	done, failed := w.done.Load(), w.failed.Load()
	res.figure("writes_per_s", writers, rate, fmt.Sprintf("%.0f changes/s", rate))
	res.figure("writes", "", float64(done), "")
	res.figure("writes_failed", "changes failed", float64(failed), fmt.Sprintf("%d of %d", failed, failed+done))
}

// write changes a device's note, and reports whether the change was acknowledged. Cancelling ctx does not abort the request,
// since its outcome would then be unknown.
func (r *run) write(ctx context.Context, c *caller, id string, w *writeCounts, times *histogram) bool {
	began := time.Now()
	change := api.DetailChange{Devices: []string{id}, Details: api.Details{Note: new(fmt.Sprint("changed by `gatemesh bench`: ", began.UnixNano()))}}
	err := c.ask(context.WithoutCancel(ctx), slowAnswer, func(ctx context.Context, s *api.Client) error { return api.SetDetails.Do(ctx, s, "", change) })
	if err != nil {
		w.failed.Add(1)
		w.lastFailure.Store(&err)
		_ = loop.Sleep(ctx, 100*time.Millisecond) // the caller checks ctx
		return false
	}
	times.add(time.Since(began))
	w.times.add(r.fleet.now())
	w.done.Add(1)
	return true
}
