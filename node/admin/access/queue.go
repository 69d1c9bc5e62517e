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
	maxWaiting = 256 // half of the admin port's connections
	maxWait    = 10 * time.Second
)

var errBusy = api.Errorf(api.TooMany, "try again; a browser in which you have logged in before is served first",
	"the gateway has too many passwords to check")

// queue hands out a few slots for dear work. Ranks are asked for when a slot is free or the queue is full, so those who go
// on trying fall behind while they wait.
type queue struct {
	rest func(took time.Duration) time.Duration // how long a slot stays unused after some work

	mu      sync.Mutex // guards the fields below
	free    int        // slots; 0 while anybody waits
	waiting []*waiter  // the oldest first
}

type waiter struct {
	rank func() int
	turn chan bool // buffered 1; false: pushed out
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

// leave takes a waiter out, and passes on a slot that it has just been given.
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

// remove reports whether w was waiting. q.mu is held.
func (q *queue) remove(w *waiter) bool {
	n := len(q.waiting)
	q.waiting = slices.DeleteFunc(q.waiting, func(o *waiter) bool { return o == w })
	return len(q.waiting) < n
}
