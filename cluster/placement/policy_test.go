package placement

import (
	"math"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
)

func groupOf(gateways ...int) Group {
	return func(n gateway.ID) bool {
		return slices.ContainsFunc(gateways, func(i int) bool { return testNode(i) == n })
	}
}

func TestReturnToLastGateway(t *testing.T) {
	last := testNode(1)
	for name, c := range map[string]struct {
		others int // sessions of each of the two other gateways
		load   Load
		wish   Criteria
		want   bool
	}{
		"a little ahead":       {load: Load{Sessions: 3}, want: true},
		"too far ahead":        {load: Load{Sessions: 6}},
		"busy, a little ahead": {others: 500, load: Load{Sessions: 530}, want: true},
		"busy, too far ahead":  {others: 500, load: Load{Sessions: 540}},
		"round-robin":          {wish: Criteria{Policy: model.RoundRobin}, want: true},
		"draining":             {load: Load{Draining: true}},
		"standby":              {load: Load{Standby: true}},
		"silent":               {load: Load{Age: MaxLoadAge}},
		"full":                 {others: 999, load: Load{Sessions: 1000}},
		"at another site":      {wish: Criteria{Groups: []Group{groupOf(0, 2)}}},
		"no path":              {wish: Criteria{Reaches: groupOf(0, 2)}},
	} {
		c.load.Node, c.load.Capacity, c.wish.Last = last, 1000, last
		own, other := Load{Node: testNode(0), Sessions: c.others, Capacity: 1000}, Load{Node: testNode(2), Sessions: c.others, Capacity: 1000}
		if got, _ := NewPlacer(own.Node).Place(c.wish, own, []Load{c.load, other}, rand.New(rand.NewPCG(1, 1))); (got == last) != c.want {
			t.Errorf("%s: placed at %v", name, got)
		}
		if got, _ := NewPlacer(own.Node).Initiator(c.wish, []Load{own, c.load, other}); (got == last) != c.want && c.wish.Reaches == nil {
			t.Errorf("%s: called by %v", name, got)
		}
	}
}

// TestPolicyShares: 3,000 devices come to some entries. Each gateway gets its share of them within 3 % of all.
func TestPolicyShares(t *testing.T) {
	const devices = 3000
	mixed, sites := []int{2000, 2000, 4000, 8000}, []Group{groupOf(0, 1), groupOf(0, 1), groupOf(2, 3), groupOf(2, 3)}
	twoPaths := func(s *simulation) {
		s.paths = func() []gateway.ID {
			return []gateway.ID{testNode(0), testNode(1 + s.rnd.IntN(3)), testNode(1 + s.rnd.IntN(3))}
		}
	}
	busy := func(s *simulation) { s.gateways[2].sessions = 1500 }
	atSites := func(s *simulation) {
		s.groups = func(entry int) []Group { return sites[entry : entry+1] }
	}
	for _, c := range []struct {
		name, policy string
		capacities   []int
		entries      int
		setup        func(*simulation)
		want         []int // new devices
	}{
		{"one entry", model.RoundRobin, mixed, 1, nil, []int{750, 750, 750, 750}},
		{"three entries, whatever the load", model.RoundRobin, mixed, 3, busy, []int{750, 750, 750, 750}},
		{"files name three of four", model.RoundRobin, mixed, 1, twoPaths, []int{750, 750, 750, 750}},
		{"one becomes full", model.RoundRobin, []int{2000, 2000, 2000, 300}, 3, nil, []int{900, 900, 900, 300}},
		{"sites", model.RoundRobin, mixed, 3, atSites, []int{1000, 1000, 500, 500}},
		{"one entry", model.Weighted, mixed, 1, nil, []int{375, 375, 750, 1500}},
		{"three entries, whatever the load", model.Weighted, mixed, 3, busy, []int{375, 375, 750, 1500}},
		{"sites", model.Weighted, mixed, 3, atSites, []int{1000, 1000, 333, 667}},
		{"three entries, by load", model.LeastLoaded, mixed, 3, busy, []int{570, 570, 0, 1860}}, // an entry that draws the busy one keeps the device
		{"sites", model.LeastLoaded, mixed, 3, atSites, []int{1000, 1000, 333, 667}},
		{"a site becomes full", model.LeastLoaded, []int{500, 500, 4000, 4000}, 2, atSites, []int{500, 500, 1000, 1000}},
	} {
		t.Run(c.policy+", "+c.name, func(t *testing.T) {
			s := simulate(1, c.capacities...)
			if s.policy = c.policy; c.setup != nil {
				c.setup(s)
			}
			got := make([]int, len(s.gateways))
			for i, g := range s.gateways {
				got[i] = -g.sessions
			}
			s.report(35 * time.Second)
			for i := range devices {
				s.arrive(2*time.Second+time.Duration(i)*10*time.Millisecond, i%c.entries)
			}
			s.run()
			for i, g := range s.gateways {
				got[i] += g.sessions
			}
			t.Log(got)
			if !slices.EqualFunc(got, c.want, func(a, b int) bool { return math.Abs(float64(a-b)) <= 0.03*devices }) {
				t.Errorf("got %v, want about %v", got, c.want)
			}
		})
	}
}

// TestNoPolicyChoosesTheUnfit: whatever the wish, a device goes to an active gateway with room if there is one, and there
// to the first group that has one; else to a standby with room; else it stays.
func TestNoPolicyChoosesTheUnfit(t *testing.T) {
	rnd := rand.New(rand.NewPCG(1, 2))
	placer := NewPlacer(testNode(0))
	for range 20_000 {
		loads := make([]Load, 1+rnd.IntN(5))
		for i := range loads {
			loads[i] = Load{Node: testNode(i), Capacity: 3, Sessions: rnd.IntN(5), Draining: rnd.IntN(5) == 0, Standby: rnd.IntN(4) == 0}
			if i > 0 && rnd.IntN(5) == 0 {
				loads[i].Age = MaxLoadAge
			}
		}
		some := func() Group { return groupOf(rnd.IntN(5), rnd.IntN(5)) }
		w := Criteria{Policy: model.Policies[rnd.IntN(3)], Groups: []Group{some(), some()}[:rnd.IntN(3)]}
		if rnd.IntN(2) == 0 {
			w.Reaches = some()
		}
		var fit []Load
		for _, in := range append(slices.Clone(w.Groups), groupOf(0, 1, 2, 3, 4)) {
			if len(fit) == 0 {
				fit = filter(loads, func(l Load) bool { return in(l.Node) && !l.Standby && l.hasRoom() })
			}
		}
		if len(fit) == 0 {
			fit = filter(loads, Load.hasRoom)
		}
		target, here := placer.Place(w, loads[0], slices.Clone(loads[1:]), rnd)
		caller, _ := placer.Initiator(w, slices.Clone(loads))
		isFit := func(n gateway.ID) bool {
			return slices.ContainsFunc(fit, func(l Load) bool { return l.Node == n })
		}
		if here != (target == testNode(0)) || (len(fit) == 0 && !here) || (len(fit) > 0 && (!isFit(target) || !isFit(caller))) {
			t.Fatalf("%s chose %s and the caller %s of %+v", w.Policy, target, caller, loads)
		}
	}
}

func TestTurnsAfterAnAbsence(t *testing.T) {
	placer, got := NewPlacer(testNode(0)), map[gateway.ID]int{}
	for i := range 106 {
		peers := []Load{{Node: testNode(1), Capacity: 9}, {Node: testNode(2), Capacity: 9, Draining: i < 100}}
		if target, _ := placer.Place(Criteria{Policy: model.RoundRobin}, Load{Node: testNode(0), Capacity: 9}, peers, nil); i >= 100 {
			got[target]++
		}
	}
	if got[testNode(2)] != 2 {
		t.Errorf("a gateway that is back got %d of 6 devices, want 2", got[testNode(2)])
	}
}
