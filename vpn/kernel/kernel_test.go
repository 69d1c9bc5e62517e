package kernel

import (
	"net/netip"
	"testing"
)

func TestTUNConfig(t *testing.T) {
	prefixes := func(text ...string) (p []netip.Prefix) {
		for _, s := range text {
			p = append(p, netip.MustParsePrefix(s))
		}
		return p
	}
	for _, c := range []Config{
		{Name: "gatemesh%d%d"},
		{Name: "../x"},
		{Name: ".."},
		{Name: "a b"},
		{Name: `a"b`},
		{Name: "sixteen-letters-"},
		{MTU: 575},
		{MTU: 65536},
		{MTU: 1279, Addresses: prefixes("fd00::1/64")},
		{MTU: 1279, Masquerade: prefixes("fd00::/64")},
		{Addresses: []netip.Prefix{{}}},
		{Addresses: prefixes("::ffff:100.64.0.1/106")},
	} {
		if _, err := c.withDefaults(); err == nil {
			t.Errorf("%+v: no error", c)
		}
	}
	c, err := Config{Addresses: prefixes("100.64.0.1/10", "fd00::1/64"), Masquerade: prefixes("fd00::/64")}.withDefaults()
	if err != nil {
		t.Fatal(err)
	}
	if c.Name != DefaultName || c.MTU != 1420 || c.Log == nil {
		t.Errorf("defaults: %+v", c)
	}
	if c = c.withoutIPv6(); c.family(netip.Addr.Is6) || !c.family(netip.Addr.Is4) {
		t.Errorf("without IPv6: %+v", c)
	}
	for _, name := range []string{"wg0", "wg.0", "gatemesh-1", "0vpn", "_%d"} {
		if _, err := (Config{Name: name}).withDefaults(); err != nil {
			t.Errorf("name %q: %v", name, err)
		}
	}
}
