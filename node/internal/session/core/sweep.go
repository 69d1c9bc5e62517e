package core

import "time"

// sweepBatch bounds the devices that one step visits for a periodic review or for a query. No other input is handled
// during a step, and a Core may have 100,000 devices.
const sweepBatch = 1024

// Sweep is the position of a pass over all devices that takes several calls. The zero value is the start of a pass.
//
// A pass visits each device that the Core has had since the start. It visits a few devices twice if the Core forgets
// others meanwhile.
type Sweep struct {
	begun bool
	left  int // the devices before this index of Core.all are still to be visited
}

// Done reports whether the pass has ended.
func (s Sweep) Done() bool { return s.begun && s.left == 0 }

// advance returns the next devices of a pass, as a part of c.all. The parts go from the end to the start, so that the
// removal of a device makes the pass skip no other.
func (c *Core) advance(s *Sweep) []*device {
	end := len(c.all)
	if s.begun {
		end = min(end, s.left)
	}
	s.begun = true
	s.left = max(end-sweepBatch, 0)
	return c.all[s.left:end]
}

// continueSweep sets the timer of a periodic review: for the next part, or for the next pass after the interval.
func (c *Core) continueSweep(s *Sweep, kind timerKind, interval time.Duration) {
	if s.Done() {
		*s = Sweep{}
		c.setTimer(kind, interval)
	} else {
		c.setTimer(kind, sweepPause)
	}
}
