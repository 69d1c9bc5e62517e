package rules

import (
	"net/netip"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/internal/testenv/seeded"
)

// A client may leave an address to its LAN exactly if the address is a branch's, and the filter lets nothing pass.
func TestAllowedInBranchesAgreesWithFilter(t *testing.T) {
	ends := rapid.SampledFrom([]string{
		"tag:branch", "tag:till", "devices", "internet", "any", "network:inner", "10.20.3.0/24", "10.20.3.4",
		"10.0.0.0/8", "100.64.0.7", "100.64.0.9",
	})
	rules := rapid.Custom(func(t *rapid.T) string {
		return ends.Draw(t, "from") + " " + ends.Draw(t, "to") + oneOf(t, "ports", "", ":icmp", ":tcp/22")
	})
	own := netip.MustParseAddr("100.64.0.7")
	till := model.Device{Key: model.Key{2}, Addresses: []netip.Addr{own}, Details: model.Details{Tags: "till"}}
	inner := model.Network{Name: "inner", Prefixes: []netip.Prefix{netip.MustParsePrefix("10.20.9.0/24")}}
	seeded.Check(t, func(rt *rapid.T) {
		defaults := model.Defaults{Devices: oneOf(rt, "devices", model.Deny, model.Deny, model.Allow)}
		s, _ := ruleState(t, defaults, rapid.SliceOfN(rules, 0, 4).Draw(rt, "rules")...).WithDevices(till)
		s = s.WithNetworks(cluster.NetworkEdits{Put: []model.Network{inner}})
		if rapid.Bool().Draw(rt, "locked") {
			s.LoginPolicy.Requirements = model.LoginRequirements{{Devices: mustSelector(t, "tag:till"), Lifetime: 1}}
			s.LoginPolicy.Destinations = []model.Selector{mustSelector(t, "any")}
		}
		c := s.Compile()
		allowed := c.AllowedInBranches()(&till)
		for _, text := range []string{"10.20.0.1", "10.20.3.4", "10.20.3.5", "10.20.9.1", "10.21.0.1"} {
			a := netip.MustParseAddr(text)
			contains := func(p netip.Prefix) bool { return p.Contains(a) }
			got := slices.ContainsFunc(c.BranchPrefixes(), contains) && !slices.ContainsFunc(allowed, contains)
			want := c.IsDevice(a) && !c.filter.Reaches(own, a) && !c.filter.Reaches(a, own)
			if got != want {
				rt.Errorf("%s may be local: %v, want %v", a, got, want)
			}
		}
	})
}
