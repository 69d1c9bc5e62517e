package crdt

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

	mu     sync.Mutex // guards the fields below
	origin time.Time  // the latest that the wall clock has implied for opened
}

func newSteadyClock(wall func() time.Time) *steadyClock {
	return &steadyClock{wall: wall, origin: wall().Round(0), opened: time.Now()}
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

// SteadyNow returns the time of the wall clock as if it had not been set back since Open.
func (s *Store) SteadyNow() time.Time { return s.clock.steady.now() }
