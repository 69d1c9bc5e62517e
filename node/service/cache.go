package service

import (
	"context"
	"sync"
	"time"
)

// keepFor returns how long a result is kept that took some time, so that asking without pause costs 1 % of a core.
func keepFor(took time.Duration) time.Duration { return min(100*took, 10*time.Second) }

// cached is a result that all callers share. The zero value has none.
type cached[T any] struct {
	dear bool // it is kept for longer than asked, if keepFor says so

	once sync.Once
	turn chan struct{} // capacity 1; a lock for the fields below that can be given up

	value   T
	state   any
	expires time.Time
}

// get returns the last result if it was computed in the same state, which must be comparable, and less than maxAge ago.
// Errors are not kept. The result is read only.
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
		if c.dear {
			maxAge = max(maxAge, keepFor(time.Since(begin)))
		}
		c.value, c.state, c.expires = value, state, begin.Add(maxAge)
	}
	return value, err
}

const (
	pollAfter    = 2 * time.Second        // age from which an answer is asked for again
	pollForget   = 10 * time.Second       // age from which it is not used meanwhile
	pollTimeout  = time.Second            // of the question
	pollPatience = 150 * time.Millisecond // for the answer, if there is none to use
)

// polled is an answer of other gateways. Callers get the last one while the next is under way, so that a slow gateway does
// not make them wait. The zero value has none.
type polled[T any] struct {
	mu    sync.Mutex // guards the fields below
	value T
	began time.Time     // of the last question
	done  chan struct{} // closed when it is answered
	fresh bool          // value may be used
}

// start asks again if that is due. It returns a function that gives the answer, or the zero value if none came in time.
func (p *polled[T]) start(ctx context.Context, ask func(context.Context) T) (answer func() T) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if age := time.Since(p.began); age >= pollAfter {
		if age >= pollForget {
			p.value, p.fresh = *new(T), false
		}
		done := make(chan struct{})
		p.began, p.done = time.Now(), done
		go func() { // for pollTimeout at most; the answer is for later callers, too
			defer close(done)
			ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), pollTimeout)
			defer cancel()
			value := ask(ctx)
			p.mu.Lock()
			defer p.mu.Unlock()
			p.value, p.fresh = value, true
		}()
	}
	fresh, done, giveUp := p.fresh, p.done, p.began.Add(pollPatience)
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
