// Package placement decides which gateway serves a device and which gateways succeed it, and holds the session table.
package placement

import (
	"bytes"
	"cmp"
	"math"
	"math/rand/v2"
	"slices"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
)

const (
	// MaxLoadAge is the age at which a load report becomes too old to be used.
	MaxLoadAge = 3 * time.Second
	// drawTwoBelow is the local session count below which Choose samples two peers instead of one. With few sessions, a
	// single random peer is too often a poor choice.
	drawTwoBelow = 64
	// growthHorizon limits for how long the reported growth is extrapolated.
	growthHorizon = 2 * time.Second
	// growthSmoothing is the time constant of the moving average of growth.
	growthSmoothing = 500 * time.Millisecond
)

// Load is what is known about a gateway's load. For the local gateway, Arriving, Growth and Age are zero.
type Load struct {
	Node     gateway.ID
	Sessions int           // number of sessions in the gateway's report
	Pending  int           // devices steered to the gateway that its report does not include yet
	Arriving int           // handshakes in progress; included when loads are compared, but not checked against Capacity
	Growth   float64       // sessions per second that other gateways steer to the gateway
	Age      time.Duration // age of the report
	Capacity int           // maximum number of sessions; 0 or less: accepts none
	Draining bool
	Standby  bool // the gateway takes devices only while no active gateway has room
}

// expected estimates the current number of sessions.
func (l Load) expected() float64 {
	age := min(max(l.Age, 0), growthHorizon).Seconds()
	return float64(l.Sessions+l.Pending) + max(l.Growth, 0)*age
}

// hasRoom reports whether new devices may be steered to the gateway.
func (l Load) hasRoom() bool {
	return !l.Draining && l.Age < MaxLoadAge && l.Capacity > 0 && l.expected() < float64(l.Capacity)
}

// Choose decides which gateway answers a handshake that arrived at this gateway. It returns the chosen gateway, and
// true if that is this gateway. Choose draws one peer at random, weighted by capacity. If this gateway has fewer than
// 64 sessions, or must pass the device on, Choose draws two peers and takes the less loaded. The device is sent to the
// drawn peer if that peer's expected load is more than 1/32 below this gateway's load. Both loads are relative to
// capacity.
//
// Choose considers only peers that are neither draining nor full, and whose report is younger than MaxLoadAge. If this
// gateway is draining or full, the device goes to the drawn peer regardless of that peer's load. If no peer qualifies,
// this gateway serves the device even beyond its capacity, so no device is refused. Standby gateways are considered
// only if no active gateway has room, and a standby gateway sends every device to an active gateway that has room. The
// random choice keeps gateways with the same reports from all sending to the same peer (Mitzenmacher, The Power of Two
// Choices, 2001). The generator rnd must not be used concurrently.
func Choose(own Load, peers []Load, rnd *rand.Rand) (target gateway.ID, here bool) {
	full := own.isFull()
	standby := false
	best := draw(peers, own.Node, -1, standby, rnd)
	if best < 0 && (full || own.Standby) {
		standby = true
		best = draw(peers, own.Node, -1, standby, rnd)
	}
	if best < 0 {
		return own.Node, true
	}
	away := full || (own.Standby && !standby)
	if own.Sessions < drawTwoBelow || away {
		second := draw(peers, own.Node, best, standby, rnd)
		if second >= 0 && peers[second].share() < peers[best].share() {
			best = second
		}
	}
	if away {
		return peers[best].Node, false
	}
	share := own.share()
	if peers[best].share()+share/32 < share {
		return peers[best].Node, false
	}
	return own.Node, true
}

// isFull reports whether the local gateway should take no more devices.
func (l Load) isFull() bool { return l.Draining || l.Capacity <= 0 || l.Sessions >= l.Capacity }

// ActiveHasRoom reports whether an active gateway, this one or a peer, could take over a device that a standby
// gateway serves.
func ActiveHasRoom(own Load, peers []Load) bool {
	if !own.Standby && !own.isFull() {
		return true
	}
	return slices.ContainsFunc(peers, func(l Load) bool { return l.Node != own.Node && !l.Standby && l.hasRoom() })
}

// share returns the expected load relative to the capacity.
func (l Load) share() float64 { return (l.expected() + float64(l.Arriving)) / float64(l.Capacity) }

// draw returns the index of a random peer with room, weighted by capacity, or -1 if there is none. It considers only
// peers whose Standby field equals standby. It never picks this gateway or the peer at the excluded index.
func draw(peers []Load, self gateway.ID, but int, standby bool, rnd *rand.Rand) int {
	chosen := -1
	total := 0
	for i := range peers {
		p := &peers[i]
		if i == but || p.Node == self || p.Standby != standby || !p.hasRoom() {
			continue
		}
		total += p.Capacity
		if rnd.IntN(total) < p.Capacity {
			chosen = i
		}
	}
	return chosen
}

// PeerLoad estimates a peer's Load from its reports. The zero value returns a Load that is too old to be used. PeerLoad
// reads no clock and is not safe for concurrent use.
//
// A report contains the peer's session count. It also says how many devices steered by this gateway the peer has
// confirmed so far. This gateway can thus tell which steered devices the report is missing, without comparing clocks.
type PeerLoad struct {
	sessions int       // session count in the last report
	growth   float64   // growth caused by other gateways; see Load.Growth
	at       time.Time // when the report was made
	counted  uint64    // devices steered by us that the report includes
	sent     uint64    // devices steered by us, comparable to counted

	total   int // load from SetTotal, plus the devices sent to the peer since that call
	totalAt time.Time

	recent, before int       // devices sent in the current and the previous window of MaxLoadAge
	windowStart    time.Time // start of the current window
}

// Sent counts a device that was sent to the peer.
func (o *PeerLoad) Sent(at time.Time) {
	o.moveWindow(at)
	o.sent++
	o.recent++
	o.total++
}

// SetTotal records the peer's total load: its sessions plus its handshakes in progress. This gateway measures its own
// load in the same way, so the two are comparable. If each gateway counted handshakes in its own load but not in the
// load of its peers, every gateway would consider itself the most loaded during a reconnect burst, and would steer its
// devices to the others.
func (o *PeerLoad) SetTotal(at time.Time, load int) {
	o.total = load
	o.totalAt = at
}

// moveWindow starts a new window when the current one is over.
func (o *PeerLoad) moveWindow(at time.Time) {
	age := at.Sub(o.windowStart)
	if age < MaxLoadAge {
		return
	}
	o.before = o.recent
	if age >= 2*MaxLoadAge {
		o.before = 0
	}
	o.recent = 0
	o.windowStart = at
}

// Report updates the estimate from a load report. The parameter "at" is when the report was made, by this gateway's
// clock: the time of receipt minus half a round trip. The parameter "counted" is how many of the devices steered by
// this gateway the peer has confirmed so far.
func (o *PeerLoad) Report(at time.Time, sessions int, counted uint64) {
	if o.at.IsZero() || counted < o.counted {
		o.sent = counted // first report, or the peer restarted
	} else if dt := at.Sub(o.at).Seconds(); dt > 0 {
		others := max(float64(sessions-o.sessions)-float64(counted-o.counted), 0) / dt
		o.growth += min(dt/growthSmoothing.Seconds(), 1) * (others - o.growth)
	}
	o.at = at
	o.sessions = sessions
	o.counted = counted
}

// Load returns the peer's estimated load at the given time. If a steered device never appears in the peer's reports,
// that device drops out of the estimate after between MaxLoadAge and 2*MaxLoadAge.
func (o *PeerLoad) Load(n gateway.ID, capacity int, draining bool, at time.Time) Load {
	l := Load{
		Node:     n,
		Sessions: o.sessions,
		Growth:   o.growth,
		Age:      MaxLoadAge,
		Capacity: capacity,
		Draining: draining,
	}
	if !o.at.IsZero() {
		l.Age = at.Sub(o.at)
	}
	if o.sent > o.counted {
		o.moveWindow(at)
		l.Pending = min(int(o.sent-o.counted), o.recent+o.before)
	}
	if !o.totalAt.IsZero() {
		// growth that Load.expected already includes
		grown := max(o.growth, 0) * min(max(o.totalAt.Sub(o.at), 0), growthHorizon).Seconds()
		l.Arriving = max(o.total-o.sessions-l.Pending-int(grown), 0)
	}
	return l
}

// reachSlack is a handicap, in sessions. Reaching adds it to the load of each peer that is not known to reach the
// device.
const reachSlack = 8

// Reaching filters peers in place, and returns the candidates for Choose. It keeps every peer that is known to reach
// the device directly. Any other peer may need a proxy, so it is kept only if it is much less loaded. Its load must be
// below half of the lowest load among this gateway and the peers that reach the device. This exception lets a new
// gateway get devices whose configuration files do not list it. All peers are kept unless this gateway, or a peer that
// reaches the device, is active and has room.
func Reaching(own Load, peers []Load, reaches func(gateway.ID) bool) []Load {
	least := own
	for _, l := range peers {
		if reaches(l.Node) && compareLoads(l, least) < 0 {
			least = l
		}
	}
	if least.Standby || !least.hasRoom() {
		return peers
	}
	return slices.DeleteFunc(peers, func(l Load) bool {
		l.Pending += reachSlack
		return !reaches(l.Node) && 2*l.share() >= least.share()
	})
}

// LeastLoaded returns the gateway with the lowest load relative to its capacity, or false if loads is empty. It prefers
// active gateways with room, then standby gateways with room, then full gateways, then draining gateways. So no device
// is refused.
func LeastLoaded(loads []Load) (gateway.ID, bool) {
	if len(loads) == 0 {
		return gateway.ID{}, false
	}
	return slices.MinFunc(loads, compareLoads).Node, true
}

func compareLoads(a, b Load) int {
	class := func(l Load) int {
		switch {
		case l.Draining || l.Capacity <= 0:
			return 3
		case !l.hasRoom():
			return 2
		case l.Standby:
			return 1
		}
		return 0
	}
	return cmp.Or(cmp.Compare(class(a), class(b)), cmp.Compare(a.share(), b.share()))
}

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
