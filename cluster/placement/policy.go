package placement

import (
	"bytes"
	"cmp"
	"math"
	"math/rand/v2"
	"slices"

	"gatemesh/cluster"
)

// maxCredit bounds the turns that a gateway can be ahead or behind because devices had no path to it or to the others.
const maxCredit = 8

// Group is a set of gateways, such as those of a site.
type Group func(cluster.GatewayID) bool

// Wish is what decides on the gateway of a device besides the loads.
type Wish struct {
	Policy  string            // one of cluster.Policies; any other means cluster.LeastLoaded
	Groups  []Group           // the first one that has an active gateway with room gets the device; without one, any gateway
	Reaches Group             // see Reaching; nil: all
	Last    cluster.GatewayID // served the device before, and may still have the state of its connections; zero: none
}

// PrefersLast reports whether Caller would choose Last among these loads. It changes loads.
func (w Wish) PrefersLast(loads []Load) bool { return w.returnsToLast(w.narrow(loads)) }

// returnsToLast reports whether Last is among the loads, and can take the device without getting ahead of the average by
// more than chance explains: devices wake in random order, so the sessions of a gateway vary by their square root.
func (w Wish) returnsToLast(loads []Load) bool {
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

// narrow deletes the loads outside the group that gets the device.
func (w Wish) narrow(loads []Load) []Load {
	for _, in := range w.Groups {
		if slices.ContainsFunc(loads, func(l Load) bool { return in(l.Node) && !l.Standby && l.hasRoom() }) {
			return slices.DeleteFunc(loads, func(l Load) bool { return !in(l.Node) })
		}
	}
	return loads
}

// Placer applies policies at one gateway. It remembers whose turn it is, and has no clock and no lock. Each gateway deals
// out the devices that come to it, so the shares are right without any agreement.
type Placer struct {
	self   cluster.GatewayID
	credit map[cluster.GatewayID]float64 // turns that a gateway is owed
}

// NewPlacer returns the Placer of a gateway.
func NewPlacer(self cluster.GatewayID) *Placer {
	return &Placer{self: self, credit: map[cluster.GatewayID]float64{}}
}

// Place is Choose for a wish, with the same promises about draining, full and standby gateways. It changes peers.
func (p *Placer) Place(w Wish, own Load, peers []Load, rnd *rand.Rand) (target cluster.GatewayID, here bool) {
	loads := w.narrow(append(peers, own))
	if w.returnsToLast(loads) && (w.Last == own.Node || w.Reaches == nil || w.Reaches(w.Last)) {
		return w.Last, w.Last == own.Node
	}
	peers = loads
	if last := len(loads) - 1; loads[last].Node == own.Node {
		peers = loads[:last]
	} else {
		own.Draining = true // for this device
	}
	if w.Reaches != nil {
		peers = Reaching(own, slices.Clone(peers), w.Reaches)
	}
	if n, ok := p.turn(w.Policy, loads, append(peers, own)); ok {
		return n, n == own.Node
	}
	return Choose(own, peers, rnd)
}

// Caller is LeastLoaded for a wish. It changes loads.
func (p *Placer) Caller(w Wish, loads []Load) (cluster.GatewayID, bool) {
	if loads = w.narrow(loads); w.returnsToLast(loads) {
		return w.Last, true
	}
	if n, ok := p.turn(w.Policy, loads, loads); ok {
		return n, true
	}
	return LeastLoaded(loads)
}

// turn returns which of some gateways is next, and false if the policy takes no turns or none of them has room. It is the
// smooth weighted round-robin of nginx: all earn their share of each device, and the one with the most credit pays for it.
// One that is not among some, or has no room, keeps its credit; the latter earns none, so it gets no burst afterwards.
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

// compareFromSelf orders gateways in a circle that begins with this one, so that not all begin their turns with the same.
func (p *Placer) compareFromSelf(a, b cluster.GatewayID) int {
	wraps := func(n cluster.GatewayID) bool { return bytes.Compare(n[:], p.self[:]) < 0 }
	if wraps(a) != wraps(b) {
		return bytes.Compare(b[:], a[:])
	}
	return bytes.Compare(a[:], b[:])
}
