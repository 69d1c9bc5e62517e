package cache

import (
	"context"
	"sync"
	"time"

	"gatemesh/internal/loop"
)

const (
	pollAfter   = 2 * time.Second        // age at which a reply is refreshed
	pollForget  = 10 * time.Second       // age at which a reply is discarded
	PollTimeout = time.Second            // timeout of the request
	PollWait    = 150 * time.Millisecond // how long callers wait if no reply is cached
)

// Polled caches a reply from other gateways. Callers get the previous reply during a refresh, so a slow gateway does
// not block them. The zero value is an empty cache.
type Polled[T any] struct {
	mu    sync.Mutex // guards the fields below
	value T
	began time.Time     // start of the last request
	done  chan struct{} // closed when that request completes
	fresh bool          // the value field holds a usable reply
}

// Start begins a refresh if one is due. The returned function yields the reply, or the zero value if none arrives in
// time.
func (p *Polled[T]) Start(ctx context.Context, ask func(context.Context) T) (answer func() T) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if age := time.Since(p.began); age >= pollAfter {
		if age >= pollForget {
			p.value, p.fresh = *new(T), false
		}
		done := make(chan struct{})
		p.began = time.Now()
		p.done = done
		go func() { // runs for at most PollTimeout; later callers use the reply too
			defer close(done)
			ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), PollTimeout)
			defer cancel()
			value := ask(ctx)
			p.mu.Lock()
			defer p.mu.Unlock()
			p.value, p.fresh = value, true
		}()
	}
	fresh := p.fresh
	done := p.done
	giveUp := p.began.Add(PollWait)
	return func() T {
		if !fresh {
			select {
			case <-done:
			case <-time.After(time.Until(giveUp)):
			}
		}
		return p.Last()
	}
}

// Await returns when the refresh that Start has begun is over, or ctx ends. That takes at most PollTimeout.
func (p *Polled[T]) Await(ctx context.Context) {
	p.mu.Lock()
	done := p.done
	p.mu.Unlock()
	loop.Wait(ctx, done, nil)
}

// Last returns the cached reply, or the zero value if there is none.
func (p *Polled[T]) Last() T {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.value
}
