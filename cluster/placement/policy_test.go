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

// A device returns to its previous gateway, unless that gateway is unfit or far above its share.
func TestReturnToLastGateway(t *testing.T) {
	last := testNode(1)
	for name, c := range map[string]struct {
		others   int // sessions of each of the two other gateways
		load     Load
		criteria Criteria
		want     bool
	}{
		"a little ahead":       {load: Load{Sessions: 3}, want: true},
		"too far ahead":        {load: Load{Sessions: 6}},
		"busy, a little ahead": {others: 500, load: Load{Sessions: 530}, want: true},
		"busy, too far ahead":  {others: 500, load: Load{Sessions: 540}},
		"round-robin":          {criteria: Criteria{Policy: model.RoundRobin}, want: true},
		"draining":             {load: Load{Draining: true}},
		"standby":              {load: Load{Standby: true}},
		"silent":               {load: Load{Age: MaxLoadAge}},
		"full":                 {others: 999, load: Load{Sessions: 1000}},
		"at another site":      {criteria: Criteria{Groups: []Group{groupOf(0, 2)}}},
		"no path":              {criteria: Criteria{Reaches: groupOf(0, 2)}},
	} {
		t.Run(name, func(t *testing.T) {
			c.load.Node = last
			c.load.Capacity = 1000
			c.criteria.Last = last
			own := Load{Node: testNode(0), Sessions: c.others, Capacity: 1000}
			other := Load{Node: testNode(2), Sessions: c.others, Capacity: 1000}
			got, _ := NewPlacer(own.Node).Place(c.criteria, own, []Load{c.load, other}, rand.New(rand.NewPCG(1, 1)))
			if (got == last) != c.want {
				t.Errorf("Place() = %v, want the previous gateway %v: %t", got, last, c.want)
			}
			if c.criteria.Reaches != nil { // Initiator does not consider paths
				return
			}
			if got, _ := NewPlacer(own.Node).Initiator(c.criteria, []Load{own, c.load, other}); (got == last) != c.want {
				t.Errorf("Initiator() = %v, want the previous gateway %v: %t", got, last, c.want)
			}
		})
	}
}

// TestPolicyShares: 3,000 devices come to some entries. Each gateway gets its share of them within 3 % of all.
func TestPolicyShares(t *testing.T) {
	const devices = 3000
	mixed := []int{2000, 2000, 4000, 8000}
	sites := []Group{groupOf(0, 1), groupOf(0, 1), groupOf(2, 3), groupOf(2, 3)}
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
		{policy: model.RoundRobin, name: "one entry", capacities: mixed, entries: 1, want: []int{750, 750, 750, 750}},
		{
			policy: model.RoundRobin, name: "three entries, whatever the load",
			capacities: mixed, entries: 3, setup: busy,
			want: []int{750, 750, 750, 750},
		},
		{
			policy: model.RoundRobin, name: "files name three of four",
			capacities: mixed, entries: 1, setup: twoPaths,
			want: []int{750, 750, 750, 750},
		},
		{
			policy: model.RoundRobin, name: "one becomes full",
			capacities: []int{2000, 2000, 2000, 300}, entries: 3,
			want: []int{900, 900, 900, 300},
		},
		{policy: model.RoundRobin, name: "sites", capacities: mixed, entries: 3, setup: atSites, want: []int{1000, 1000, 500, 500}},
		{policy: model.Weighted, name: "one entry", capacities: mixed, entries: 1, want: []int{375, 375, 750, 1500}},
		{
			policy: model.Weighted, name: "three entries, whatever the load",
			capacities: mixed, entries: 3, setup: busy,
			want: []int{375, 375, 750, 1500},
		},
		{policy: model.Weighted, name: "sites", capacities: mixed, entries: 3, setup: atSites, want: []int{1000, 1000, 333, 667}},
		{
			policy: model.LeastLoaded, name: "three entries, by load",
			capacities: mixed, entries: 3, setup: busy,
			want: []int{570, 570, 0, 1860}, // an entry that draws the busy gateway keeps the device
		},
		{policy: model.LeastLoaded, name: "sites", capacities: mixed, entries: 3, setup: atSites, want: []int{1000, 1000, 333, 667}},
		{
			policy: model.LeastLoaded, name: "a site becomes full",
			capacities: []int{500, 500, 4000, 4000}, entries: 2, setup: atSites,
			want: []int{500, 500, 1000, 1000},
		},
	} {
		t.Run(c.policy+", "+c.name, func(t *testing.T) {
			s := simulate(1, c.capacities...)
			s.policy = c.policy
			if c.setup != nil {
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
				t.Errorf("the gateways get %v new devices, want about %v", got, c.want)
			}
		})
	}
}

// TestNoPolicyChoosesTheUnfit: whatever the criteria, a device goes to an active gateway with room, in the first group
// that has such a gateway. Otherwise it goes to a standby with room. If there is none, it stays.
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
		switch {
		case here != (target == testNode(0)):
			t.Fatalf("%s: Place() = %v, %t, want true exactly for this gateway", w.Policy, target, here)
		case len(fit) == 0 && !here:
			t.Fatalf("%s: Place(%+v) = %v, want this gateway, since none has room", w.Policy, loads, target)
		case len(fit) > 0 && !isFit(target):
			t.Fatalf("%s: Place(%+v) = %v, want one of %+v", w.Policy, loads, target, fit)
		case len(fit) > 0 && !isFit(caller):
			t.Fatalf("%s: Initiator(%+v) = %v, want one of %+v", w.Policy, loads, caller, fit)
		}
	}
}

// Under round-robin, a gateway that was draining gets its usual share afterwards, and no burst for its missed turns.
func TestTurnsAfterAnAbsence(t *testing.T) {
	placer := NewPlacer(testNode(0))
	got := map[gateway.ID]int{}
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
