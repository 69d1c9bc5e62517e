package placement

import (
	"cmp"
	"slices"

	"gatemesh/cluster"
)

// reachSlack is the imbalance, in sessions, that is tolerated before a gateway that may not reach the device is considered.
const reachSlack = 8

// Reaching filters peers, in place, down to the candidates for Choose. It keeps the peers that are known to reach the device.
// Any other peer may need a proxy, so it is kept only if its load is less than half that of this gateway and of every reaching
// peer, or if none of those is active and has room. This lets a new gateway get devices whose configuration files do not list
// it.
func Reaching(own Load, peers []Load, reaches func(cluster.GatewayID) bool) []Load {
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

// LeastLoaded returns the gateway with the least load for its capacity, and false if there is none. Active gateways with
// room come first, then standby ones with room, then full ones, then draining ones: no device is refused.
func LeastLoaded(loads []Load) (cluster.GatewayID, bool) {
	if len(loads) == 0 {
		return cluster.GatewayID{}, false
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
