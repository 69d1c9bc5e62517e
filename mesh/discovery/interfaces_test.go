package discovery

import (
	"maps"
	"net"
	"net/netip"
	"slices"
	"testing"
)

func TestChooseInterfaces(t *testing.T) {
	type addrs map[string][]string // by interface
	for _, test := range []struct {
		name   string
		links  addrs
		bound  string // where the mesh listens; "": everywhere
		public bool
		want   []string
	}{
		{name: "private IPv4 with global IPv6", links: addrs{"eth0": {"192.168.1.2", "2a00::2", "fe80::2"}}, want: []string{"eth0"}},
		{
			name:  "link-local addresses, or none",
			links: addrs{"eth0": {"fe80::2"}, "eth1": {"169.254.1.1"}, "eth2": nil},
			want:  []string{"eth0", "eth1"},
		},
		{name: "unique local and global IPv6", links: addrs{"eth0": {"fd00::2", "2a00::2"}}, want: []string{"eth0"}},
		{name: "a public and a private link", links: addrs{"eth0": {"11.0.0.2", "fe80::2"}, "eth1": {"10.0.0.2"}}, want: []string{"eth1"}},
		{name: "public and private on one link", links: addrs{"eth0": {"11.0.0.2", "10.0.0.2", "fd00::2"}}, want: []string{"lo"}},
		{name: "global IPv6 with link-local IPv4", links: addrs{"eth0": {"2a00::2", "169.254.1.1"}}, want: []string{"lo"}},
		{name: "a provider's shared range", links: addrs{"eth0": {"100.70.0.2"}}, want: []string{"lo"}},
		{
			name:   "public links are allowed",
			links:  addrs{"eth0": {"11.0.0.2"}, "eth1": {"10.0.0.2"}},
			public: true,
			want:   []string{"eth0", "eth1"},
		},
		{
			name:   "never the devices' interface",
			links:  addrs{"eth0": {"10.0.0.2"}, "gatemesh0": {"10.8.0.1"}},
			public: true,
			want:   []string{"eth0"},
		},
		{
			name:  "bound to one private link",
			links: addrs{"eth0": {"10.0.0.2"}, "eth1": {"10.1.0.2"}},
			bound: "10.1.0.2",
			want:  []string{"eth1"},
		},
		{
			name:  "bound to a public link",
			links: addrs{"eth0": {"11.0.0.2"}, "eth1": {"10.1.0.2"}},
			bound: "11.0.0.2",
			want:  []string{"lo"},
		},
		{
			name:   "bound to a public link that is allowed",
			links:  addrs{"eth0": {"11.0.0.2"}, "eth1": {"10.1.0.2"}},
			bound:  "11.0.0.2",
			public: true,
			want:   []string{"eth0"},
		},
		{name: "bound to loopback", links: addrs{"eth0": {"10.0.0.2"}}, bound: "127.0.0.1", public: true, want: []string{"lo"}},
	} {
		t.Run(test.name, func(t *testing.T) {
			links := []link{{Interface: net.Interface{Name: "lo", Flags: net.FlagLoopback}}}
			for _, name := range slices.Sorted(maps.Keys(test.links)) {
				l := link{Interface: net.Interface{Name: name, Flags: net.FlagMulticast}}
				for _, a := range test.links[name] {
					l.addrs = append(l.addrs, netip.MustParseAddr(a))
				}
				links = append(links, l)
			}
			bound, _ := netip.ParseAddr(test.bound)
			var got []string
			for _, i := range chooseInterfaces(links, bound, test.public) {
				got = append(got, i.Name)
			}
			if !slices.Equal(got, test.want) {
				t.Errorf("chooseInterfaces() = %q, want %q", got, test.want)
			}
		})
	}
}

func TestNeedsJoin(t *testing.T) {
	const onNoInterface = "203.0.113.254"
	for lan, want := range map[LAN]bool{Empty{}: true, MDNS{Host: onNoInterface}: true, MDNS{Host: "127.0.0.1"}: false} {
		if got := NeedsJoin(lan); got != want {
			t.Errorf("NeedsJoin(%#v) = %t, want %t", lan, got, want)
		}
	}
}

func TestLinkOf(t *testing.T) {
	s := scope{links: []link{{
		Interface: net.Interface{Index: 2, Name: "eth0"},
		subnets:   []netip.Prefix{netip.MustParsePrefix("10.0.0.2/24"), netip.MustParsePrefix("fe80::2/64")},
	}}}
	for _, test := range []struct {
		name  string
		index int // 0: the system does not report the interface
		from  string
		want  bool
	}{
		{"our interface, any source", 2, "169.254.0.1", true},
		{"another interface, our subnet", 3, "10.0.0.9", false},
		{"no interface, our subnet", 0, "10.0.0.9", true},
		{"no interface, another subnet", 0, "11.0.0.9", false},
		{"no interface, our zone", 0, "fe80::9%eth0", true},
		{"no interface, another zone", 0, "fe80::9%eth1", false},
	} {
		t.Run(test.name, func(t *testing.T) {
			if _, got := s.linkOf(test.index, netip.MustParseAddr(test.from)); got != test.want {
				t.Errorf("linkOf(%d, %s) finds a link: %t, want %t", test.index, test.from, got, test.want)
			}
		})
	}
}

func TestAddrOn(t *testing.T) {
	var l link
	for _, text := range []string{"fe80::2", "fd00::2", "169.254.0.2", "10.0.0.2"} { // each is better than those before
		l.addrs = append(l.addrs, netip.MustParseAddr(text))
		if got := (scope{}).addrOn(l); got.String() != text {
			t.Errorf("addrOn(%v) = %v, want %s", l.addrs, got, text)
		}
	}
	if got := (scope{bound: l.addrs[1]}).addrOn(l); got != l.addrs[1] {
		t.Errorf("the mesh listens at %v, but %v is announced", l.addrs[1], got)
	}
}
