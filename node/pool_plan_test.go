package node

import (
	"fmt"
	"net/netip"
	"testing"

	"gatemesh/cluster"
	"gatemesh/vpn/kernel"
)

func TestPlanPool(t *testing.T) {
	t.Parallel()
	pool := []netip.Prefix{netip.MustParsePrefix("10.1.0.0/16")}
	for _, x := range []struct {
		name   string
		use    string         // what the host uses
		routed []netip.Prefix // what is in the tunnel already
		want   string         // the routed prefixes, the exceptions, and the number of collisions
	}{
		{"outside the pool", "10.2.0.53/32", nil, "[10.1.0.0/16] [] 0"},
		{"a part of the pool", "10.1.7.0/24", nil, "[10.1.0.0/16] [10.1.7.0/24] 0"},
		{"the gateway's address", "10.1.0.1/32", nil, "[] [] 1"},
		{"the broadcast address", "10.1.255.255/32", nil, "[] [] 1"},
		{"the whole pool", "10.0.0.0/8", nil, "[] [] 1"},
		// A route that comes later takes no device off the network.
		{"the whole pool, later", "10.0.0.0/8", pool, "[10.1.0.0/16] [] 1"},
		{"the gateway's address, later", "10.1.0.0/24", pool, "[10.1.0.0/16] [10.1.0.0/24] 1"},
	} {
		t.Run(x.name, func(t *testing.T) {
			use := kernel.Use{Prefix: netip.MustParsePrefix(x.use), Text: x.use}
			plan := planPool(cluster.Pool{Prefixes: pool}, x.routed, []kernel.Use{use, use})
			if got := fmt.Sprint(plan.routed, plan.outside, len(plan.collisions)); got != x.want {
				t.Errorf("planPool beside %s: routed, outside, collisions = %s, want %s", x.use, got, x.want)
			}
		})
	}
}

// A learned route that covers the pool leads to other gateways, and is no collision. A narrower route counts as usual.
func TestPlanPoolWithLearnedRoutes(t *testing.T) {
	t.Parallel()
	pool := cluster.Pool{Prefixes: []netip.Prefix{netip.MustParsePrefix("10.1.0.0/16")}}
	for route, want := range map[string]string{
		"10.1.0.0/16": "[10.1.0.0/16] [] 0",
		"10.0.0.0/8":  "[10.1.0.0/16] [] 0",
		"10.1.7.0/24": "[10.1.0.0/16] [10.1.7.0/24] 0",
		"10.1.0.0/24": "[] [] 1",
	} {
		plan := planPool(pool, nil, []kernel.Use{{Prefix: netip.MustParsePrefix(route), Text: route, Learned: true}})
		if got := fmt.Sprint(plan.routed, plan.outside, len(plan.collisions)); got != want {
			t.Errorf("planPool beside %s: routed, outside, collisions = %s, want %s", route, got, want)
		}
	}
}

func TestPlanImportedPool(t *testing.T) {
	t.Parallel()
	pool, _ := defaultPool().Fit([]netip.Prefix{netip.MustParsePrefix("10.1.0.254/24")}, []netip.Addr{netip.MustParseAddr("10.2.0.7")})
	for use, want := range map[string]string{
		"10.0.0.0/8":    "[10.1.0.254/24] [10.1.0.0/24 10.2.0.7/32] 0", // as in many clouds
		"10.1.0.1/32":   "[10.1.0.254/24] [10.1.0.0/24 10.2.0.7/32] 0",
		"10.1.0.0/24":   "[] [10.2.0.7/32] 1", // the server still runs
		"10.2.0.7/32":   "[10.1.0.254/24] [10.1.0.0/24] 1",
		"10.1.0.254/32": "[] [10.2.0.7/32] 1",
	} {
		plan := planPool(pool, nil, []kernel.Use{{Prefix: netip.MustParsePrefix(use)}})
		if got := fmt.Sprint(plan.own, plan.masquerade, len(plan.collisions)); got != want {
			t.Errorf("planPool beside %s: own, masquerade, collisions = %s, want %s", use, got, want)
		}
	}
}
