package agent

import (
	"context"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/node/loop"
	"gatemesh/vpn/agent/control"
)

// signal is a wake-up channel for one goroutine. Repeated raises coalesce until it is received.
type signal chan struct{}

func newSignal() signal { return make(signal, 1) }

func (s signal) raise() { loop.Wake(s) }

func (s signal) clear() {
	select {
	case <-s:
	default:
	}
}

// race is a set of concurrent attempts that ends with the first answered ping. Earlier attempts keep running when later ones
// start, so a slow path can still win.
type race struct {
	ctx    context.Context
	cancel context.CancelFunc
	client *control.Client
	group  errgroup.Group
	winner atomic.Pointer[control.Pong]
	// refusal is why a gateway's response was rejected, such as a different protocol version.
	refusal atomic.Pointer[error]
}

// newRace starts a race. The caller must call finish.
func (a *Agent) newRace(ctx context.Context) *race {
	r := &race{client: a.client.Load()}
	r.ctx, r.cancel = context.WithCancel(ctx)
	return r
}

// run calls f in a goroutine. f must return when the race is over.
func (r *race) run(f func()) {
	r.group.Go(func() error {
		f()
		return nil
	})
}

// ping sends a ping and waits for the response in the background until the race is over.
func (r *race) ping() {
	r.run(func() {
		if pong, err := r.client.Ping(r.ctx, 0); err == nil {
			r.winner.CompareAndSwap(nil, &pong)
			r.cancel()
		} else if r.ctx.Err() == nil {
			r.refusal.Store(&err)
		}
	})
}

// wait waits for d, and reports whether the race is still open.
func (r *race) wait(d time.Duration) bool { return loop.Sleep(r.ctx, d) == nil }

// pingEvery sends n pings and waits for gap after each. It reports whether the race is still open.
func (r *race) pingEvery(gap time.Duration, n int) bool {
	for range n {
		if r.ping(); !r.wait(gap) {
			return false
		}
	}
	return true
}

// finish ends the race and returns the first pong, or nil.
func (r *race) finish() *control.Pong {
	r.cancel()
	_ = r.group.Wait() // run returns no errors
	return r.winner.Load()
}
