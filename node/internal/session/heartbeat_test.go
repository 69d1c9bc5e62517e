package session

import (
	"testing"
	"time"

	"gatemesh/node/internal/peers"
)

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
		if now = now.Add(step.after); s.isOutdatedBy(step.report, now, 0) != step.want {
			t.Errorf("%s: want %v", step.name, step.want)
		}
	}
}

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
			t.Errorf("%s: %v, want %v", step.name, got, step.want)
		}
	}
}

func TestIsFull(t *testing.T) {
	full := false
	for _, x := range []struct {
		sessions int
		want     bool
	}{{99, false}, {100, true}, {99, true}, {96, true}, {95, false}, {99, false}, {120, true}} {
		if full = isFull(full, x.sessions, 100); full != x.want {
			t.Errorf("%d of 100: %v", x.sessions, full)
		}
	}
	if isFull(true, 0, 1) || !isFull(false, 1, 1) {
		t.Error("a capacity of 1")
	}
}

func TestSlept(t *testing.T) {
	for _, test := range []struct{ monotonic, wall, want time.Duration }{
		{100 * time.Millisecond, 100 * time.Millisecond, 0},
		{100 * time.Millisecond, time.Second, 0},
		{100 * time.Millisecond, 3 * time.Minute, 3*time.Minute - 100*time.Millisecond},
		{time.Hour, time.Hour, 0}, // stopped, not asleep: the engine's clock went on
		{time.Second, -time.Hour, 0},
		{0, 0, 0},
	} {
		if got := slept(test.monotonic, test.wall); got != test.want {
			t.Errorf("slept(%v, %v) = %v, want %v", test.monotonic, test.wall, got, test.want)
		}
	}
	if m, w := monotonicAndWall(time.Time{}, time.Now()); m != 0 || w != 0 {
		t.Errorf("before the first heartbeat: %v, %v", m, w)
	}
}
