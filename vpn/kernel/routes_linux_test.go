package kernel

import (
	"net/netip"
	"testing"
)

func TestHostRoutes(t *testing.T) {
	n := newRouterNet(t, "g1")
	n.ip([]string{"-n", n.gw}, "route replace default via 192.0.2.2", "route replace default via 2001:db8::2",
		"route add 172.20.0.0/16 via 10.99.0.5", "route add 172.20.127.0/24 via 192.0.2.2",
		"route add 172.21.0.0/24 via 10.99.0.5", "route add 172.21.1.0/24 via 10.99.0.5",
		"route add 172.22.0.0/16 nexthop via 10.99.0.5 nexthop via 10.99.0.6", "route add blackhole 172.23.0.0/16")
	wantRoute := func(prefix string, want Route) {
		t.Helper()
		var got Route
		n.within(n.gw, func() error { got = HostRoutes{}.RouteTo(netip.MustParsePrefix(prefix)); return nil })
		if got != want {
			t.Errorf("RouteTo(%s) = %+v, want %+v", prefix, got, want)
		}
	}
	wantFault := func(want string) {
		t.Helper()
		var got string
		n.within(n.gw, func() error { got = HostRoutes{}.LinkFault("g1"); return nil })
		if got != want {
			t.Errorf("LinkFault(g1) = %q, want %q", got, want)
		}
	}
	lan := Route{Interface: "g1"}
	uplink := Route{Interface: "g0", Default: true}
	for _, prefix := range []string{"10.99.0.0/24", "10.99.0.5/32", "fd99::/64", "172.20.0.0/16", "172.21.0.0/23", "172.22.0.0/16"} {
		wantRoute(prefix, lan)
	}
	for _, prefix := range []string{"0.0.0.0/0", "::/0", "198.51.100.0/24"} {
		wantRoute(prefix, uplink)
	}
	wantRoute("172.23.0.0/16", Route{})
	wantFault("")

	n.ip([]string{"-n", n.far}, "link set f0 down")
	wantRoute("10.99.0.0/24", lan)
	wantFault("g1 has no carrier")

	n.ip([]string{"-n", n.gw}, "link set g1 down")
	wantRoute("10.99.0.0/24", uplink)
	wantFault("g1 is down")
}
