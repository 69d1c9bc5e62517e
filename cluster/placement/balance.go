// Package placement decides which gateway serves a device and which gateways succeed it, and holds the session table.
package placement

import (
	"cmp"
	"math/rand/v2"
	"slices"
	"time"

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
