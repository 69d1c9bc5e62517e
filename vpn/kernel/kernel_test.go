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
	for name, c := range map[string]Config{
		"two numbers in the name":           {Name: "gatemesh%d%d"},
		"a path as name":                    {Name: "../x"},
		"dots as name":                      {Name: ".."},
		"a space in the name":               {Name: "a b"},
		"a quote in the name":               {Name: `a"b`},
		"name too long":                     {Name: "sixteen-letters-"},
		"MTU too small":                     {MTU: 575},
		"MTU too large":                     {MTU: 65536},
		"MTU too small for an IPv6 address": {MTU: 1279, Addresses: prefixes("fd00::1/64")},
		"MTU too small for an IPv6 source":  {MTU: 1279, Masquerade: prefixes("fd00::/64")},
		"zero prefix":                       {Addresses: []netip.Prefix{{}}},
		"IPv4-mapped prefix":                {Addresses: prefixes("::ffff:100.64.0.1/106")},
	} {
		t.Run(name, func(t *testing.T) {
			if _, err := c.withDefaults(); err == nil {
				t.Errorf("withDefaults accepts %+v, want an error", c)
			}
		})
	}

	c, err := Config{Addresses: prefixes("100.64.0.1/10", "fd00::1/64"), Masquerade: prefixes("fd00::/64")}.withDefaults()
	if err != nil {
		t.Fatal(err)
	}
	if c.Name != DefaultName {
		t.Errorf("the default Name is %q, want %q", c.Name, DefaultName)
	}
	if c.MTU != 1420 {
		t.Errorf("the default MTU is %d, want 1420", c.MTU)
	}
	if c.Log == nil {
		t.Error("the default Log is nil, want a logger")
	}

	c = c.withoutIPv6()
	if c.family(netip.Addr.Is6) || !c.family(netip.Addr.Is4) {
		t.Errorf("withoutIPv6 leaves the addresses %v and the sources %v, want only IPv4", c.Addresses, c.Masquerade)
	}

	for _, name := range []string{"wg0", "wg.0", "gatemesh-1", "0vpn", "_%d"} {
		if _, err := (Config{Name: name}).withDefaults(); err != nil {
			t.Errorf("withDefaults with the name %q = %v, want nil", name, err)
		}
	}
}
