package session

import (
	"slices"
	"testing"
	"time"

	"gatemesh/mesh"
)

// A gateway stutters if it pauses for long, or repeatedly, while it announces a slack.
func TestStutter(t *testing.T) {
	// A gap is the time until a heartbeat, and whether that heartbeat announces a slack.
	type gap struct {
		length time.Duration
		slack  bool
	}
	calm := func(d time.Duration) []gap {
		return slices.Repeat([]gap{{length: mesh.HeartbeatInterval}}, int(d/mesh.HeartbeatInterval))
	}
	late := gap{length: 400 * time.Millisecond, slack: true}
	short := gap{length: 1500 * time.Millisecond, slack: true}
	long := gap{length: 3 * time.Second, slack: true}
	for _, c := range []struct {
		name string
		gaps []gap
		want bool
	}{
		{"frozen once", []gap{{length: time.Minute}}, false},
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
			slices.Concat([]gap{late, long}, calm(stutterCalm-time.Second), []gap{{length: time.Second}}, calm(time.Second)),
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

// A stuttering gateway steps back only if enough healthy peers can take its devices. It returns if no peer is left.
func TestStepsBack(t *testing.T) {
	for _, c := range []struct {
		name  string
		was   bool
		peers relief
		want  bool
	}{
		{name: "alone"},
		{name: "a healthy peer", peers: relief{healthy: 1}, want: true},
		{name: "two of three gateways are overloaded", peers: relief{healthy: 1, overloaded: 1}, want: true},
		{name: "all are overloaded", peers: relief{overloaded: 29}},
		{name: "one of thirty has recovered", peers: relief{healthy: 1, overloaded: 28}},
		{name: "the peer is full", peers: relief{others: 1}},
		{name: "the devices overload the peer", was: true, peers: relief{overloaded: 1}, want: true},
		{name: "the devices fill the peer", was: true, peers: relief{others: 1}, want: true},
		{name: "the peer has died", was: true},
	} {
		if got := stepsBack(c.was, c.peers); got != c.want {
			t.Errorf("%s: stepsBack(%t, %+v) = %t, want %t", c.name, c.was, c.peers, got, c.want)
		}
	}
}
