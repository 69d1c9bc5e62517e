package crdt

import (
	"sync"
	"time"
)

// steadyClock is the wall clock without the backward steps since the store was opened. The time before a step may be the wrong
// one, so it is used only where a later time is safer: to expire tokens, and to avoid holding back changes of other gateways,
// such as the removal of a device.
type steadyClock struct {
	wall   func() time.Time
	opened time.Time // monotonic

	mu     sync.Mutex // guards the fields below
	origin time.Time  // latest wall time computed for opened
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
