package placement

import (
	"math"
	"math/rand/v2"
	"slices"
	"time"

	"gatemesh/cluster"
)

const (
	// MaxLoadAge is the age from which a load report is ignored.
	MaxLoadAge = 3 * time.Second
	// drawTwoBelow is the number of own sessions below which two peers are drawn: with few sessions, a single random
	// peer is too often not the best.
	drawTwoBelow = 64
	// growthHorizon limits for how long the reported growth is extrapolated.
	growthHorizon = 2 * time.Second
	// growthSmoothing is the time constant of the moving average of growth.
	growthSmoothing = 500 * time.Millisecond
)

// Load is what is known about a gateway's load. For the local gateway, Arriving, Growth and Age are zero.
type Load struct {
	Node     cluster.GatewayID
	Sessions int           // reported
	Pending  int           // devices sent to it that are not in its report yet
	Arriving int           // further ones that may become sessions; they count for the balance, but fill no gateway
	Growth   float64       // sessions per second that it gets from others
	Age      time.Duration // of the report
	Capacity int           // maximum number of sessions that it wants; 0 or less: none
	Draining bool
	Standby  bool // it takes devices only while no active gateway has room
}

// expected estimates the current number of sessions.
func (l Load) expected() float64 {
	age := min(max(l.Age, 0), growthHorizon).Seconds()
	return float64(l.Sessions+l.Pending) + max(l.Growth, 0)*age
}

// hasRoom reports whether devices may be sent to a peer.
func (l Load) hasRoom() bool {
	return !l.Draining && l.Age < MaxLoadAge && l.Capacity > 0 && l.expected() < float64(l.Capacity)
}

// Choose decides which gateway answers a handshake that arrived here: this one (here is true), or target. It draws
// one peer at random, weighted by capacity, or two with fewer than 64 sessions of our own, and sends the device to
// the less loaded one if
//
//	expected/capacity + own/capacity/32 < own/capacity.
//
// It only considers peers that are neither draining nor full and whose report is younger than MaxLoadAge. If this
// gateway is draining or full, the device goes to the drawn peer whatever its load. If there is no such peer, this
// gateway serves the device even beyond its capacity: no device is refused. Standby gateways are considered only if
// no active one has room, and a standby sends every device to an active one with room. The random choice keeps
// gateways with the same reports from all sending to the same peer (Mitzenmacher, The Power of Two Choices, 2001).
// rnd must not be used concurrently.
func Choose(own Load, peers []Load, rnd *rand.Rand) (target cluster.GatewayID, here bool) {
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
	away := full || own.Standby && !standby
	if own.Sessions < drawTwoBelow || away {
		if second := draw(peers, own.Node, best, standby, rnd); second >= 0 && peers[second].share() < peers[best].share() {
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

// Owed returns how many of its sessions this gateway should give to a peer, so that all active gateways end up with the
// same load for their capacity. Those above that load fill the peer in proportion to their excess, so they need not agree
// on anything. A move ends a device's connections: an excess below two sessions or a sixteenth is not worth that.
func Owed(own Load, peers []Load, to cluster.GatewayID) int {
	active := slices.DeleteFunc(append(slices.Clone(peers), own), func(l Load) bool {
		return l.Standby || l.Draining || l.Capacity <= 0 || l.Age >= MaxLoadAge
	})
	var sessions, capacity, excess, lack float64
	for _, l := range active {
		sessions, capacity = sessions+float64(l.Sessions), capacity+float64(l.Capacity)
	}
	above := func(l Load) float64 {
		return float64(l.Sessions) - min(sessions, capacity)*float64(l.Capacity)/capacity
	}
	for _, l := range active {
		excess += max(above(l), 0)
		if l.Node == to {
			lack = -above(l)
		}
	}
	if !slices.Contains(active, own) || lack <= 0 || above(own) < max(2, float64(own.Sessions)/16) {
		return 0
	}
	return int(math.Round(lack * above(own) / excess))
}

// share returns the expected load relative to the capacity.
func (l Load) share() float64 { return (l.expected() + float64(l.Arriving)) / float64(l.Capacity) }

// draw returns the index of a random peer with room, weighted by capacity, or -1. It considers only the given role
// and neither self nor index but.
func draw(peers []Load, self cluster.GatewayID, but int, standby bool, rnd *rand.Rand) int {
	chosen, total := -1, 0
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

// PeerLoad computes a peer's Load from its reports. The zero value returns a Load that is too old to be used. It has
// no clock and no lock.
//
// A report has the number of sessions, and how many of the devices that we sent the peer has counted so far. So no
// clocks need to be compared.
type PeerLoad struct {
	sessions int       // as reported
	growth   float64   // from other gateways, see Load.Growth
	at       time.Time // when the report was made
	counted  uint64    // devices from us that the report includes
	sent     uint64    // devices that we sent, in the same count

	told   int // see Told, with the devices sent since
	toldAt time.Time

	recent, before int       // devices sent in the current and the previous window of MaxLoadAge
	windowStart    time.Time // start of the current window
}

// Sent counts a device that was sent to the peer.
func (o *PeerLoad) Sent(at time.Time) {
	o.moveWindow(at)
	o.sent++
	o.recent++
	o.told++
}

// Told takes what the peer itself counts when it places a device: its sessions and those about to begin. Without
// it each gateway would seem to itself the most loaded one in a storm, and all would pass their devices to each other.
func (o *PeerLoad) Told(at time.Time, load int) { o.told, o.toldAt = load, at }

// moveWindow starts a new window when the current one is over.
func (o *PeerLoad) moveWindow(at time.Time) {
	switch age := at.Sub(o.windowStart); {
	case age >= 2*MaxLoadAge:
		o.before, o.recent, o.windowStart = 0, 0, at
	case age >= MaxLoadAge:
		o.before, o.recent, o.windowStart = o.recent, 0, at
	}
}

// Report updates the load with a report. at is its time by our clock: the time of receipt less half a round trip.
// counted is how many of the devices that we sent were confirmed since the peer started to count.
func (o *PeerLoad) Report(at time.Time, sessions int, counted uint64) {
	if o.at.IsZero() || counted < o.counted {
		o.sent = counted // first report, or the peer restarted
	} else if dt := at.Sub(o.at).Seconds(); dt > 0 {
		others := max(float64(sessions-o.sessions)-float64(counted-o.counted), 0) / dt
		o.growth += min(dt/growthSmoothing.Seconds(), 1) * (others - o.growth)
	}
	o.at, o.sessions, o.counted = at, sessions, counted
}

// Load returns the peer's load at a time. A device that the peer has not counted after one to two MaxLoadAge is taken
// as lost.
func (o *PeerLoad) Load(n cluster.GatewayID, capacity int, draining bool, at time.Time) Load {
	l := Load{
		Node: n, Sessions: o.sessions, Growth: o.growth, Age: MaxLoadAge,
		Capacity: capacity, Draining: draining,
	}
	if !o.at.IsZero() {
		l.Age = at.Sub(o.at)
	}
	if o.sent > o.counted {
		o.moveWindow(at)
		l.Pending = min(int(o.sent-o.counted), o.recent+o.before)
	}
	if !o.toldAt.IsZero() {
		grown := max(o.growth, 0) * min(max(o.toldAt.Sub(o.at), 0), growthHorizon).Seconds() // expected adds it
		l.Arriving = max(o.told-o.sessions-l.Pending-int(grown), 0)
	}
	return l
}
