package core

import (
	"slices"

	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/node/internal/peers"
)

// failoverCandidates returns this gateway, followed by the peers that accept devices.
func (c *Core) failoverCandidates() []placement.Candidate {
	own := &c.world.Own
	all := []placement.Candidate{{Node: c.self, Capacity: own.Capacity, Standby: own.Standby, Full: own.Full}}
	for g := range c.world.Peers.All() {
		if g.Takes() {
			all = append(all, candidateOf(g))
		}
	}
	return all
}

// servingCandidates returns the gateways that accept devices.
func (c *Core) servingCandidates() []placement.Candidate {
	all := c.failoverCandidates()
	if !c.takes() {
		return all[1:]
	}
	return all
}

func candidateOf(g peers.Gateway) placement.Candidate {
	return placement.Candidate{Node: g.ID, Capacity: g.Report.Capacity, Standby: g.Report.Standby, Full: g.Report.Full}
}

// Successor identifies one incarnation of the engine of a gateway that can take over sessions.
type Successor struct {
	placement.Candidate
	Incarnation uint64
}

// Successors returns the peers to which sessions can be copied, ordered by ID. The caller owns the slice.
func Successors(view peers.View) (all []Successor) {
	for g := range view.All() {
		if g.Takes() && g.Report.Incarnation != 0 {
			all = append(all, Successor{candidateOf(g), g.Report.Incarnation})
		}
	}
	return all
}

// LinkedSuccessors returns those of [Successors] that have a mesh link to this gateway now.
func LinkedSuccessors(view peers.View) []Successor {
	return slices.DeleteFunc(Successors(view), func(s Successor) bool { return !view.Of(s.Node).Linked() })
}

// successors returns the candidates in the order in which they take over the row's device. All gateways compute the
// same order.
func (c *Core) successors(row placement.Session, candidates []placement.Candidate) []gateway.ID {
	ranked := placement.Successors(row.Device, row.Gateway, candidates)
	entry := c.firstSuccessor(row)
	open := c.mappings(row.Device).has
	placement.Prefer(ranked, open) // even for a non-roaming device: its client may since have been replaced
	if site := c.world.Settings.siteOf(row.Gateway); site != nil {
		placement.Site{Has: site, Overflow: c.overflowOf(row.Gateway)}.First(row.Device, ranked, candidates, open)
	}
	return placement.Prefer(ranked, func(n gateway.ID) bool { return n == entry })
}

// firstOf returns the first successor of one of this gateway's devices among the candidates, or zero if there is none.
func (c *Core) firstOf(own placement.Session, candidates []Successor) Successor {
	weighted := make([]placement.Candidate, len(candidates))
	for i, s := range candidates {
		weighted[i] = s.Candidate
	}
	if ranked := c.successors(own, weighted); len(ranked) > 0 {
		return candidates[slices.IndexFunc(candidates, func(s Successor) bool { return s.Node == ranked[0] })]
	}
	return Successor{}
}

// overflowOf returns the Overflow in the last heartbeat of a gateway, dead or alive.
func (c *Core) overflowOf(n gateway.ID) placement.Overflow {
	if n == c.self {
		return c.steering.overflow
	}
	return c.world.Peers.Of(n).Report.Overflow
}
