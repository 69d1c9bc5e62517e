package vpn

import "time"

const (
	loadPeriod = 10 * time.Millisecond // over which a goroutine's load is judged
	minStreak  = 3                     // saturated periods in a row; fewer are a burst, or the goroutine was preempted
	minRest    = 100 * time.Millisecond
	maxRest    = 64 * minRest
)

// effort is the time that batches took.
type effort struct {
	busy   time.Duration // of their goroutine, from the read until the last write
	shared time.Duration // of busy, in batches that were offered to helpers
	waited time.Duration // of shared, for helpers
	helped time.Duration // that helpers worked
}

// load decides whether a goroutine of the packet path shares its batches with helpers. It does while it would be
// saturated alone. Whether other cores idle shows only by trying: if helpers come late or are preempted, they save
// nothing, and the goroutine rests from sharing, four times as long after each failure. The zero value is ready.
type load struct {
	shares bool

	began  time.Duration // the period
	sum    effort
	streak int
	rest   time.Duration // after the last failure
	resume time.Duration // when that ends
}

// add records a batch that has ended now.
func (l *load) add(e effort, now time.Duration) {
	s := &l.sum
	s.busy, s.shared, s.waited, s.helped = s.busy+e.busy, s.shared+e.shared, s.waited+e.waited, s.helped+e.helped
	period := now - l.began
	if period < loadPeriod {
		return
	}
	saved := s.helped - s.waited
	switch {
	case s.shared < loadPeriod/4: // too little to tell
	case saved < s.shared/8:
		l.rest = min(max(4*l.rest, minRest), maxRest)
		l.resume = now + l.rest
	default:
		l.rest = max(l.rest-period, 0)
	}
	if l.streak = min(l.streak+1, minStreak); s.busy+saved < period*4/5 { // reading takes most of the last fifth
		l.streak = 0
	}
	l.shares = l.streak == minStreak && now >= l.resume
	l.began, l.sum = now, effort{}
}
