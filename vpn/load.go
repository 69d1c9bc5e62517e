package vpn

import "time"

const (
	loadPeriod    = 10 * time.Millisecond // interval over which a goroutine's load is measured
	minStreak     = 3                     // consecutive saturated periods before sharing; fewer may be a burst or preemption
	minSuspension = 100 * time.Millisecond
	maxSuspension = 64 * minSuspension
)

// effort is the time spent on batches.
type effort struct {
	busy   time.Duration // by the goroutine, from the read until the last write
	shared time.Duration // part of busy spent in batches that were offered to helpers
	waited time.Duration // part of shared spent waiting for helpers
	helped time.Duration // by helpers
}

// load decides whether a packet path goroutine shares its batches with helpers. It shares while it would be saturated alone.
// Only trying reveals whether other cores are idle: if helpers are late or preempted, they save nothing, and the goroutine
// suspends sharing, four times as long after each failure. The zero value is ready.
type load struct {
	shares bool

	began      time.Duration // start of the current period
	sum        effort
	streak     int
	suspension time.Duration // how long sharing is suspended after the last failure
	resume     time.Duration // when sharing may resume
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
	case s.shared < loadPeriod/4: // too little data
	case saved < s.shared/8:
		l.suspension = min(max(4*l.suspension, minSuspension), maxSuspension)
		l.resume = now + l.suspension
	default:
		l.suspension = max(l.suspension-period, 0)
	}
	if l.streak = min(l.streak+1, minStreak); s.busy+saved < period*4/5 { // reading takes most of the last fifth
		l.streak = 0
	}
	l.shares = l.streak == minStreak && now >= l.resume
	l.began, l.sum = now, effort{}
}
