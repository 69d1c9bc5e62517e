package kernel

import (
	"net/netip"
	"runtime"
	"testing"

	"github.com/vishvananda/netns"
)

// A neighbour that has answered is asked for again as a host. Another interface would then look like a fault.
func TestNeighbourFollowsPolicyRoute(t *testing.T) {
	n := newRouterNet(t, "g1")
	n.ip([]string{"-n", n.gw}, "route add 192.0.2.0/24 via 10.99.0.5 table 52", "rule add pref 100 lookup 52")
	lan := subnet{"g0", netip.MustParsePrefix("192.0.2.1/24")}
	l := pathList{subnets: []subnet{lan}, sources: map[bool]netip.Addr{true: netip.MustParseAddr("100.64.0.0")}}
	result := make(chan error)
	go func() {
		runtime.LockOSThread() // never unlocked: the thread ends with the goroutine
		ns, err := netns.GetFromName(n.gw)
		if err == nil {
			defer ns.Close()
			err = netns.Set(ns)
		}
		if err == nil {
			l.addSubnet(lan, []netip.Addr{netip.MustParseAddr("192.0.2.2")})
		}
		result <- err
	}()
	if err := <-result; err != nil {
		t.Fatal(err)
	}
	if len(l.all) != 2 || l.all[0].Kind != ToNeighbour || l.all[0].Interface != "g1" || l.all[1].Subnet != lan.address.Masked() {
		t.Errorf("%+v; want the neighbour on g1, and the subnet", l.all)
	}
}

// Neighbours that are asked for again as hosts count toward the limit.
func TestPathsToNeighboursStayBounded(t *testing.T) {
	lan := subnet{"g0", netip.MustParsePrefix("203.0.113.1/24")}
	l := pathList{subnets: []subnet{lan}, sources: map[bool]netip.Addr{true: netip.MustParseAddr("100.64.0.0")}}
	var neighbours []netip.Addr
	for i := range 2 * maxNeighbours {
		if neighbours = append(neighbours, netip.AddrFrom4([4]byte{203, 0, 113, byte(10 + i)})); i >= maxNeighbours {
			l.all = append(l.all, Path{Kind: ToHost, To: neighbours[i]})
		}
	}
	l.addSubnet(lan, neighbours)
	for _, p := range l.all {
		if p.Kind == ToNeighbour {
			t.Errorf("%v is probed too", p.To)
		}
	}
}
