package placement

import (
	"bytes"
	"cmp"
	"math"
	"math/rand/v2"
	"slices"

	"gatemesh/cluster"
)

// maxCredit bounds how many round-robin turns a gateway can be ahead or behind. Such a lead builds up when devices can reach
// only some gateways.
const maxCredit = 8

// Group is a set of gateways, such as those of a site.
type Group func(cluster.GatewayID) bool

// Criteria holds the inputs, other than load, for choosing a device's gateway.
type Criteria struct {
	Policy  string            // one of cluster.Policies; any other means cluster.LeastLoaded
	Groups  []Group           // the first group with an active gateway that has room is used; if none has, any gateway
	Reaches Group             // see Reaching; nil: all
	Last    cluster.GatewayID // previous owner, which may still have the device's connection state; zero: none
}

// PrefersLast reports whether Initiator would choose Last among loads. It modifies loads.
func (w Criteria) PrefersLast(loads []Load) bool { return w.returnsToLast(w.narrow(loads)) }

// returnsToLast reports whether Last is among loads and can take the device without exceeding the average load by more than
// random variation. Devices wake in random order, so a gateway's session count varies by about its square root.
func (w Criteria) returnsToLast(loads []Load) bool {
	var last Load
	var sessions, capacity float64
	for _, l := range loads {
		if l.Standby || l.Draining || l.Capacity <= 0 || l.Age >= MaxLoadAge {
			continue
		}
		sessions, capacity = sessions+l.share()*float64(l.Capacity), capacity+float64(l.Capacity)
		if l.Node == w.Last {
			last = l
		}
	}
	if w.Last.IsZero() || !last.hasRoom() {
		return false
	}
	after := last.share()*float64(last.Capacity) + 1
	return after-(sessions+1)*float64(last.Capacity)/capacity < 2+math.Sqrt(after)
}

// narrow reduces loads, in place, to the first group that has an active gateway with room.
func (w Criteria) narrow(loads []Load) []Load {
	for _, in := range w.Groups {
		if slices.ContainsFunc(loads, func(l Load) bool { return in(l.Node) && !l.Standby && l.hasRoom() }) {
			return slices.DeleteFunc(loads, func(l Load) bool { return !in(l.Node) })
		}
	}
	return loads
}

// Placer applies the placement policy at one gateway and holds the round-robin state. Each gateway distributes the devices that
// contact it, so the shares are right without coordination. Placer reads no clock and is not safe for concurrent use.
type Placer struct {
	self   cluster.GatewayID
	credit map[cluster.GatewayID]float64 // round-robin credit, in devices
}

// NewPlacer returns the Placer of a gateway.
func NewPlacer(self cluster.GatewayID) *Placer {
	return &Placer{self: self, credit: map[cluster.GatewayID]float64{}}
}

// Place is like Choose, but also applies the criteria w. Draining, full and standby gateways are treated as in Choose. It
// modifies peers.
func (p *Placer) Place(w Criteria, own Load, peers []Load, rnd *rand.Rand) (target cluster.GatewayID, here bool) {
	loads := w.narrow(append(peers, own))
	if w.returnsToLast(loads) && (w.Last == own.Node || w.Reaches == nil || w.Reaches(w.Last)) {
		return w.Last, w.Last == own.Node
	}
	peers = loads
	if last := len(loads) - 1; loads[last].Node == own.Node {
		peers = loads[:last]
	} else {
		own.Draining = true // excludes this gateway for this device
	}
	if w.Reaches != nil {
		peers = Reaching(own, slices.Clone(peers), w.Reaches)
	}
	if n, ok := p.turn(w.Policy, loads, append(peers, own)); ok {
		return n, n == own.Node
	}
	return Choose(own, peers, rnd)
}

// Initiator chooses the gateway that initiates a handshake with a device. It is like LeastLoaded, but also applies the criteria
// w. It modifies loads.
func (p *Placer) Initiator(w Criteria, loads []Load) (cluster.GatewayID, bool) {
	if loads = w.narrow(loads); w.returnsToLast(loads) {
		return w.Last, true
	}
	if n, ok := p.turn(w.Policy, loads, loads); ok {
		return n, true
	}
	return LeastLoaded(loads)
}

// turn picks the next of the candidate gateways (some). It returns false if the policy is not round-robin or no candidate has
// room. It implements nginx's smooth weighted round-robin: every gateway earns its share of credit, and the candidate with the
// most credit is chosen and charged. A gateway without room keeps its credit but earns none, so it gets no burst of devices
// later.
func (p *Placer) turn(policy string, all, some []Load) (cluster.GatewayID, bool) {
	if policy != cluster.RoundRobin && policy != cluster.Weighted {
		return cluster.GatewayID{}, false
	}
	standby := !slices.ContainsFunc(all, func(l Load) bool { return !l.Standby && l.hasRoom() })
	weight := func(l Load) float64 {
		switch {
		case l.Standby != standby || !l.hasRoom():
			return 0
		case policy == cluster.Weighted:
			return float64(l.Capacity)
		}
		return 1
	}
	some = slices.DeleteFunc(slices.Clone(some), func(l Load) bool { return weight(l) == 0 })
	if len(some) == 0 {
		return cluster.GatewayID{}, false
	}
	var total float64
	for _, l := range all {
		total += weight(l)
	}
	for _, l := range all {
		p.credit[l.Node] = min(p.credit[l.Node]+weight(l)/total, maxCredit)
	}
	next := slices.MinFunc(some, func(a, b Load) int {
		return cmp.Or(cmp.Compare(p.credit[b.Node], p.credit[a.Node]), p.compareFromSelf(a.Node, b.Node))
	}).Node
	p.credit[next] = max(p.credit[next]-1, -maxCredit)
	return next, true
}

// compareFromSelf orders gateway IDs cyclically, starting at this gateway, so that each gateway starts its round-robin at a
// different one.
func (p *Placer) compareFromSelf(a, b cluster.GatewayID) int {
	wraps := func(n cluster.GatewayID) bool { return bytes.Compare(n[:], p.self[:]) < 0 }
	if wraps(a) != wraps(b) {
		return bytes.Compare(b[:], a[:])
	}
	return bytes.Compare(a[:], b[:])
}
