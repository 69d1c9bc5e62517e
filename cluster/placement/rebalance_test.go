package placement

import (
	"math"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/internal/testenv/seeded"
)

// loadsOf returns gateways with the given sessions and a capacity of 1000.
func loadsOf(sessions ...int) (loads []Load) {
	for i, n := range sessions {
		loads = append(loads, Load{Node: testNode(i), Sessions: n, Capacity: 1000})
	}
	return loads
}

// transfersTo returns a transfer of each of n devices to each of the given gateways.
func transfersTo(n int, targets ...int) (all []Transfer) {
	for i := range n {
		for _, to := range targets {
			all = append(all, Transfer{Device: testKey(i), To: testNode(to)})
		}
	}
	return all
}

// countByTarget returns how many of the transfers go to each of n gateways.
func countByTarget(n int, transfers []Transfer) []int {
	counts := make([]int, n)
	for i := range counts {
		for _, t := range transfers {
			if t.To == testNode(i) {
				counts[i]++
			}
		}
	}
	return counts
}

func nobody(gateway.ID) bool { return false }

func TestOwed(t *testing.T) {
	for _, c := range []struct {
		name   string
		loads  []Load // this gateway first, the target last
		policy string
		exact  bool
		want   int
	}{
		{name: "a second gateway", loads: loadsOf(50, 0), want: 25},
		{name: "too few devices to begin", loads: loadsOf(3, 0)},
		{name: "few devices, exactly", loads: loadsOf(3, 0), exact: true, want: 1},
		{name: "within the tolerance", loads: loadsOf(530, 470)},
		{name: "within the tolerance, exactly", loads: loadsOf(530, 470), exact: true, want: 30},
		{name: "beyond the tolerance", loads: loadsOf(532, 468), want: 32},
		{name: "rounding moves nothing", loads: loadsOf(4, 3, 3), exact: true},
		{name: "two donors", loads: loadsOf(30, 30, 0), want: 10},
		{name: "the other gateway is the donor", loads: loadsOf(10, 50, 0)},
		{name: "after a rolling update", loads: loadsOf(6, 3, 0), want: 3},
		{name: "every surplus is small, but the shortfall is not", loads: loadsOf(append(slices.Repeat([]int{105}, 20), 0)...), want: 5},
		{name: "by capacity", loads: []Load{{Sessions: 40}, {Capacity: 3000}}, want: 30},
		{name: "round-robin", loads: []Load{{Sessions: 40}, {Capacity: 3000}}, policy: model.RoundRobin, want: 20},
		{name: "round-robin within capacity", loads: []Load{{Sessions: 3000, Capacity: 9000}, {}}, policy: model.RoundRobin, want: 1000},
		{name: "no more than the capacity", loads: loadsOf(5000, 0), want: 1000},
		{name: "a draining gateway has no share", loads: []Load{{Sessions: 50}, {Draining: true}, {}}, want: 25},
		{name: "a standby", loads: []Load{{Sessions: 50}, {Standby: true}}},
		{name: "an outdated load", loads: []Load{{Sessions: 50}, {Age: MaxLoadAge}}},
	} {
		t.Run(c.name, func(t *testing.T) {
			for i := range c.loads {
				c.loads[i].Node = testNode(i)
				c.loads[i].Capacity = max(c.loads[i].Capacity, 1000)
			}
			b := Balance{Self: testNode(0), Loads: c.loads, Policy: c.policy, Exact: c.exact}
			if got := b.Owed()[testNode(len(c.loads)-1)]; got != c.want {
				t.Errorf("Owed() has %d sessions for the target, want %d", got, c.want)
			}
		})
	}
}

func TestPlanOrder(t *testing.T) {
	want := []Transfer{
		{FlowsThere: 5, Traffic: 9},
		{FlowsThere: 1, FlowsHere: 7},
		{FlowsThere: 9, Route: Untried},
		{Traffic: 1},
		{Traffic: 2},
		{FlowsHere: 1},
		{Route: Untried},
		{FlowsThere: 9, Route: Proxied},
	}
	for i := range want {
		want[i].Device = testKey(i)
		want[i].To = testNode(1)
	}
	possible := slices.Clone(want)
	slices.Reverse(possible)
	if got := (Balance{Self: testNode(0), Loads: loadsOf(16, 0)}).Plan(possible, nobody); !slices.Equal(got, want) {
		t.Errorf("Plan() = %+v, want %+v", got, want)
	}
}

func TestPlan(t *testing.T) {
	third := func(n gateway.ID) bool { return n == testNode(2) }
	for _, c := range []struct {
		name      string
		got, want []int
	}{
		{"an eighth at a time", plan(loadsOf(240, 0, 0), transfersTo(240, 1, 2), nobody), []int{0, 15, 15}},
		{"at most a batch", plan(loadsOf(9000, 0), transfersTo(9000, 1), nobody), []int{0, MaxBatch}},
		{"no device can go to the third gateway", plan(loadsOf(12, 0, 0), transfersTo(12, 1), nobody), []int{0, 6, 0}},
		{"the third gateway is awaited", plan(loadsOf(12, 0, 0), transfersTo(12, 1), third), []int{0, 4, 0}},
	} {
		if !slices.Equal(c.got, c.want) {
			t.Errorf("%s: Plan() moves %v devices to the gateways, want %v", c.name, c.got, c.want)
		}
	}
}

func plan(loads []Load, possible []Transfer, awaited Group) []int {
	return countByTarget(len(loads), Balance{Self: testNode(0), Loads: loads}.Plan(possible, awaited))
}

// Devices return to the less loaded target, and all gateways together fill a target's room exactly.
func TestPlanReturn(t *testing.T) {
	got := countByTarget(3, Balance{Self: testNode(0), Loads: loadsOf(6, 50, 52)}.PlanReturn(transfersTo(6, 1, 2)))
	if want := []int{0, 4, 2}; !slices.Equal(got, want) {
		t.Errorf("PlanReturn() moves %v devices to the gateways, want %v", got, want)
	}
	seeded.Check(t, func(t *rapid.T) {
		room := rapid.IntRange(-2, minBatch).Draw(t, "room")
		loads := loadsOf(append([]int{1000 - room}, rapid.SliceOfN(rapid.IntRange(minBatch, 50), 1, 6).Draw(t, "donors")...)...)
		returned := 0
		for _, l := range loads[1:] {
			returned += len(Balance{Self: l.Node, Loads: loads}.PlanReturn(transfersTo(l.Sessions, 0)))
		}
		if returned != max(room, 0) {
			t.Fatalf("%d devices return to a gateway with room for %d", returned, room)
		}
	})
}

// Whichever gateways plan at the same time, no gateway passes its share, and all gateways end within one session of their shares.
func TestRebalancingConverges(t *testing.T) {
	seeded.Check(t, func(t *rapid.T) {
		loads := loadsOf(rapid.SliceOfN(rapid.IntRange(0, 120), 2, 7).Draw(t, "sessions")...)
		for i := range loads {
			loads[i].Capacity = rapid.SampledFrom([]int{10, 100, 1000, 3000}).Draw(t, "capacity")
		}
		policy := rapid.SampledFrom(model.Policies).Draw(t, "policy")
		fair := shares(loads, policy)
		round := func(plans func() bool) (moved int) {
			before := slices.Clone(loads)
			for from, l := range before {
				b := Balance{Self: l.Node, Loads: before, Policy: policy, Exact: true}
				if len(b.Owed()) == 0 || !plans() {
					continue
				}
				targets := slices.DeleteFunc([]int{0, 1, 2, 3, 4, 5, 6}[:len(loads)], func(i int) bool { return i == from })
				for to, n := range countByTarget(len(loads), b.Plan(transfersTo(l.Sessions, targets...), nobody)) {
					loads[from].Sessions -= n
					loads[to].Sessions += n
					moved += n
				}
			}
			for i, l := range loads {
				was, is := before[i].Sessions, l.Sessions
				overfilled := is > was && float64(is) >= fair[i]+1
				overdrained := is < was && float64(is) <= fair[i]-1
				if overfilled || overdrained {
					t.Fatalf("gateway %d went from %d to %d, and its share is %.2f", i, was, is, fair[i])
				}
			}
			return moved
		}
		for range 5 {
			round(func() bool { return rapid.Bool().Draw(t, "plans") })
		}
		for i := 0; round(func() bool { return true }) > 0; i++ {
			if i > 30 {
				t.Fatalf("devices still move: %+v", loads)
			}
		}
		overfull := !slices.ContainsFunc(loads, func(l Load) bool { return l.Sessions < l.Capacity })
		for i, l := range loads {
			if !overfull && math.Abs(float64(l.Sessions)-fair[i]) >= 1 {
				t.Fatalf("gateway %d has %d sessions, and its share is %.2f", i, l.Sessions, fair[i])
			}
		}
	})
}

// All gateways plan at the same time, round after round. Each device has an exit, and each gateway is the exit of its share.
func TestPlanToExitsSettles(t *testing.T) {
	seeded.Check(t, func(t *rapid.T) {
		n := rapid.IntRange(2, 6).Draw(t, "gateways")
		share := rapid.IntRange(1, 40).Draw(t, "share")
		exits := make([]int, n*share)
		for i := range exits {
			exits[i] = i % n
		}
		serving := rapid.Permutation(exits).Draw(t, "serving")
		for turn := 0; !slices.Equal(serving, exits); turn++ {
			sessions := make([]int, n)
			possible := make([][]Transfer, n)
			for i, at := range serving {
				sessions[at]++
				if at != exits[i] {
					possible[at] = append(possible[at], Transfer{Device: testKey(i), To: testNode(exits[i]), FlowsThere: 1})
				}
			}
			moved := map[model.Key]bool{}
			for self := range n {
				b := Balance{Self: testNode(self), Loads: loadsOf(sessions...)}
				if owed := b.Owed(); len(owed) > 0 {
					t.Fatalf("in turn %d the loads %v cause a rebalancing, %v, want none", turn, sessions, owed)
				}
				if turn > 20*share {
					t.Fatalf("after %d turns the devices are at %v, want them at their exits %v", turn, serving, exits)
				}
				for _, move := range b.PlanToExits(possible[self], turn) {
					moved[move.Device] = true
				}
			}
			for i := range serving {
				if moved[testKey(i)] {
					serving[i] = exits[i]
				}
			}
		}
	})
}

func TestPlanToExitsMovesOnlyForGain(t *testing.T) {
	b := Balance{Self: testNode(0), Loads: loadsOf(100, 100)}
	for _, move := range []Transfer{{}, {FlowsThere: 9, FlowsHere: 1}, {FlowsThere: 1, Route: Untried}, {FlowsThere: 1, Route: Proxied}} {
		move.To = testNode(1)
		if len(b.PlanToExits([]Transfer{move}, 0)) > 0 {
			t.Errorf("PlanToExits() plans %+v, want no move", move)
		}
	}
}

func TestShortlistKeepsThePlan(t *testing.T) {
	const devices = 16 * MaxBatch
	b := Balance{Loads: loadsOf(devices, 0, 0)}
	b.Self = b.Loads[0].Node
	for i := range b.Loads {
		b.Loads[i].Capacity = devices
	}
	var all []Transfer
	for i := range devices {
		for _, to := range b.Loads[1:] {
			all = append(all, Transfer{Device: model.Key{byte(i), byte(i >> 8)}, To: to.Node, Traffic: uint64(devices - i)})
		}
	}
	var short []Transfer
	for part := range slices.Chunk(all, 1000) {
		short = Shortlist(append(short, part...))
	}
	if len(short) != 2*MaxBatch {
		t.Errorf("Shortlist keeps %d moves to two targets, want %d", len(short), 2*MaxBatch)
	}
	want := b.Plan(all, nobody)
	if len(want) != MaxBatch {
		t.Fatalf("Plan chooses %d of all moves, want %d", len(want), MaxBatch)
	}
	if got := b.Plan(short, nobody); !slices.Equal(got, want) {
		t.Errorf("Plan chooses %v from the shortlist, want %v", got, want)
	}
}
