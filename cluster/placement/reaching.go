package placement

import (
	"cmp"
	"slices"

	"gatemesh/cluster"
)

// reachSlack is the number of sessions below which an imbalance is not worth a gateway that may not reach a device.
const reachSlack = 8

// Reaching returns the peers among which Choose should choose for a device that knocked here: those that are known to
// reach it. Any other may need a proxy, so it stays only if it has less than half the load of each of them and of this
// gateway, or if none of these is active and has room. That way a new gateway gets devices whose files do not name it.
// Reaching changes peers.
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
