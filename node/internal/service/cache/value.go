// Package cache shares expensive results, and the replies of other gateways, between concurrent requests.
package cache

import (
	"context"
	"sync"
	"time"

	"gatemesh/internal/loop"
)

// Value holds a computed result that all callers share. The zero value is an empty cache.
type Value[T any] struct {
	Expensive bool // if true, a result is kept for at least loop.CacheTTL

	once sync.Once
	turn chan struct{} // capacity 1; a cancelable lock that guards the fields below

	value   T
	state   any
	expires time.Time
}

// Get returns the cached result if it is younger than maxAge and was computed for the same state. Otherwise it calls
// compute. The state argument must be comparable. Errors are not cached. The caller must not modify the result.
func (c *Value[T]) Get(
	ctx context.Context, state any, maxAge time.Duration, compute func() (T, error),
) (value T, err error) {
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
		if c.Expensive {
			maxAge = max(maxAge, loop.CacheTTL(time.Since(begin)))
		}
		c.value = value
		c.state = state
		c.expires = begin.Add(maxAge)
	}
	return value, err
}

// Expire makes the next Get compute the value, unless ctx ends while another Get is computing.
func (c *Value[T]) Expire(ctx context.Context) {
	c.once.Do(func() { c.turn = make(chan struct{}, 1) })
	select {
	case c.turn <- struct{}{}:
		c.expires = time.Time{}
		<-c.turn
	case <-ctx.Done():
	}
}
