package memory

import (
	"context"
	"errors"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sync/semaphore"
)

const mib = 1 << 20

// host simulates the memory of a machine. Garbage stays in use until it is collected.
type host struct {
	mu                         sync.Mutex
	total, live, garbage, peak int64
}

func (h *host) budget() *Budget {
	available := func() int64 {
		h.mu.Lock()
		defer h.mu.Unlock()
		return h.total - h.live - h.garbage
	}
	collect := func() {
		h.mu.Lock()
		defer h.mu.Unlock()
		h.garbage = 0
	}
	return &Budget{inUse: semaphore.NewWeighted(budgetSize), available: available, collect: collect}
}

func (h *host) add(live, garbage int64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.live += live
	h.garbage += garbage
	h.peak = max(h.peak, h.live+h.garbage)
}

// work returns work that takes a second, and touches its memory only after a while.
func (h *host) work(size int64) func() error {
	return func() error {
		time.Sleep(time.Second / 2)
		h.add(size, 0)
		time.Sleep(time.Second / 2)
		h.add(-size, size)
		return nil
	}
}

func TestConcurrentWork(t *testing.T) {
	for _, c := range []struct {
		name        string
		total, peak int64   // MiB
		sizes       []int64 // MiB, in order of arrival
		took        time.Duration
	}{
		{name: "hashes run together", total: 4096, sizes: []int64{19, 19, 19}, peak: 57, took: time.Second},
		{name: "a backup runs alone and is not overtaken", total: 4096, sizes: []int64{19, 128, 19, 19}, peak: 128, took: 3 * time.Second},
		{name: "work above the budget runs alone", total: 4096, sizes: []int64{256, 256, 19}, peak: 256, took: 3 * time.Second},
		{name: "on a small host hashes run alone", total: 60, sizes: []int64{19, 19, 19}, peak: 19, took: 3 * time.Second},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				h := &host{total: c.total * mib}
				b := h.budget()
				began := time.Now()
				var all errgroup.Group
				for _, size := range c.sizes {
					all.Go(func() error { return b.Run(t.Context(), size*mib, h.work(size*mib)) })
					synctest.Wait()
				}
				if err := all.Wait(); err != nil {
					t.Fatal(err)
				}
				if took := time.Since(began); took != c.took {
					t.Errorf("the work takes %v, want %v", took, c.took)
				}
				if h.peak != c.peak*mib {
					t.Errorf("the peak is %d MiB, want %d MiB", h.peak/mib, c.peak)
				}
				if h.garbage != 0 {
					t.Errorf("%d MiB of garbage are left, want none", h.garbage/mib)
				}
			})
		})
	}
}

func TestShortage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := &host{total: 192 * mib, live: 20 * mib, garbage: 100 * mib}
		b := h.budget()
		run := func(size int64) error { return b.Run(t.Context(), size*mib, h.work(size*mib)) }
		if err := run(128); err != nil {
			t.Errorf("run with garbage in the way = %v, want nil", err)
		}
		err := run(256)
		const want = "not enough memory: 172 MiB available, 280 MiB needed"
		if _, ok := errors.AsType[*ShortageError](err); !ok || err.Error() != want {
			t.Errorf("run with more than the host has = %v, want the ShortageError %q", err, want)
		}
		h.add(140*mib, 0)
		time.AfterFunc(time.Second, func() { h.add(-140*mib, 0) })
		if err := run(128); err != nil {
			t.Errorf("run while another process needs the memory for a second = %v, want nil", err)
		}
		if h.peak > h.total {
			t.Errorf("the peak is %d MiB, want at most the host's %d MiB", h.peak/mib, h.total/mib)
		}
	})
}

func TestWaitingEndsWithContext(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := &host{total: 4096 * mib}
		b := h.budget()
		var first errgroup.Group
		first.Go(func() error { return b.Run(t.Context(), budgetSize, h.work(budgetSize)) })
		synctest.Wait()
		ctx, cancel := context.WithTimeout(t.Context(), time.Millisecond)
		defer cancel()
		if err := b.Run(ctx, 19*mib, h.work(19*mib)); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("run while the budget is in use = %v, want the context's error", err)
		}
		if err := first.Wait(); err != nil {
			t.Error(err)
		}
	})
}

// Work that does not wait its turn still leaves room for the work that is running.
func TestRunBeside(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := &host{total: 300 * mib}
		b := h.budget()
		var all errgroup.Group
		all.Go(func() error { return b.Run(t.Context(), 200*mib, h.work(200*mib)) })
		synctest.Wait()
		start := time.Now()
		if err := b.RunBeside(t.Context(), 50*mib, func() error { return nil }); err != nil || time.Since(start) > 0 {
			t.Errorf("RunBeside(50 MiB) = %v after %v, want nil at once", err, time.Since(start))
		}
		for range 4 {
			all.Go(func() error { return b.RunBeside(t.Context(), 60*mib, h.work(60*mib)) })
		}
		if err := all.Wait(); !errors.As(err, new(*ShortageError)) {
			t.Errorf("four calls of RunBeside(60 MiB) = %v, want a shortage", err)
		}
		if h.peak > h.total {
			t.Errorf("the work took %d MiB, want at most %d", h.peak/mib, h.total/mib)
		}
	})
}
