package health

import (
	"context"
	"log/slog"
	"sync"
	"time"

	"gatemesh/node/loop"
)

const (
	// stuckAfter is counted in steps, each with a timer of its own: however long a process was suspended, that is one step.
	stuckAfter = 10 * time.Second
	stuckStep  = time.Second
	liveFor    = time.Second // for which a ping that has returned answers all who ask
)

// Liveness finds out whether a gateway's loops run. It does nothing while nobody asks. Create it with NewLiveness.
type Liveness struct {
	log *slog.Logger

	mu    sync.Mutex // guards the fields below
	ping  func()     // nil: the loops have not been started
	round *round     // the last; nil: none
}

// round is one call of ping. There is no next one before it has returned.
type round struct {
	decided chan struct{} // closed when ping has returned, or is overdue
	ended   time.Time     // zero: ping has not returned; guarded by Liveness.mu
}

// NewLiveness returns a Liveness that says yes until Watch is called.
func NewLiveness(log *slog.Logger) *Liveness { return &Liveness{log: log} }

// Watch takes a function that returns once each loop has moved, or the gateway has ended.
func (l *Liveness) Watch(ping func()) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.ping = ping
}

// Live reports whether the loops run. If they have just stopped it takes stuckAfter to say so, and no time from then on.
// It also returns false if ctx ends first.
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
		l.log.Error("gateway is stuck", "for", stuckAfter, "hint", "SIGQUIT ends it and prints where; please report that")
	}()
	l.round = r
	return r
}
