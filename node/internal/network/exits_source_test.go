package network

import (
	"slices"
	"strings"
	"testing"

	"gatemesh/node/internal/network/probe"
	"gatemesh/node/internal/peers"
)

// exitsLike returns a candidate for each word, which says how the candidate differs from a working exit. The candidates
// are numbered from 0, in the first byte of their IDs.
func exitsLike(words string) (all []candidate) {
	for i, word := range strings.Fields(words) {
		c := candidate{fitness: peers.Fit, reachability: peers.ProbeAnswered, source: peers.ProbeAnswered}
		c.node[0] = byte(i)
		switch word {
		case "works":
		case "dropped":
			c.source = peers.ProbeFailing
		case "doubtful":
			c.source = peers.ProbeDoubtful
		case "unknown":
			c.source = peers.ProbeUnknown
		case "unreachable":
			c.reachability = peers.ProbeFailing
		case "masquerades":
			c.masquerades = true
		case "down":
			c.fitness = peers.Unfit
			c.reachability = peers.ProbeFailing
		default:
			panic("unknown kind of exit: " + word)
		}
		all = append(all, c)
	}
	return all
}

// numbersOf returns the first byte of each candidate's ID.
func numbersOf(all []candidate) (numbers []int) {
	for _, c := range all {
		numbers = append(numbers, int(c.node[0]))
	}
	return numbers
}

// An exit whose source probe fails is left out only if the probe works at another exit.
func TestExitsWhosePacketsAreDropped(t *testing.T) {
	for _, c := range []struct {
		exits  string
		routed bool
		want   []int
	}{
		{exits: "dropped works", routed: true, want: []int{1}},
		{exits: "works doubtful unknown", routed: true, want: []int{0, 1, 2}},
		{exits: "dropped", routed: true, want: []int{0}},
		{exits: "dropped dropped dropped", routed: true, want: []int{0, 1, 2}},
		{exits: "dropped doubtful unknown", routed: true, want: []int{0, 1, 2}},
		{exits: "dropped masquerades", routed: true, want: []int{0, 1}},
		{exits: "dropped unreachable down", routed: true, want: []int{0}},
		{exits: "dropped works", routed: false, want: []int{0, 1}}, // the exit still masquerades the other IP version
	} {
		all := exitsLike(c.exits)
		for i := range all {
			all[i].routed = c.routed
		}
		if got := numbersOf(orderExits(all)); !slices.Equal(got, c.want) {
			t.Errorf("orderExits(%s) with routed = %t uses the exits %v, want %v", c.exits, c.routed, got, c.want)
		}
	}
}

// The holder of a NAT address that does not work leaves the address only to an exit at which it may work.
func TestShouldLeaveNATAddress(t *testing.T) {
	failed := probe.SourceHistory{GivesUp: true}
	for others, want := range map[string]bool{
		"":                             false,
		"works":                        true,
		"dropped unknown":              true,
		"dropped dropped":              false,
		"unreachable masquerades down": false,
	} {
		trials := []natTrial{{own: failed, others: exitsLike(others)}}
		if got := shouldLeave(trials); got != want {
			t.Errorf("beside %q, shouldLeave = %t, want %t", others, got, want)
		}
		if shouldLeave(append(trials, natTrial{own: probe.SourceHistory{Proven: true}})) {
			t.Errorf("beside %q, the holder leaves an address that works in another network", others)
		}
		if shouldLeave([]natTrial{{probe.SourceHistory{}, trials[0].others}}) {
			t.Errorf("beside %q, the holder leaves before it gives up", others)
		}
	}
}
