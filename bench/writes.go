package bench

import (
	"cmp"
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"gatemesh/node/api"
)

// writeCounts is what has become of the writes of a run.
type writeCounts struct {
	done, failed atomic.Int64
	lastFailure  atomic.Pointer[error]
	times        timeline
}

// writes measures changes of the configuration: for half of the time one after the other, then by all writers at once.
func (r *run) writes(ctx context.Context) error {
	var w writeCounts
	var alone, everywhere, together histogram
	r.begin(ctx)
	half, res := r.Duration/2, &r.result
	r.Progress.show(func() string { return fmt.Sprintf("writing one at a time: %s", count(int(w.done.Load()), "change")) })
	for end := time.Now().Add(half); time.Now().Before(end) && ctx.Err() == nil; {
		if began := time.Now(); r.write(ctx, r.api, r.ids[0], &w, &alone) && r.api.awaitCopies(ctx) == nil {
			everywhere.add(time.Since(began))
		}
	}
	first, began := w.done.Load(), time.Now()
	r.Progress.show(func() string {
		return fmt.Sprintf("writing with %s: %s", count(r.Devices, "writer"), count(int(w.done.Load()-first), "change"))
	})
	var writers sync.WaitGroup
	for _, id := range r.ids {
		writers.Go(func() {
			c := r.cluster.newCaller()
			defer c.close()
			for time.Since(began) < half && ctx.Err() == nil {
				r.write(ctx, c, id, &w, &together)
			}
		})
	}
	writers.Wait()
	stopped := time.Now()
	copyErr := r.api.awaitCopies(ctx)
	caughtUp := time.Since(stopped)
	r.end(ctx)

	rate := float64(w.done.Load()-first) / max(stopped.Sub(began), time.Millisecond).Seconds()
	res.Title = fmt.Sprintf("changes to devices for %s, first by one writer and then by %d", span(r.Duration), r.Devices)
	res.Summary = fmt.Sprintf("%s made %.0f changes a second.", count(r.Devices, "writer"), rate)
	res.Times = Distributions{
		everywhere.summary("everywhere", "until at every gateway, one writer"),
		alone.summary("acknowledged_alone", "until acknowledged, one writer"),
		together.summary("acknowledged", "until acknowledged, "+count(r.Devices, "writer")),
	}
	if t := res.Times[0]; t.Count > 0 {
		res.Summary += fmt.Sprintf(" Half of the single changes were at every gateway within %s, 99 %% within %s.", ms(t.Median), ms(t.P99))
		single := float64(alone.count) / alone.sum.Seconds()
		res.figure("writes_per_s_alone", "one writer", single, fmt.Sprintf("%.0f changes/s", single))
	}
	res.figure("writes_per_s", count(r.Devices, "writer"), rate, fmt.Sprintf("%.0f changes/s", rate))
	if copyErr == nil {
		res.figure("catch_up_s", "then all gateways had all after", caughtUp.Seconds(), span(caughtUp))
	}
	res.figure("writes", "", float64(w.done.Load()), "")
	res.figure("writes_failed", "changes failed", float64(w.failed.Load()), fmt.Sprintf("%d of %d", w.failed.Load(), w.failed.Load()+w.done.Load()))
	res.Timeline = r.timeline("changes per second", &w.times, stopped.Sub(r.fleet.epoch))
	if last := w.lastFailure.Load(); last != nil {
		return r.shortfall("%s failed, the last with: %v", count(int(w.failed.Load()), "change"), *last)
	}
	if copyErr != nil {
		copyErr = fmt.Errorf("wait until all gateways have the changes: %w", copyErr)
	}
	return cmp.Or(ctx.Err(), copyErr)
}

// write changes the note of a device, and reports whether that was acknowledged. The end of ctx does not cancel it:
// nobody would know whether it counts.
func (r *run) write(ctx context.Context, c *caller, id string, w *writeCounts, times *histogram) bool {
	began := time.Now()
	change := api.DetailChange{Devices: []string{id}, Details: map[string]string{"note": fmt.Sprint("changed by `gatemesh bench`: ", began.UnixNano())}}
	err := c.ask(context.WithoutCancel(ctx), slowAnswer, func(ctx context.Context, s *api.Client) error { return s.SetDetails(ctx, change) })
	if err != nil {
		w.failed.Add(1)
		w.lastFailure.Store(&err)
		_ = sleep(ctx, 100*time.Millisecond) // the caller looks at ctx
		return false
	}
	times.add(time.Since(began))
	w.times.add(r.fleet.now())
	w.done.Add(1)
	return true
}
