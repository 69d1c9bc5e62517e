package discovery

import (
	"net"
	"net/netip"
	"strings"
	"testing"
)

func TestChooseInterfaces(t *testing.T) {
	for _, test := range []struct {
		links, bound string // links: a name and its addresses; several are separated by commas
		public       bool
		want         string
	}{
		{links: "eth0 192.168.1.2 2a00::2 fe80::2", want: "eth0"},
		{links: "eth0 fe80::2, eth1 169.254.1.1, eth2", want: "eth0 eth1"},
		{links: "eth0 fd00::2 2a00::2", want: "eth0"},
		{links: "eth0 11.0.0.2 fe80::2, eth1 10.0.0.2", want: "eth1"},
		{links: "eth0 11.0.0.2 10.0.0.2 fd00::2", want: "lo"},
		{links: "eth0 2a00::2 169.254.1.1", want: "lo"},
		{links: "eth0 100.70.0.2", want: "lo"},
		{links: "eth0 11.0.0.2, eth1 10.0.0.2", public: true, want: "eth0 eth1"},
		{links: "eth0 10.0.0.2, gatemesh0 10.8.0.1", public: true, want: "eth0"},
		{links: "eth0 10.0.0.2, eth1 10.1.0.2", bound: "10.1.0.2", want: "eth1"},
		{links: "eth0 11.0.0.2, eth1 10.1.0.2", bound: "11.0.0.2", want: "lo"},
		{links: "eth0 11.0.0.2, eth1 10.1.0.2", bound: "11.0.0.2", public: true, want: "eth0"},
		{links: "eth0 10.0.0.2", bound: "127.0.0.1", public: true, want: "lo"},
	} {
		links := []link{{Interface: net.Interface{Name: "lo", Flags: net.FlagLoopback}}}
		for text := range strings.SplitSeq(test.links, ",") {
			words := strings.Fields(text)
			l := link{Interface: net.Interface{Name: words[0], Flags: net.FlagMulticast}}
			for _, a := range words[1:] {
				l.addrs = append(l.addrs, netip.MustParseAddr(a))
			}
			links = append(links, l)
		}
		bound, _ := netip.ParseAddr(test.bound)
		var got []string
		for _, i := range chooseInterfaces(links, bound, test.public) {
			got = append(got, i.Name)
		}
		if strings.Join(got, " ") != test.want {
			t.Errorf("%+v: got %q", test, got)
		}
	}
}

func TestNeedsJoin(t *testing.T) {
	const onNoInterface = "203.0.113.254"
	for lan, want := range map[LAN]bool{Empty{}: true, MDNS{Host: onNoInterface}: true, MDNS{Host: "127.0.0.1"}: false} {
		if got := NeedsJoin(lan); got != want {
			t.Errorf("%#v: %t", lan, got)
		}
	}
}

func TestLinkOf(t *testing.T) {
	s := scope{links: []link{{
		Interface: net.Interface{Index: 2, Name: "eth0"},
		subnets:   []netip.Prefix{netip.MustParsePrefix("10.0.0.2/24"), netip.MustParsePrefix("fe80::2/64")},
	}}}
	for _, test := range []struct {
		index int
		from  string
		want  bool
	}{
		{2, "169.254.0.1", true},
		{3, "10.0.0.9", false},
		{0, "10.0.0.9", true},
		{0, "11.0.0.9", false},
		{0, "fe80::9%eth0", true},
		{0, "fe80::9%eth1", false},
	} {
		if _, got := s.linkOf(test.index, netip.MustParseAddr(test.from)); got != test.want {
			t.Errorf("%+v: got %v", test, got)
		}
	}
}

func TestAddrOn(t *testing.T) {
	var l link
	for _, text := range []string{"fe80::2", "fd00::2", "169.254.0.2", "10.0.0.2"} { // each is better than those before
		l.addrs = append(l.addrs, netip.MustParseAddr(text))
		if got := (scope{}).addrOn(l); got.String() != text {
			t.Errorf("of %v: %v", l.addrs, got)
		}
	}
	if got := (scope{bound: l.addrs[1]}).addrOn(l); got != l.addrs[1] {
		t.Errorf("the mesh listens at %v, but %v is announced", l.addrs[1], got)
	}
}
