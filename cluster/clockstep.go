package cluster

import (
	"sync"
	"time"
)

// steadyClock is the wall clock as if it had never been set back since the store was opened. Nobody knows whether the
// time before or after such a step is the right one, so it serves only where the later time is the safe one: tokens
// expire by it, and the changes of other gateways, such as the removal of a device, are not held back.
type steadyClock struct {
	wall   func() time.Time
	opened time.Time // monotonic

	mu     sync.Mutex                // guards the fields below
	origin time.Time                 // the latest that the wall clock has implied for opened
	leads  map[TokenID]time.Duration // over the wall clock when a token was made; none: zero
}

func newSteadyClock(wall func() time.Time) *steadyClock {
	return &steadyClock{wall: wall, origin: wall().Round(0), opened: time.Now(), leads: map[TokenID]time.Duration{}}
}

func (c *steadyClock) now() time.Time {
	wall, elapsed := c.wall().Round(0), time.Since(c.opened)
	c.mu.Lock()
	defer c.mu.Unlock()
	if origin := wall.Add(-elapsed); origin.After(c.origin) {
		c.origin = origin
	}
	return c.origin.Add(elapsed)
}

// minted notes that a token's expiry is meant by the wall clock as it is set now.
func (c *steadyClock) minted(id TokenID) {
	if lead := c.now().Sub(c.wall()); lead > time.Second {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.leads[id] = lead
	}
}

// TokenNow returns the time to compare a token's expiry with: that of the wall clock, had it not been set back since
// the token was made here, or else since the store was opened.
func (s *Store) TokenNow(id TokenID) time.Time {
	c := s.clock.steady
	now, wall := c.now(), c.wall()
	c.mu.Lock()
	defer c.mu.Unlock()
	return wall.Add((now.Sub(wall) - c.leads[id]).Truncate(time.Second))
}
