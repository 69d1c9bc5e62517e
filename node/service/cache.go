package service

import (
	"context"
	"sync"
	"time"
)

// cacheTTL returns the TTL for a result, given the time that it took to compute, so that continuous requests cost 1 % of a core.
func cacheTTL(took time.Duration) time.Duration { return min(100*took, 10*time.Second) }

// cached holds a computed result that all callers share. The zero value is an empty cache.
type cached[T any] struct {
	expensive bool // extends the TTL to cacheTTL, if that is longer

	once sync.Once
	turn chan struct{} // capacity 1; a cancelable lock that guards the fields below

	value   T
	state   any
	expires time.Time
}

// get returns the cached result if it is younger than maxAge and was computed for the same state; otherwise it calls compute.
// state must be comparable. Errors are not cached. The result is read-only.
func (c *cached[T]) get(ctx context.Context, state any, maxAge time.Duration, compute func() (T, error)) (value T, err error) {
	c.once.Do(func() { c.turn = make(chan struct{}, 1) })
	select {
	case c.turn <- struct{}{}:
		defer func() { <-c.turn }()
	case <-ctx.Done():
		return value, context.Cause(ctx)
	}
	begin := time.Now()
	if state == c.state && begin.Before(c.expires) {
		return c.value, nil
	}
	if value, err = compute(); err == nil {
		if c.expensive {
			maxAge = max(maxAge, cacheTTL(time.Since(begin)))
		}
		c.value, c.state, c.expires = value, state, begin.Add(maxAge)
	}
	return value, err
}

const (
	pollAfter   = 2 * time.Second        // age at which a reply is refreshed
	pollForget  = 10 * time.Second       // age at which a reply is discarded
	pollTimeout = time.Second            // timeout of the request
	pollWait    = 150 * time.Millisecond // how long callers wait if no reply is cached
)

// polled caches a reply from other gateways. Callers get the previous reply during a refresh, so a slow gateway does not block
// them. The zero value is an empty cache.
type polled[T any] struct {
	mu    sync.Mutex // guards the fields below
	value T
	began time.Time     // start of the last request
	done  chan struct{} // closed when that request completes
	fresh bool          // value may be used
}

// start begins a refresh if one is due. The returned function yields the reply, or the zero value if none arrives in time.
func (p *polled[T]) start(ctx context.Context, ask func(context.Context) T) (answer func() T) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if age := time.Since(p.began); age >= pollAfter {
		if age >= pollForget {
			p.value, p.fresh = *new(T), false
		}
		done := make(chan struct{})
		p.began, p.done = time.Now(), done
		go func() { // runs for at most pollTimeout; later callers use the reply too
			defer close(done)
			ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), pollTimeout)
			defer cancel()
			value := ask(ctx)
			p.mu.Lock()
			defer p.mu.Unlock()
			p.value, p.fresh = value, true
		}()
	}
	fresh, done, giveUp := p.fresh, p.done, p.began.Add(pollWait)
	return func() T {
		if !fresh {
			select {
			case <-done:
			case <-time.After(time.Until(giveUp)):
			}
		}
		p.mu.Lock()
		defer p.mu.Unlock()
		return p.value
	}
}
