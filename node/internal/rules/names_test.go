package rules

import (
	"net/netip"
	"testing"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
)

func TestMayResolve(t *testing.T) {
	closed := model.Defaults{Devices: model.Deny, Networks: model.Deny}
	resolvers := []netip.AddrPort{netip.MustParseAddrPort("100.64.0.1:53"), netip.MustParseAddrPort("9.9.9.9:53")}
	addresses := []netip.Addr{netip.MustParseAddr("100.64.0.9"), netip.MustParseAddr("fd00::9")}
	for rule, want := range map[string]bool{
		"tag:branch internet:tcp/443":       true,
		"tag:branch any:icmp":               true,
		"tag:branch 0.0.0.0/0:tcp/443":      true,
		"tag:branch network:egress:tcp/443": true,
		"tag:branch network:dmz":            true,
		"devices 9.9.9.9:udp/53":            true,
		"tag:branch gateways:udp/53":        true,
		"tag:branch 100.64.0.1:udp/53":      true,
		"tag:other internet":                false,
		"tag:branch network:dmz:tcp/443":    false,
		"tag:branch 8.8.8.8:tcp/443":        false,
		"tag:branch gateways:tcp/8443":      false,
		"tag:branch 100.64.0.0/10":          false,
		"tag:branch devices":                false,
	} {
		s := ruleState(t, closed, rule)
		s.Networks = withEntry(s.Networks, "egress", everywhere)
		s, _ = s.WithDevices(model.Device{Key: model.Key{1}, Addresses: addresses, Details: model.Details{Tags: "branch"}})
		s.LoginPolicy.Requirements = model.LoginRequirements{{Devices: mustSelector(t, "tag:branch"), Lifetime: time.Hour}}
		c := s.Compile()
		for _, from := range []netip.Addr{addresses[0], addresses[1], netip.MustParseAddr("10.20.3.4")} {
			if got := c.MayResolve(from, resolvers); got != want {
				t.Errorf("with the rule %s, MayResolve(%s) = %v, want %v", rule, from, got, want)
			}
		}
		if n := testing.AllocsPerRun(10, func() { c.MayResolve(addresses[0], resolvers) }); n > 0 {
			t.Errorf("with the rule %s, MayResolve allocates %v times, want never", rule, n)
		}
	}
}

func TestLockedDeviceResolvesWhatItsLoginNeeds(t *testing.T) {
	closed := model.Defaults{Devices: model.Deny, Networks: model.Deny}
	const named, numeric = "https://VPN.example.org", "https://192.0.2.1:7443"
	for _, c := range []struct {
		defaults    model.Defaults
		url         string
		external    bool
		page, other bool // which names resolve
	}{
		{defaults: model.FirstDefaults, url: numeric},
		{defaults: model.FirstDefaults, url: named, page: true, other: true},
		{defaults: model.FirstDefaults, url: numeric, external: true, page: true, other: true},
		{defaults: closed, url: numeric},
		{defaults: closed, url: named, page: true},
		{defaults: closed, url: named, external: true, page: true},
	} {
		s := ruleState(t, c.defaults)
		s.LoginPolicy.Requirements = model.LoginRequirements{{Devices: mustSelector(t, "tag:branch"), Lifetime: time.Hour}}
		s.LoginPolicy.External = c.external
		s.Layout.addPages([]model.Gateway{{AdminURL: c.url}}, gateway.ID{1}, 0)
		rules := s.Compile()
		for name, want := range map[string]bool{"vpn.example.org.": c.page, "id.example.net.": c.other} {
			if got := rules.MayResolveName(netip.MustParseAddr("100.64.0.9"), name, nil); got != want {
				t.Errorf("%+v: the locked device resolves %s: %v, want %v", c, name, got, want)
			}
			if got := rules.MayResolveName(netip.MustParseAddr("100.64.0.7"), name, nil); got != (c.defaults != closed) {
				t.Errorf("%+v: a device that needs no login resolves %s: %v", c, name, got)
			}
		}
	}
}
