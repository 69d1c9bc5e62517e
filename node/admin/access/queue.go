package access

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"gatemesh/node/api"
)

const (
	maxWaiting = 256 // half of the admin port's connection limit
	maxWait    = 10 * time.Second
)

var errBusy = api.Errorf(api.TooMany, "try again; a browser in which you have logged in before is served first",
	"the gateway has too many passwords to check")

// queue is a priority queue for a few slots of expensive work. Ranks are evaluated only when a slot becomes free or the queue is
// full, so a source that keeps trying loses priority while it waits.
type queue struct {
	rest func(took time.Duration) time.Duration // pause before a slot is reused

	mu      sync.Mutex // guards the fields below
	free    int        // free slots; 0 while there are waiters
	waiting []*waiter  // oldest first
}

type waiter struct {
	rank func() int
	turn chan bool // capacity 1; false means dropped from a full queue
}

func byRank(a, b *waiter) int { return cmp.Compare(a.rank(), b.rank()) }

// do runs work in a slot, or returns errBusy.
func (q *queue) do(ctx context.Context, rank func() int, work func() error) error {
	w := q.enter(rank)
	limit := time.NewTimer(maxWait)
	defer limit.Stop()
	select {
	case ok := <-w.turn:
		if !ok {
			return errBusy
		}
	case <-limit.C:
		q.leave(w)
		return errBusy
	case <-ctx.Done():
		q.leave(w)
		return context.Cause(ctx)
	}
	began := time.Now()
	defer func() { time.AfterFunc(q.rest(time.Since(began)), q.release) }()
	return work()
}

func (q *queue) enter(rank func() int) *waiter {
	q.mu.Lock()
	defer q.mu.Unlock()
	w := &waiter{rank, make(chan bool, 1)}
	if q.free > 0 {
		q.free--
		w.turn <- true
		return w
	}
	if q.waiting = append(q.waiting, w); len(q.waiting) > maxWaiting {
		last := slices.MaxFunc(q.waiting, byRank)
		q.remove(last)
		last.turn <- false
	}
	return w
}

// leave removes a waiter. If the waiter has just been granted a slot, leave releases that slot.
func (q *queue) leave(w *waiter) {
	q.mu.Lock()
	waited := q.remove(w)
	q.mu.Unlock()
	if !waited && <-w.turn {
		q.release()
	}
}

func (q *queue) release() {
	q.mu.Lock()
	defer q.mu.Unlock()
	if len(q.waiting) == 0 {
		q.free++
		return
	}
	first := slices.MinFunc(q.waiting, byRank)
	q.remove(first)
	first.turn <- true
}

// remove removes w and reports whether it was waiting. q.mu must be held.
func (q *queue) remove(w *waiter) bool {
	n := len(q.waiting)
	q.waiting = slices.DeleteFunc(q.waiting, func(o *waiter) bool { return o == w })
	return len(q.waiting) < n
}
