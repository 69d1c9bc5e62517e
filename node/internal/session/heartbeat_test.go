package session

import (
	"testing"
	"time"

	"gatemesh/node/internal/peers"
)

// A report goes to all peers at once if the state has changed, and at most once a second if only the traffic has.
func TestWhichReportsGoToAll(t *testing.T) {
	var s sentReport
	now := time.Unix(5000, 0)
	for _, step := range []struct {
		name   string
		after  time.Duration
		report peers.Report
		want   bool
	}{
		{"first", 0, peers.Report{Load: peers.Load{Sessions: 1}}, true},
		{"only the clock and keepalives", time.Second, peers.Report{Load: peers.Load{Sessions: 1}, Clock: 5, Rx: 320}, false},
		{"draining", 0, peers.Report{Load: peers.Load{Sessions: 1}, Draining: true}, true},
		{"a session more", 0, peers.Report{Load: peers.Load{Sessions: 2}, Draining: true}, true},
		{"traffic, too early", time.Second / 2, peers.Report{Load: peers.Load{Sessions: 2}, Draining: true, Rx: 1e6}, false},
		{"traffic", time.Second / 2, peers.Report{Load: peers.Load{Sessions: 2}, Draining: true, Rx: 2e6}, true},
		{"traffic has ended", time.Second, peers.Report{Load: peers.Load{Sessions: 2}, Draining: true, Rx: 2e6}, true},
		{"idle", time.Second, peers.Report{Load: peers.Load{Sessions: 2}, Draining: true, Rx: 2e6}, false},
	} {
		now = now.Add(step.after)
		if got := s.isOutdatedBy(step.report, now, 0); got != step.want {
			t.Errorf("%s: isOutdatedBy = %v, want %v", step.name, got, step.want)
		}
	}
}

// While heartbeats have a slack, a report that changes only the counts of sessions waits for the end of the slack.
func TestCountsWaitForTheSlack(t *testing.T) {
	var s sentReport
	now := time.Now()
	for _, step := range []struct {
		name  string
		after time.Duration
		load  peers.Load
		want  bool
	}{
		{"first", 0, peers.Load{Sessions: 1, Version: 1}, true},
		{"a handshake", time.Second, peers.Load{Sessions: 1, Arriving: 1, Version: 1}, false},
		{"a session more", time.Second, peers.Load{Sessions: 2, Version: 2}, false},
		{"the slack is over", time.Second, peers.Load{Sessions: 2, Version: 2}, true},
		{"another role", 0, peers.Load{Sessions: 2, Standby: true, Version: 3}, true},
	} {
		now = now.Add(step.after)
		if got := s.isOutdatedBy(peers.Report{Load: step.load}, now, 3*time.Second); got != step.want {
			t.Errorf("%s: isOutdatedBy = %v, want %v", step.name, got, step.want)
		}
	}
}

// A full gateway stays full until its sessions are clearly below its capacity, so that its state does not flap.
func TestIsFull(t *testing.T) {
	for _, c := range []struct {
		name     string
		was      bool
		sessions int
		capacity int
		want     bool
	}{
		{name: "below the capacity", sessions: 99, capacity: 100},
		{name: "at the capacity", sessions: 100, capacity: 100, want: true},
		{name: "above the capacity", sessions: 120, capacity: 100, want: true},
		{name: "1 % has left", was: true, sessions: 99, capacity: 100, want: true},
		{name: "4 % have left", was: true, sessions: 96, capacity: 100, want: true},
		{name: "5 % have left", was: true, sessions: 95, capacity: 100},
		{name: "the only place is taken", sessions: 1, capacity: 1, want: true},
		{name: "the only place is free again", was: true, sessions: 0, capacity: 1},
	} {
		if got := isFull(c.was, c.sessions, c.capacity); got != c.want {
			t.Errorf("%s: isFull(%v, %d, %d) = %v, want %v", c.name, c.was, c.sessions, c.capacity, got, c.want)
		}
	}
}

// The host has slept if the wall clock has advanced much further than the monotonic clock.
func TestSlept(t *testing.T) {
	const interval = 100 * time.Millisecond
	for _, c := range []struct {
		name      string
		monotonic time.Duration
		wall      time.Duration
		want      time.Duration
	}{
		{name: "the clocks agree", monotonic: interval, wall: interval},
		{name: "a small step of the wall clock", monotonic: interval, wall: time.Second},
		{name: "suspended", monotonic: interval, wall: 3 * time.Minute, want: 3*time.Minute - interval},
		{name: "the process was stopped", monotonic: time.Hour, wall: time.Hour},
		{name: "the wall clock was set back", monotonic: time.Second, wall: -time.Hour},
		{name: "no time has passed"},
	} {
		if got := slept(c.monotonic, c.wall); got != c.want {
			t.Errorf("%s: slept(%v, %v) = %v, want %v", c.name, c.monotonic, c.wall, got, c.want)
		}
	}
	if monotonic, wall := monotonicAndWall(time.Time{}, time.Now()); monotonic != 0 || wall != 0 {
		t.Errorf("monotonicAndWall before the first heartbeat = %v, %v; want 0, 0", monotonic, wall)
	}
}
