package rules

import (
	"net/netip"
	"testing"

	"gatemesh/cluster/model"
)

func TestMayDial(t *testing.T) {
	prefixes := func(texts ...string) (all []netip.Prefix) {
		for _, text := range texts {
			all = append(all, netip.MustParsePrefix(text))
		}
		return all
	}
	c := State{
		Networks:  map[string][]netip.Prefix{"partner": prefixes("198.51.100.0/24"), "crm": prefixes("198.18.0.0/22")},
		Branches:  map[model.Key][]netip.Prefix{{1}: prefixes("10.77.0.0/24")},
		Synthetic: prefixes("198.18.0.0/16"),
		Layout: Layout{
			Pool:     prefixes("100.64.0.0/16", "fd00:64::/64"),
			Gateways: []netip.Addr{netip.MustParseAddr("192.0.2.1")},
			Further:  []netip.Addr{netip.MustParseAddr("172.17.0.1")},
			Links:    prefixes("192.0.2.0/24"),
		},
	}.Compile()
	everything := model.Network{ResolvesTo: prefixes("0.0.0.0/0", "::/0")}
	for _, kind := range []struct {
		name      string
		addresses []string
		byDefault bool
		ifListed  bool
	}{
		{"internet", []string{"203.0.113.7", "2001:db8::7"}, true, true},
		{"private", []string{"10.1.0.5", "192.168.1.1", "100.65.0.1", "fd12::1"}, false, true},
		{"another network", []string{"198.51.100.7"}, false, true},
		{"a gateway's neighbour", []string{"192.0.2.7"}, false, true},
		{"the own host", []string{"127.0.0.1", "::1", "0.0.0.0", "0.1.2.3", "::"}, false, false},
		{"link-local and metadata", []string{"169.254.169.254", "fe80::1", "168.63.129.16", "fd00:ec2::254"}, false, false},
		{"multicast and broadcast", []string{"224.0.0.251", "ff02::1", "255.255.255.255", "192.0.2.255"}, false, false},
		{"NAT64", []string{"64:ff9b::a00:1", "64:ff9b:1::1"}, false, false},
		{"devices and branches", []string{"100.64.0.9", "fd00:64::9", "10.77.0.5"}, false, false},
		{"synthetic", []string{"198.18.0.1", "198.18.200.1"}, false, false},
		{"gateways", []string{"192.0.2.1", "172.17.0.1"}, false, false},
	} {
		for _, text := range kind.addresses {
			plain := netip.MustParseAddr(text)
			for _, a := range []netip.Addr{plain, netip.AddrFrom16(plain.As16())} {
				if got := c.MayDial(model.Network{}, a); got != kind.byDefault {
					t.Errorf("%s: MayDial(%s) = %t, want %t", kind.name, a, got, kind.byDefault)
				}
				if got := c.MayDial(everything, a); got != kind.ifListed {
					t.Errorf("%s: MayDial(%s) within ResolvesTo = %t, want %t", kind.name, a, got, kind.ifListed)
				}
			}
		}
	}
	if a := netip.MustParseAddr("203.0.113.7"); c.MayDial(model.Network{ResolvesTo: prefixes("10.1.0.0/16")}, a) {
		t.Errorf("MayDial(%s) outside ResolvesTo = true, want false", a)
	}
}
