package health

import (
	"context"
	"log/slog"
	"sync"
	"time"

	"gatemesh/node/loop"
)

const (
	// stuckAfter is counted in steps with separate timers, so that a suspension of the process, however long, counts as one
	// step.
	stuckAfter = 10 * time.Second
	stuckStep  = time.Second
	liveFor    = time.Second // how long a successful ping is cached
)

// Liveness checks on demand whether a gateway's event loops are running. Create it with NewLiveness.
type Liveness struct {
	log *slog.Logger

	mu    sync.Mutex // guards the fields below
	ping  func()     // nil: the loops have not been started
	round *round     // the last; nil: none
}

// round is one call of ping. Rounds never overlap.
type round struct {
	decided chan struct{} // closed when ping has returned, or is overdue
	ended   time.Time     // zero: ping has not returned; guarded by Liveness.mu
}

// NewLiveness returns a Liveness that reports live until Watch is called.
func NewLiveness(log *slog.Logger) *Liveness { return &Liveness{log: log} }

// Watch sets the ping function, which must return once every loop has made progress or the gateway has stopped.
func (l *Liveness) Watch(ping func()) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.ping = ping
}

// Live reports whether the loops are running. The first call after they get stuck blocks for stuckAfter; later calls return
// false at once. It also returns false if ctx ends first.
func (l *Liveness) Live(ctx context.Context) bool {
	r := l.currentRound()
	if r == nil {
		return true
	}
	loop.Wait(ctx, r.decided, nil)
	l.mu.Lock()
	defer l.mu.Unlock()
	return !r.ended.IsZero()
}

func (l *Liveness) currentRound() *round {
	l.mu.Lock()
	defer l.mu.Unlock()
	if r := l.round; l.ping == nil || r != nil && (r.ended.IsZero() || time.Since(r.ended) < liveFor) {
		return r
	}
	r, ping, returned := &round{decided: make(chan struct{})}, l.ping, make(chan struct{})
	go func() {
		defer close(returned)
		ping()
		l.mu.Lock()
		defer l.mu.Unlock()
		r.ended = time.Now()
	}()
	go func() {
		defer close(r.decided)
		for range stuckAfter / stuckStep {
			select {
			case <-returned:
				return
			case <-time.After(stuckStep):
			}
		}
		l.log.Error("gateway is stuck", "for", stuckAfter, "hint", "SIGQUIT stops it and prints a stack dump; please report that")
	}()
	l.round = r
	return r
}
