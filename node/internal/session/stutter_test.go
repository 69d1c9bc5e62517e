package session

import (
	"slices"
	"testing"
	"time"

	"gatemesh/mesh"
)

func TestStutter(t *testing.T) {
	// A gap is the time until a heartbeat, and whether that heartbeat announces a slack.
	type gap struct {
		length time.Duration
		slack  bool
	}
	calm := func(d time.Duration) []gap {
		return slices.Repeat([]gap{{mesh.HeartbeatInterval, false}}, int(d/mesh.HeartbeatInterval))
	}
	late := gap{400 * time.Millisecond, true}
	short := gap{1500 * time.Millisecond, true}
	long := gap{3 * time.Second, true}
	for _, c := range []struct {
		name string
		gaps []gap
		want bool
	}{
		{"frozen once", []gap{{time.Minute, false}}, false},
		{"the slack begins only with the pause", []gap{long}, false},
		{"late, but the fence stays open", slices.Repeat([]gap{late}, 100), false},
		{"a long pause with a slack", []gap{late, long}, true},
		{"one short pause", []gap{late, short}, false},
		{"two short pauses", []gap{late, short, late, short}, true},
		{"two short pauses, far apart", slices.Concat([]gap{late, short}, calm(stutterCalm), []gap{late, short}), false},
		{"not calm for long enough", slices.Concat([]gap{late, long}, calm(stutterCalm-time.Second)), true},
		{"calm again", slices.Concat([]gap{late, long}, calm(stutterCalm)), false},
		{
			"the pauses go on without a slack",
			slices.Concat([]gap{late, long}, calm(stutterCalm-time.Second), []gap{{time.Second, false}}, calm(time.Second)),
			true,
		},
	} {
		now := time.Unix(1e9, 0)
		s := stutter{}.after(now, false)
		for _, g := range c.gaps {
			now = now.Add(g.length)
			s = s.after(now, g.slack)
		}
		if got := s.lasts(); got != c.want {
			t.Errorf("%s: lasts() = %t, want %t", c.name, got, c.want)
		}
	}
}

func TestStepsBack(t *testing.T) {
	for _, c := range []struct {
		name  string
		was   bool
		peers relief
		want  bool
	}{
		{"alone", false, relief{}, false},
		{"a healthy peer", false, relief{healthy: 1}, true},
		{"two of three gateways are overloaded", false, relief{healthy: 1, overloaded: 1}, true},
		{"all are overloaded", false, relief{overloaded: 29}, false},
		{"one of thirty has recovered", false, relief{healthy: 1, overloaded: 28}, false},
		{"the peer is full", false, relief{others: 1}, false},
		{"the devices overload the peer", true, relief{overloaded: 1}, true},
		{"the devices fill the peer", true, relief{others: 1}, true},
		{"the peer has died", true, relief{}, false},
	} {
		if got := stepsBack(c.was, c.peers); got != c.want {
			t.Errorf("%s: stepsBack(%t, %+v) = %t, want %t", c.name, c.was, c.peers, got, c.want)
		}
	}
}
