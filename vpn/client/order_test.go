package client

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"gatemesh/vpn/client/control"
)

func listOf(endpoints string) (gateways []control.Gateway) {
	for _, e := range strings.Fields(endpoints) {
		gateways = append(gateways, control.Gateway{Name: "name of " + e, Endpoint: e})
	}
	return gateways
}

func TestOrder(t *testing.T) {
	for _, c := range []struct{ name, own, central, last, list, file, former, want string }{
		{name: "first start", last: "a", list: "a b c", file: "a", want: "a b c"},
		{name: "last used first, then the next", last: "b", list: "a b c", file: "a", want: "b c a"},
		{name: "last of the list", last: "c", list: "a b c", file: "a", want: "c a b"},
		{name: "last used is gone", last: "x", list: "a b", file: "a", former: "x", want: "a b x"},
		{name: "preferred centrally", central: "lb", last: "b", list: "a b", file: "a", want: "lb b a"},
		{name: "the device's preference wins", own: "mine", central: "lb", last: "b", list: "a b", file: "a", want: "mine b a"},
		{name: "preferred is a gateway", own: "c", last: "b", list: "a b c", file: "a", want: "c b a"},
		{name: "the file's endpoint is no gateway", last: "b", list: "a b", file: "vip", former: "y x", want: "b a vip y x"},
		{name: "empty list", file: "a", want: "a"},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := State{
				Preferred:    c.own,
				Last:         c.last,
				FileEndpoint: c.file,
				Former:       strings.Fields(c.former),
				Config:       control.Config{Preferred: c.central, Gateways: listOf(c.list)},
			}
			if got := strings.Join(s.order(), " "); got != c.want {
				t.Errorf("order() = %q, want %q", got, c.want)
			}
		})
	}
}

func TestPlanBeginsEverywhereUnderBothKeys(t *testing.T) {
	s := State{Last: "a", FileEndpoint: "a", WorkingKey: key{1}, Config: control.Config{ClusterKey: key{2}, Gateways: listOf("a b c")}}
	var got []string
	for round := range 8 {
		k, order := s.plan(round)
		got = append(got, fmt.Sprintf("key %d at %s", k[0], order[0]))
	}
	want := []string{"key 1 at a", "key 2 at a", "key 1 at b", "key 2 at b", "key 1 at a", "key 2 at a", "key 1 at c", "key 2 at c"}
	if !slices.Equal(got, want) {
		t.Errorf("the rounds begin with %q, want %q", got, want)
	}
}

func TestFormerGatewaysAreBounded(t *testing.T) {
	s := State{FileEndpoint: "g0", Resolved: map[string][]netip.AddrPort{"g1": nil, "g19": nil}}
	for i := range 20 {
		s.Config.Gateways = listOf(fmt.Sprint("g", i))
		s.Former = append(s.Former, "g19")
		s.follow(control.Config{Gateways: listOf("g19")})
	}
	if got, want := strings.Join(s.order(), " "), "g19 g0 g18 g17 g16 g15 g14 g13 g12 g11"; got != want {
		t.Errorf("order() = %q, want %q", got, want)
	}
	if _, kept := s.Resolved["g19"]; !kept || len(s.Resolved) != 1 {
		t.Errorf("Resolved = %v, want only g19", s.Resolved)
	}
}

// use finds the gateway by its literal address first, then by its resolved addresses, and last by its name.
func TestUse(t *testing.T) {
	first, second := netip.MustParseAddrPort("192.0.2.1:1"), netip.MustParseAddrPort("192.0.2.2:1")
	s := State{
		Config:   control.Config{Gateways: listOf("all:1 192.0.2.1:1 b:1")},
		Resolved: map[string][]netip.AddrPort{"all:1": {first}, "b:1": {second}},
	}
	for addr, want := range map[netip.AddrPort]string{first: "192.0.2.1:1", second: "b:1", netip.MustParseAddrPort("192.0.2.9:1"): "all:1"} {
		s.use(addr, "name of all:1")
		if s.Last != want {
			t.Errorf("after use(%v), Last = %s, want %s", addr, s.Last, want)
		}
	}
}

func TestFileKeepsWhatTheClusterDoesNotSet(t *testing.T) {
	text, _ := key{1}.MarshalText()
	f, err := ParseFile(fmt.Appendf(nil, "[Interface]\nPrivateKey=%s\nAddress=10.0.0.2/32\nDNS=10.0.0.1,lan\nMTU=1300\n"+
		"[Peer]\nPublicKey=%[1]s\nEndpoint=a:1\nAllowedIPs=10.0.0.0/8\n", text))
	if err != nil {
		t.Fatal(err)
	}
	s := f.state
	for _, keep := range []bool{true, false, true} {
		s.follow(control.Config{
			Routes: []netip.Prefix{netip.MustParsePrefix("0.0.0.0/0")}, Keep: control.Keep{Routes: keep, DNS: keep, MTU: keep},
		})
		want := map[bool]string{true: "[10.0.0.0/8] [10.0.0.1] [lan] 1300", false: "[0.0.0.0/0] [] [] 0"}[keep]
		c := s.Config
		if got := fmt.Sprint(c.Routes, c.DNS, c.Domains, c.MTU); got != want {
			t.Errorf("with Keep %t, routes, DNS, domains and MTU are %s, want %s", keep, got, want)
		}
	}
}

func TestGatewayAt(t *testing.T) {
	addrs := func(hosts string) (all []netip.AddrPort) {
		for _, host := range strings.Fields(hosts) {
			all = append(all, netip.AddrPortFrom(netip.MustParseAddr(host), 1))
		}
		return all
	}
	s := State{Resolved: map[string][]netip.AddrPort{"b.example:1": addrs("192.0.2.2"), "vpn.example:1": addrs("192.0.2.1")}}
	s.Config.Gateways = []control.Gateway{
		{Name: "a", Endpoint: "192.0.2.1:1"},
		{Name: "b", Endpoint: "b.example:1"},
		{Name: "c", Endpoint: "192.0.2.40:1"},
		{Name: "d", Endpoint: "192.0.2.40:1"},
		{Name: "192.0.2.100:1", Endpoint: "192.0.2.100:1"},
		{Name: "vpn.example:1", Endpoint: "vpn.example:1"},
	}
	for hosts, want := range map[string]string{
		"192.0.2.1":             "a",
		"192.0.2.2":             "b",
		"192.0.2.1 2001:db8::1": "a",
		"192.0.2.1 192.0.2.2":   "",
		"192.0.2.1 192.0.2.9":   "", // the other gateway is down
		"192.0.2.40":            "", // a load balancer
		"192.0.2.100":           "", // a virtual address
		"":                      "",
	} {
		if got := s.gatewayAt(addrs(hosts)); got != want {
			t.Errorf("%q leads to the gateway %q, want %q", hosts, got, want)
		}
	}
}
