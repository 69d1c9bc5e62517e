package redundancy

import (
	"net/netip"
	"slices"
	"strings"
	"testing"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/node/api"
)

func TestVirtualAddressAsNextHop(t *testing.T) {
	lanA, lanB := netip.MustParsePrefix("10.1.0.0/24"), netip.MustParsePrefix("10.2.0.0/24")
	partOfA, beyondRouter := netip.MustParsePrefix("10.1.0.0/25"), netip.MustParsePrefix("10.3.0.0/24")
	exit := gateway.ID{1}
	for virtual, want := range map[string][]string{ // the networks whose route back depends on one gateway
		"192.0.2.100": {"a", "b", "beyond"},
		"10.1.0.250":  {"b"},
		"10.2.0.250":  {"a"},
	} {
		in := Infrastructure{Gateways: []Member{{Alive: true, Gateway: model.Gateway{
			Node: exit, Virtual: []netip.Addr{netip.MustParseAddr(virtual)},
			Links: []netip.Prefix{netip.MustParsePrefix("192.0.2.0/24"), lanA, lanB},
		}}}}
		for name, prefix := range map[string]netip.Prefix{"a": partOfA, "b": lanB, "beyond": beyondRouter} {
			in.Networks = append(in.Networks, Network{
				model.Network{Name: name, Prefixes: []netip.Prefix{prefix}, Via: []gateway.ID{exit}, Routed: true},
				[]api.Exit{{Rank: 1, Health: api.ExitHealthy}},
			})
		}
		var got []string
		for _, n := range in.networkNeeds() {
			if name, ok := strings.CutPrefix(n.subject, "the route back from network "); ok {
				got = append(got, strings.Trim(name, `"`))
			}
		}
		slices.Sort(got)
		if !slices.Equal(got, want) {
			t.Errorf("with the virtual address %s, networkNeeds has the routes back from %q, want %q", virtual, got, want)
		}
		in.ReturnRoutesMove = true
		if needs := in.networkNeeds(); len(needs) != len(in.Networks) {
			t.Errorf("with return routes that move, networkNeeds = %v, want only the networks themselves", needs)
		}
	}
}
