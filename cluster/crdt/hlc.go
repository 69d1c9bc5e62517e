package crdt

import (
	"sync"
	"time"

	"gatemesh/node/loop"
)

const (
	// MaxOffset is how far another gateway's stamp may push our clock ahead of the wall clock. It keeps one wrong
	// clock from spreading through the cluster.
	MaxOffset = 500 * time.Millisecond
	// reserve is how far the stored ceiling is above the last stamp. It equals MaxOffset, so that peers accept the
	// stamps of a gateway that restarts right after a crash.
	reserve = MaxOffset

	MaxCount = 1 << 63 // upper bound of every number in a cell; larger means corrupt
)

// WallTime converts to hybrid time: 48 bit Unix milliseconds, 16 bit counter.
func WallTime(t time.Time) uint64 { return uint64(max(t.UnixMilli(), 0)) << 16 }

// nextTime returns the hybrid time of the next event.
func nextTime(last, now uint64) uint64 { return max(last+1, now) }

// seenTime returns a clock's hybrid time after it received another gateway's stamp, which counts at most up to now +
// MaxOffset.
func seenTime(last, now, stamp uint64) uint64 {
	return max(last, min(stamp, now+uint64(MaxOffset.Milliseconds())<<16))
}

// clock is a hybrid logical clock (Kulkarni et al., 2014) with a limit on how far received stamps can push it.
type clock struct {
	now    func() time.Time
	steady *steadyClock

	mu      sync.Mutex // guards the fields below
	last    uint64     // greatest time returned or received
	ceiling uint64     // stored on disk; a time above it makes the next commit raise it
	near    uint64     // last substitute time returned by nextWithin
}

func newClock(now func() time.Time, ceiling uint64) *clock {
	return &clock{now: now, steady: newSteadyClock(now), last: ceiling, ceiling: ceiling}
}

// next returns the next time and whether it is above the ceiling.
func (c *clock) next() (t uint64, above bool) {
	wall := WallTime(c.now())
	c.mu.Lock()
	defer c.mu.Unlock()
	c.last = nextTime(c.last, wall)
	return c.last, c.last > c.ceiling
}

// nextWithin returns a time for a write, at most limit. After a fast wall clock is corrected, next still returns future times;
// nextWithin then uses the wall clock, and the write wins by rank instead.
func (c *clock) nextWithin(limit uint64) uint64 {
	t, _ := c.next()
	if t <= limit {
		return t
	}
	wall := WallTime(c.now())
	c.mu.Lock()
	defer c.mu.Unlock()
	c.near = nextTime(c.near, wall)
	return min(c.near, limit)
}

// see updates the clock with a stamp of another gateway.
func (c *clock) see(stamp uint64) {
	wall := WallTime(c.now())
	c.mu.Lock()
	defer c.mu.Unlock()
	c.last = seenTime(c.last, wall, stamp)
}

// ceilingFor returns the ceiling to store with a commit, and whether it is new.
func (c *clock) ceilingFor() (uint64, bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.last <= c.ceiling {
		return c.ceiling, false
	}
	return c.last + uint64(reserve.Milliseconds())<<16, true
}

// raised records that a ceiling was stored.
func (c *clock) raised(ceiling uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.ceiling = max(c.ceiling, ceiling)
}

// Stamp returns the next time of the hybrid logical clock: 48 bit Unix milliseconds, 16 bit counter. It is greater
// than all earlier ones, even after a restart with the wall clock set back. It does not block.
func (s *Store) Stamp() uint64 { return s.StampAfter(0) }

// StampAfter is like Stamp, but the result is also greater than seen, the stamp of a causally earlier event, even if that came
// from a gateway with a fast clock. seen pushes our clock at most 500 ms ahead.
func (s *Store) StampAfter(seen uint64) uint64 {
	if seen > 0 {
		s.clock.see(seen)
	}
	t, above := s.clock.next()
	if above {
		loop.Wake(s.raise)
	}
	return max(t, seen+1)
}

// Now returns the time of the hybrid logical clock to the millisecond. It never goes back, even after a restart with the wall
// clock set back. Other gateways can push it at most 500 ms ahead of the wall clock.
func (s *Store) Now() time.Time { return time.UnixMilli(int64(s.Stamp() >> 16)) }
