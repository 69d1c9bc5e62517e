package kernel

import (
	"net/netip"
	"testing"
)

// The path to a neighbour uses the interface that policy routing chooses. Once the neighbour has answered, it is probed
// as a host, by that route, and a change of the interface would look like a fault.
func TestNeighbourFollowsPolicyRoute(t *testing.T) {
	n := newRouterNet(t, "g1")
	n.ip([]string{"-n", n.gw}, "route add 192.0.2.0/24 via 10.99.0.5 table 52", "rule add pref 100 lookup 52")
	lan := subnet{"g0", netip.MustParsePrefix("192.0.2.1/24")}
	l := pathList{subnets: []subnet{lan}, sources: map[bool]netip.Addr{true: netip.MustParseAddr("100.64.0.0")}}
	n.within(n.gw, func() error {
		l.addSubnet(lan, []netip.Addr{netip.MustParseAddr("192.0.2.2")})
		return nil
	})
	if len(l.all) != 2 {
		t.Fatalf("addSubnet has added the paths %+v, want 2", l.all)
	}
	if got := l.all[0]; got.Kind != ToNeighbour || got.Interface != "g1" {
		t.Errorf("the first path is %+v, want the neighbour on g1", got)
	}
	if got, want := l.all[1].Subnet, lan.address.Masked(); got != want {
		t.Errorf("the second path has the subnet %v, want %v", got, want)
	}
}

// Neighbours that are already probed as hosts count toward the limit.
func TestPathsToNeighboursStayBounded(t *testing.T) {
	lan := subnet{"g0", netip.MustParsePrefix("203.0.113.1/24")}
	l := pathList{subnets: []subnet{lan}, sources: map[bool]netip.Addr{true: netip.MustParseAddr("100.64.0.0")}}
	var neighbours []netip.Addr
	for i := range 2 * maxNeighbours {
		neighbours = append(neighbours, netip.AddrFrom4([4]byte{203, 0, 113, byte(10 + i)}))
		if i >= maxNeighbours {
			l.all = append(l.all, Path{Kind: ToHost, To: neighbours[i]})
		}
	}
	l.addSubnet(lan, neighbours)
	for _, p := range l.all {
		if p.Kind == ToNeighbour {
			t.Errorf("addSubnet has added the neighbour %v, want none beyond the %d hosts", p.To, maxNeighbours)
		}
	}
}
