package session

import (
	"net/netip"
	"testing"

	"gatemesh/cluster"
)

func TestFindBalancers(t *testing.T) {
	const shared = "192.0.2.100:51820"
	a, b := cluster.Node{1}, cluster.Node{2}
	own, other := []netip.Addr{netip.MustParseAddr("192.0.2.100")}, []netip.Addr{netip.MustParseAddr("10.0.0.1")}
	unchecked, checked := Balancer{Address: shared}, Balancer{shared, true}
	for _, c := range []struct {
		name, public, setting string // public is that of b
		virtual               []netip.Addr
		want                  Balancer
	}{
		{name: "not told", public: shared},
		{name: "no health check", public: shared, setting: cluster.BalancerUnchecked, want: unchecked},
		{name: "health check", public: shared, setting: cluster.BalancerHealthChecked, want: checked},
		{name: "round-robin DNS", public: shared, setting: cluster.BalancerAbsent},
		{name: "another port", public: "192.0.2.100:51821", setting: cluster.BalancerHealthChecked},
		{name: "virtual address", public: shared, virtual: own, setting: cluster.BalancerHealthChecked},
		{name: "virtual address on the LAN", public: shared, virtual: other, setting: cluster.BalancerHealthChecked, want: checked},
	} {
		members := []cluster.Gateway{{Node: a, Public: shared, Virtual: c.virtual}, {Node: b, Public: c.public, Virtual: c.virtual}}
		found := findBalancers(members, c.setting)
		if found[a] != c.want || found[b] != c.want {
			t.Errorf("%s: %v, want %v", c.name, found, c.want)
		}
	}
}
