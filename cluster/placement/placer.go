package placement

import (
	"bytes"
	"cmp"
	"math"
	"math/rand/v2"
	"slices"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
)

// maxCredit bounds how many round-robin turns a gateway can be ahead or behind. A gateway misses turns when devices
// cannot reach it, and the other gateways then get ahead.
const maxCredit = 8

// Group is a set of gateways, such as those of a site.
type Group func(gateway.ID) bool

// Criteria holds the inputs, other than load, for choosing a device's gateway.
type Criteria struct {
	Policy  string     // one of model.Policies; any other means model.LeastLoaded
	Groups  []Group    // in order of preference; the first group that has an active gateway with room limits the choice
	Reaches Group      // gateways known to reach the device (see Reaching); nil means all
	Last    gateway.ID // previous serving gateway, which may still have the device's connection state; zero: none
}

// PrefersLast reports whether Placer.Initiator would choose the previous serving gateway, w.Last. It modifies loads.
func (w Criteria) PrefersLast(loads []Load) bool { return w.returnsToLast(w.narrow(loads)) }

// returnsToLast reports whether the device should return to its previous serving gateway, w.Last. That gateway must be
// in loads, and the device must not overload it. The gateway may exceed its fair share by two sessions plus the square
// root of its session count. That much variation is normal, because devices wake in random order.
func (w Criteria) returnsToLast(loads []Load) bool {
	var last Load
	var sessions, capacity float64
	for _, l := range loads {
		if l.Standby || l.Draining || l.Capacity <= 0 || l.Age >= MaxLoadAge {
			continue
		}
		sessions += l.share() * float64(l.Capacity)
		capacity += float64(l.Capacity)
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

// Placer applies the placement policy at one gateway and holds the round-robin state. Each gateway distributes the
// devices that contact it, so the shares are right without coordination. Placer reads no clock and is not safe for
// concurrent use.
type Placer struct {
	self   gateway.ID
	credit map[gateway.ID]float64 // round-robin credit, in devices
}

// NewPlacer returns the Placer of a gateway.
func NewPlacer(self gateway.ID) *Placer {
	return &Placer{self: self, credit: map[gateway.ID]float64{}}
}

// Place is like Choose, but also applies the criteria w. Draining, full and standby gateways are treated as in Choose.
// It modifies peers.
func (p *Placer) Place(w Criteria, own Load, peers []Load, rnd *rand.Rand) (target gateway.ID, here bool) {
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

// Initiator chooses the gateway that initiates a handshake with a device. It is like LeastLoaded, but also applies the
// criteria w. It modifies loads.
func (p *Placer) Initiator(w Criteria, loads []Load) (gateway.ID, bool) {
	loads = w.narrow(loads)
	if w.returnsToLast(loads) {
		return w.Last, true
	}
	if n, ok := p.turn(w.Policy, loads, loads); ok {
		return n, true
	}
	return LeastLoaded(loads)
}

// turn picks the next gateway in round-robin order. The parameter "all" lists all gateways, and "some" lists the
// candidates for this device. turn returns false if the policy is neither round-robin nor weighted, or if no candidate
// has room.
//
// It implements nginx's smooth weighted round-robin: every gateway earns its share of credit, and the candidate with
// the most credit is chosen and pays one credit. A gateway without room keeps its credit but earns none, so it gets no
// burst of devices later.
func (p *Placer) turn(policy string, all, some []Load) (gateway.ID, bool) {
	if policy != model.RoundRobin && policy != model.Weighted {
		return gateway.ID{}, false
	}
	standby := !slices.ContainsFunc(all, func(l Load) bool { return !l.Standby && l.hasRoom() })
	weight := func(l Load) float64 {
		switch {
		case l.Standby != standby || !l.hasRoom():
			return 0
		case policy == model.Weighted:
			return float64(l.Capacity)
		}
		return 1
	}
	some = slices.DeleteFunc(slices.Clone(some), func(l Load) bool { return weight(l) == 0 })
	if len(some) == 0 {
		return gateway.ID{}, false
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

// compareFromSelf orders gateway IDs cyclically, starting at this gateway, so that different gateways start their
// round-robin at different positions.
func (p *Placer) compareFromSelf(a, b gateway.ID) int {
	wraps := func(n gateway.ID) bool { return bytes.Compare(n[:], p.self[:]) < 0 }
	if wraps(a) != wraps(b) {
		return bytes.Compare(b[:], a[:])
	}
	return bytes.Compare(a[:], b[:])
}
