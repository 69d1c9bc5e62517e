package probe

import (
	"net/netip"
	"testing"
	"time"

	"gatemesh/node/internal/peers"
	"gatemesh/vpn/kernel"
)

// dualStackHost has a route for each IP version.
type dualStackHost struct {
	HostRoutes
	ipv4, ipv6 kernel.Route
	unplugged  string
}

func (h dualStackHost) RouteTo(p netip.Prefix) kernel.Route {
	if p.Addr().Is4() {
		return h.ipv4
	}
	return h.ipv6
}

func (h dualStackHost) LinkFault(name string) string {
	if name == h.unplugged {
		return name + " has no carrier"
	}
	return ""
}

func TestLinkOfANetwork(t *testing.T) {
	prefixes := []netip.Prefix{netip.MustParsePrefix("10.99.0.0/24"), netip.MustParsePrefix("fd99::/64")}
	lan := kernel.Route{Interface: "lan"}
	wan := kernel.Route{Interface: "wan", Default: true}
	type host = dualStackHost
	for name, tt := range map[string]struct {
		before, after host
		fault         string
	}{
		"no carrier":                 {host{ipv4: lan}, host{ipv4: lan, unplugged: "lan"}, "lan has no carrier"},
		"no carrier for IPv6":        {host{ipv4: wan, ipv6: lan}, host{ipv4: wan, ipv6: lan, unplugged: "lan"}, "lan has no carrier"},
		"no carrier, and no route":   {host{ipv4: lan}, host{ipv4: wan, unplugged: "lan"}, "lan has no carrier"},
		"the route is gone":          {host{ipv4: lan}, host{ipv4: wan}, "the host has lost its route to 10.99.0.0/24 through lan"},
		"all routes are gone":        {host{ipv4: wan, ipv6: wan}, host{}, "the host has lost its default route"},
		"only IPv6 is gone":          {host{ipv4: wan, ipv6: wan}, host{ipv4: wan}, ""},
		"another link is unplugged":  {host{ipv4: lan}, host{ipv4: lan, unplugged: "wan"}, ""},
		"the route has another link": {host{ipv4: lan}, host{ipv4: kernel.Route{Interface: "lan2"}, unplugged: "lan"}, ""},
		"another uplink":             {host{ipv4: wan}, host{ipv4: kernel.Route{Interface: "lte", Default: true}, unplugged: "wan"}, ""},
		"no route was ever known":    {host{}, host{}, ""},
	} {
		var l link
		check := func(h host, times int) {
			for range times {
				l = l.afterCheck(h, prefixes, time.Now())
			}
		}
		check(tt.before, 1)
		check(tt.after, linkRules.missesToFail)
		got := ""
		if l.History.State != peers.ProbeAnswered {
			got = l.Err.Error()
		}
		if got != tt.fault {
			t.Errorf("%s: the fault is %q, want %q", name, got, tt.fault)
		}
		check(tt.before, linkRules.answersToTrust)
		if l.History.State != peers.ProbeAnswered {
			t.Errorf("%s: after the repair the state is %v, want %v", name, l.History.State, peers.ProbeAnswered)
		}
	}
}
