// Package placement decides which gateway serves a device and which gateways succeed it, and holds the session table.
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
	// drawTwoBelow is the local session count below which Choose samples two peers instead of one. With few sessions, a single
	// random peer is too often a poor choice.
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
	Pending  int           // steered to it, but not yet in its report
	Arriving int           // handshakes in progress; they count for balancing, but not against Capacity
	Growth   float64       // sessions per second that other gateways steer to it
	Age      time.Duration // of the report
	Capacity int           // maximum number of sessions; 0 or less: accepts none
	Draining bool
	Standby  bool // it takes devices only while no active gateway has room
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

// Owed returns how many sessions this gateway should transfer to the given peer, so that all active gateways end up equally
// loaded relative to their capacity. Each overloaded gateway contributes in proportion to its excess, so no coordination is
// needed. A transfer breaks a device's connections, so an excess below two sessions or 1/16 of the sessions is ignored.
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

// draw returns the index of a random peer with room, weighted by capacity, or -1. It considers only peers with the given role.
// It never picks this gateway or peers[but].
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

// PeerLoad estimates a peer's Load from its reports. The zero value returns a Load that is too old to be used. PeerLoad reads no
// clock and is not safe for concurrent use.
//
// A report contains the peer's session count and how many of the devices that we steered to it are included. This avoids
// comparing clocks.
type PeerLoad struct {
	sessions int       // as reported
	growth   float64   // from other gateways, see Load.Growth
	at       time.Time // when the report was made
	counted  uint64    // devices steered by us that the report includes
	sent     uint64    // devices steered by us, comparable to counted

	total   int // see SetTotal; includes the devices sent since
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

// SetTotal records the load that the peer itself uses for placement: its sessions plus its handshakes in progress. Without it,
// each gateway would consider itself the most loaded during a reconnect burst, and all would steer their devices to each other.
func (o *PeerLoad) SetTotal(at time.Time, load int) { o.total, o.totalAt = load, at }

// moveWindow starts a new window when the current one is over.
func (o *PeerLoad) moveWindow(at time.Time) {
	switch age := at.Sub(o.windowStart); {
	case age >= 2*MaxLoadAge:
		o.before, o.recent, o.windowStart = 0, 0, at
	case age >= MaxLoadAge:
		o.before, o.recent, o.windowStart = o.recent, 0, at
	}
}

// Report updates the estimate from a load report. at is the report's time by our clock: the time of receipt minus half a round
// trip. counted is the peer's running total of confirmed devices that we steered to it.
func (o *PeerLoad) Report(at time.Time, sessions int, counted uint64) {
	if o.at.IsZero() || counted < o.counted {
		o.sent = counted // first report, or the peer restarted
	} else if dt := at.Sub(o.at).Seconds(); dt > 0 {
		others := max(float64(sessions-o.sessions)-float64(counted-o.counted), 0) / dt
		o.growth += min(dt/growthSmoothing.Seconds(), 1) * (others - o.growth)
	}
	o.at, o.sessions, o.counted = at, sessions, counted
}

// Load returns the peer's estimated load at the given time. A steered device that the peer has not counted after one to two
// times MaxLoadAge is no longer included.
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
	if !o.totalAt.IsZero() {
		grown := max(o.growth, 0) * min(max(o.totalAt.Sub(o.at), 0), growthHorizon).Seconds() // already included by expected
		l.Arriving = max(o.total-o.sessions-l.Pending-int(grown), 0)
	}
	return l
}
