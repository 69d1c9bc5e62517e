package network

import (
	"testing"

	"gatemesh/node/internal/network/probe"
	"gatemesh/node/internal/peers"
)

// exitsLike returns a candidate for each letter. Both probes are answered (a). The source probe fails (F), is doubtful
// (d), or has no result (u). The first probe fails (p), the gateway masquerades (m), or it is down (x).
func exitsLike(letters string, routed bool) (all []candidate) {
	for _, letter := range []byte(letters) {
		c := candidate{fitness: peers.Fit, reachability: peers.ProbeAnswered, source: peers.ProbeAnswered, routed: routed}
		switch c.node[0] = letter; letter {
		case 'F':
			c.source = peers.ProbeFailing
		case 'd':
			c.source = peers.ProbeDoubtful
		case 'u':
			c.source = peers.ProbeUnknown
		case 'p':
			c.reachability = peers.ProbeFailing
		case 'm':
			c.masquerades = true
		case 'x':
			c.fitness, c.reachability = peers.Unfit, peers.ProbeFailing
		}
		all = append(all, c)
	}
	return all
}

func TestExitsWhosePacketsAreDropped(t *testing.T) {
	for _, c := range []struct {
		exits  string
		routed bool
		want   string
	}{
		{"Fa", true, "a"},
		{"adu", true, "adu"},
		{"F", true, "F"},
		{"FFF", true, "FFF"},
		{"Fdu", true, "Fdu"},
		{"Fm", true, "Fm"},
		{"Fpx", true, "F"},
		{"Fa", false, "Fa"}, // the exit still masquerades the other IP version
	} {
		var got []byte
		for _, e := range orderExits(exitsLike(c.exits, c.routed)) {
			got = append(got, e.node[0])
		}
		if string(got) != c.want {
			t.Errorf("exits %s, routed %t: %s are used, want %s", c.exits, c.routed, got, c.want)
		}
	}
}

func TestShouldLeaveNATAddress(t *testing.T) {
	failed := probe.SourceHistory{GivesUp: true}
	for others, want := range map[string]bool{"": false, "a": true, "Fu": true, "FF": false, "pmx": false} {
		trials := []natTrial{{failed, exitsLike(others, false)}}
		if got := shouldLeave(trials); got != want {
			t.Errorf("beside %q: %t", others, got)
		}
		if shouldLeave(append(trials, natTrial{own: probe.SourceHistory{Proven: true}})) {
			t.Errorf("beside %q, the holder leaves an address that works in another network", others)
		}
		if shouldLeave([]natTrial{{probe.SourceHistory{}, trials[0].others}}) {
			t.Errorf("beside %q, the holder leaves before it gives up", others)
		}
	}
}
