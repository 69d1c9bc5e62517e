package core

import (
	"testing"

	"gatemesh/cluster/placement"
)

// How a device is moved, if at all, depends on how it can reach the target, and on whether the target is a newcomer.
func TestRouteOfAMove(t *testing.T) {
	const stays = placement.Route(255)
	for _, c := range []struct {
		name  string
		reach targetReach
		// The wanted routes if the target has returned, is a newcomer, or is a newcomer for which no proxy is possible.
		returned, newcomer, withoutProxy placement.Route
	}{
		{"sends to the target", targetReach{isEntry: true, nonRoaming: true}, placement.Direct, placement.Direct, placement.Direct},
		{"has a NAT mapping", targetReach{allowed: true, hasMapping: true}, placement.Direct, placement.Direct, placement.Direct},
		{"follows any gateway", targetReach{allowed: true, roaming: placement.Follows}, placement.Direct, placement.Direct, placement.Direct},
		{"must not learn the target's address", targetReach{roaming: placement.Follows}, stays, stays, stays},
		{"has one peer", targetReach{unnamed: true, onePeer: true, roaming: placement.Follows}, placement.Proxied, placement.Proxied, stays},
		{"has one peer and does not roam", targetReach{unnamed: true, onePeer: true, nonRoaming: true}, stays, placement.Proxied, stays},
		{"names other gateways", targetReach{unnamed: true, roaming: placement.Follows}, stays, placement.Proxied, stays},
		{"names other gateways behind a NAT", targetReach{unnamed: true, elsewhere: true}, stays, stays, stays},
		{"ignores its backup peers", targetReach{allowed: true, unopened: true}, placement.Untried, placement.Untried, stays},
		{"is untested", targetReach{allowed: true}, stays, placement.Untried, stays},
		{"has mappings for other gateways only", targetReach{allowed: true, elsewhere: true}, stays, stays, stays},
		{"has not followed", targetReach{allowed: true, roaming: placement.Filtered}, stays, placement.Proxied, stays},
		{"does not roam", targetReach{allowed: true, hasMapping: true, nonRoaming: true}, stays, placement.Proxied, stays},
		{"sends to a load balancer", targetReach{balanced: true, nonRoaming: true}, placement.Proxied, placement.Proxied, stays},
	} {
		for _, target := range []struct {
			newcomer, proxied bool
			want              placement.Route
		}{
			{proxied: true, want: c.returned},
			{newcomer: true, proxied: true, want: c.newcomer},
			{newcomer: true, want: c.withoutProxy},
		} {
			c.reach.newcomer = target.newcomer
			c.reach.proxied = target.proxied
			got, ok := c.reach.route()
			if !ok {
				got = stays
			}
			if got != target.want {
				t.Errorf("a device that %s: %+v.route() = %d, want %d", c.name, c.reach, got, target.want)
			}
		}
	}
}
