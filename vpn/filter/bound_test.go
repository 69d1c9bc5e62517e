package filter

import (
	"net/netip"
	"testing"
)

func TestWithin(t *testing.T) {
	open := officePolicy()
	open.BetweenDevices, open.WithNetworks = true, true
	wide, narrow, locked := Compile(open), Compile(officePolicy()), Compile(loginPolicy(true))
	for _, f := range families {
		only := func(a netip.Addr) []netip.Prefix { return []netip.Prefix{netip.PrefixFrom(a, a.BitLen())} }
		for _, c := range []struct {
			name   string
			filter *Filter
			to     netip.Addr
			want   Decision
		}{
			{"both allow it", narrow.Within(wide, nil), f.server, Decision{Allowed: true, Reason: ByRule}},
			{"the bound denies it", wide.Within(narrow, nil), f.router, Decision{Reason: ByBound}},
			{"only the bound allows it", narrow.Within(wide, nil), f.router, Decision{Reason: ByNetworks}},
			{"the bound needs a login", wide.Within(locked, nil), f.router, Decision{Locked: true, Reason: ByNetworks}},
			{"the source is closed", wide.Within(nil, only(f.anna)), f.bob, Decision{Reason: ByBound}},
			{"the destination is closed", wide.Within(nil, only(f.bob)), f.bob, Decision{Reason: ByBound}},
			{"another address is closed", wide.Within(nil, only(f.bob)), f.router, Decision{Allowed: true, Reason: ByNetworks}},
		} {
			if got := c.filter.Explain(f.anna, c.to, TCP, 443); got != c.want {
				t.Errorf("%s: Explain(%s, %s) = %+v, want %+v", c.name, f.anna, c.to, got, c.want)
			}
			if got := c.filter.MayConnect(f.anna, c.to); got != c.want.Allowed {
				t.Errorf("%s: MayConnect(%s, %s) = %t", c.name, f.anna, c.to, got)
			}

			// The connection has been opened under the wide filter.
			var flows Flows
			wide.passes(parsed(t, tcp(f.anna, c.to, 40000, 443, tcpSYN)), FromDevice, &flows, start)
			sends := c.filter.passes(parsed(t, tcp(f.anna, c.to, 40000, 443, tcpACK)), FromDevice, &flows, start)
			receives := c.filter.passes(parsed(t, tcp(c.to, f.anna, 443, 40000, tcpACK)), ToDevice, &flows, start)
			if sends != c.want.Allowed || receives != c.want.Allowed {
				t.Errorf("%s: an open connection sends: %t, and receives: %t; want %t", c.name, sends, receives, c.want.Allowed)
			}
		}
	}
}
