package placement

import (
	"bytes"
	"cmp"
	"math"
	"slices"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
)

const (
	// tolerance is the fraction of its share by which a gateway's load may deviate before rebalancing begins.
	tolerance = 1.0 / 16
	// minDeviation is the deviation, in sessions, below which rebalancing does not begin in a small cluster.
	minDeviation = 2

	// A gateway moves an eighth of its sessions in one round, but at least minBatch and at most MaxBatch.
	batchDivisor = 8
	minBatch     = 8
	// MaxBatch is the greatest number of devices that a gateway moves in one round.
	MaxBatch = 512
)

// Route says how a target would reach a device after a move.
type Route uint8

// The values of Route, from the best to the worst.
const (
	Direct  Route = iota // the device is known to follow the target, or already sends to the target
	Untried              // the device may follow the target; otherwise its entry gateway becomes its proxy
	Proxied              // the device's entry gateway becomes its proxy
)

// Transfer is a move of a device from this gateway to a target.
type Transfer struct {
	Device model.Key
	To     gateway.ID
	Route  Route

	// A device's traffic stays with its exits. Both counts include the networks that the device has used in the last 30
	// minutes.
	FlowsThere int    // open flows that leave at the target, and so cross no trunk after the move
	FlowsHere  int    // open flows that leave at this gateway, and so cross a trunk after the move
	Traffic    uint64 // bytes of the session so far
}

// compareTransfers orders moves from the most to the least useful.
func compareTransfers(a, b Transfer) int {
	class := func(t Transfer) int {
		switch {
		case t.Route == Proxied:
			return 2
		case t.FlowsThere == 0:
			return 1
		}
		return 0
	}
	return cmp.Or(
		cmp.Compare(class(a), class(b)),
		cmp.Compare(a.Route, b.Route),
		cmp.Compare(a.FlowsHere-a.FlowsThere, b.FlowsHere-b.FlowsThere),
		cmp.Compare(a.Traffic, b.Traffic),
		bytes.Compare(a.Device[:], b.Device[:]),
	)
}

// Shortlist removes the moves that no plan would choose, because their target has MaxBatch more useful moves. It
// reorders and overwrites its argument.
func Shortlist(possible []Transfer) []Transfer {
	slices.SortStableFunc(possible, compareTransfers)
	seen := map[gateway.ID]int{}
	short := possible[:0]
	for _, move := range possible {
		seen[move.To]++
		if seen[move.To] <= MaxBatch {
			short = append(short, move)
		}
	}
	return short
}

// Balance is one gateway's view of a group of gateways that share their devices. Gateways that plan from the same loads
// never fill a target beyond its share, although they do not coordinate. The methods of Balance do not modify Loads.
type Balance struct {
	Self  gateway.ID
	Loads []Load // including this gateway's; standby and draining gateways, and outdated loads, are ignored
	// under model.RoundRobin shares are equal, as far as capacities allow; otherwise they follow the capacities
	Policy string
	// Exact makes a deviation of one session enough for a move. Otherwise some gateway must deviate from its share by
	// 1/16, and by two sessions. For hysteresis, the caller sets Exact until a rebalancing that has begun is complete.
	Exact bool
}

// active returns the loads that take part, ordered by ID.
func (b Balance) active() []Load {
	loads := slices.DeleteFunc(slices.Clone(b.Loads), func(l Load) bool {
		return l.Standby || l.Draining || l.Capacity <= 0 || l.Age >= MaxLoadAge
	})
	slices.SortFunc(loads, func(a, b Load) int { return bytes.Compare(a.Node[:], b.Node[:]) })
	return loads
}

// shares returns the fair number of sessions for each of the loads. No share exceeds its gateway's capacity.
func shares(loads []Load, policy string) []float64 {
	weight := func(l Load) float64 {
		if policy == model.RoundRobin {
			return 1
		}
		return float64(l.Capacity)
	}
	var sessions, weights float64
	order := make([]int, len(loads))
	for i, l := range loads {
		sessions += float64(l.Sessions)
		weights += weight(l)
		order[i] = i
	}
	slices.SortStableFunc(order, func(i, j int) int { return cmp.Compare(loads[i].Capacity, loads[j].Capacity) })
	out := make([]float64, len(loads))
	for _, i := range order { // what a small gateway cannot take is shared among the larger gateways
		out[i] = min(sessions*weight(loads[i])/weights, float64(loads[i].Capacity))
		sessions -= out[i]
		weights -= weight(loads[i])
	}
	return out
}

// surpluses returns by how many sessions each load exceeds its share, negative for a shortfall. Shares are rounded up
// for the gateways that are furthest above them, so that rounding causes no move.
func surpluses(loads []Load, shares []float64) []int {
	const epsilon = 1e-6 // floating-point error in a share
	surplus := make([]int, len(loads))
	var fractional []int
	var remainder float64
	for i, l := range loads {
		whole := math.Floor(shares[i] + epsilon)
		surplus[i] = l.Sessions - int(whole)
		if fraction := shares[i] - whole; fraction > epsilon {
			fractional = append(fractional, i)
			remainder += fraction
		}
	}
	slices.SortStableFunc(fractional, func(i, j int) int { return cmp.Compare(surplus[j], surplus[i]) })
	for _, i := range fractional[:int(math.Round(remainder))] {
		surplus[i]--
	}
	return surplus
}

// intolerable returns the least deviation from a share at which rebalancing begins.
func intolerable(share float64) float64 { return max(minDeviation, tolerance*share) }

// isTolerable reports whether all loads are so close to their shares that no rebalancing should begin.
func isTolerable(loads []Load, shares []float64) bool {
	for i, l := range loads {
		if math.Abs(float64(l.Sessions)-shares[i]) >= intolerable(shares[i]) {
			return false
		}
	}
	return true
}

// Owed returns how many sessions this gateway should transfer to each other gateway, so that all gateways end up with
// their shares. The map has no zero values. Each gateway with a surplus fills a part of each shortfall, in proportion
// to its surplus.
func (b Balance) Owed() map[gateway.ID]int {
	owed := map[gateway.ID]int{}
	loads := b.active()
	fair := shares(loads, b.Policy)
	if !b.Exact && isTolerable(loads, fair) {
		return owed
	}
	surplus := surpluses(loads, fair)
	var total int64
	for _, n := range surplus {
		total += int64(max(n, 0))
	}
	for to := range loads {
		shortfall := int64(-surplus[to])
		if shortfall <= 0 {
			continue
		}
		var sum, filled int64 // rounding the running sum makes the parts add up to the shortfall exactly
		for from, l := range loads {
			if surplus[from] <= 0 {
				continue
			}
			sum += int64(surplus[from])
			part := shortfall*sum/total - filled
			filled += part
			surplus[from] -= int(part)
			if l.Node == b.Self && part > 0 {
				owed[loads[to].Node] = int(part)
			}
		}
		total -= shortfall
	}
	return owed
}

// Plan chooses the moves of one round from the possible moves, which it reorders. Each device moves at most once.
//
// A gateway that is below its share, but is the target of no possible move, is left out, so that the other gateways
// still even out their loads. The gateways in the group "awaited" are the exception: they will soon be targets, so
// their shares are reserved.
func (b Balance) Plan(possible []Transfer, awaited Group) []Transfer {
	targets := map[gateway.ID]bool{b.Self: true}
	for _, m := range possible {
		targets[m.To] = true
	}
	loads := b.active()
	b.Loads = nil
	for i, surplus := range surpluses(loads, shares(loads, b.Policy)) {
		if l := loads[i]; surplus >= 0 || targets[l.Node] || awaited(l.Node) {
			b.Loads = append(b.Loads, l)
		}
	}
	return b.choose(possible, b.Owed())
}

// PlanReturn is like Plan, for devices that belong at their targets whatever the loads. This gateway uses only its part
// of each target's room, because all other gateways may return devices to the same target at the same time.
func (b Balance) PlanReturn(possible []Transfer) []Transfer {
	loads := b.active()
	room := map[gateway.ID]int{}
	for _, to := range loads {
		others := slices.DeleteFunc(slices.Clone(loads), func(l Load) bool { return l.Node == to.Node })
		if rank := slices.IndexFunc(others, func(l Load) bool { return l.Node == b.Self }); rank >= 0 {
			room[to.Node] = max(to.Capacity-to.Sessions+rank, 0) / len(others)
		}
	}
	return b.choose(possible, room)
}

// PlanToExits is like Plan, for loads that are already even. It moves devices to the gateways at which their flows
// leave, so that their traffic no longer crosses a trunk. It keeps all loads within the tolerance, so that no
// rebalancing moves the devices back; the other gateways then make room by moving devices of their own.
//
// All gateways may plan at the same time, so each uses only its part of a target's room. The gateways take turns at the
// remainder: turn must be the same at all of them, and must increase from time to time.
func (b Balance) PlanToExits(possible []Transfer, turn int) []Transfer {
	loads := b.active()
	fair := shares(loads, b.Policy)
	self := slices.IndexFunc(loads, func(l Load) bool { return l.Node == b.Self })
	if self < 0 || !isTolerable(loads, fair) {
		return nil
	}
	const epsilon = 1e-6 // floating-point error in a share
	room := map[gateway.ID]int{}
	others := len(loads) - 1
	for i, to := range loads {
		if i != self {
			most := min(int(fair[i]+intolerable(fair[i])-epsilon), to.Capacity)
			rank := (self - i + others) % len(loads) // among the gateways other than the target
			room[to.Node] = (max(most-to.Sessions, 0) + (rank+turn)%others) / others
		}
	}
	possible = slices.DeleteFunc(possible, func(t Transfer) bool {
		return t.Route != Direct || t.FlowsThere == 0 || t.FlowsHere > 0
	})
	moves := b.choose(possible, room)
	least := int(math.Floor(fair[self]-intolerable(fair[self])+epsilon)) + 1
	return moves[:min(len(moves), max(loads[self].Sessions-least, 0))]
}

// choose returns the most useful moves, up to a batch. The quota limits the moves to each target, and is used up. Among
// equally useful targets, a device goes to the least loaded.
func (b Balance) choose(possible []Transfer, quota map[gateway.ID]int) (chosen []Transfer) {
	loads := map[gateway.ID]*Load{}
	for _, l := range b.active() {
		loads[l.Node] = &Load{Sessions: l.Sessions, Capacity: l.Capacity}
	}
	if loads[b.Self] == nil {
		return nil
	}
	batch := min(max(loads[b.Self].Sessions/batchDivisor, minBatch), MaxBatch)
	slices.SortStableFunc(possible, compareTransfers)
	moved := map[model.Key]bool{}
	for i := 0; i < len(possible) && len(chosen) < batch; i++ {
		best := possible[i]
		if moved[best.Device] || quota[best.To] <= 0 {
			continue
		}
		for _, m := range possible[i+1:] {
			if compareTransfers(m, best) != 0 {
				break
			}
			if quota[m.To] > 0 && loads[m.To].share() < loads[best.To].share() {
				best = m
			}
		}
		chosen = append(chosen, best)
		moved[best.Device] = true
		quota[best.To]--
		loads[best.To].Sessions++
	}
	return chosen
}
