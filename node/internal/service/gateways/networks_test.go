package gateways

import (
	"net/netip"
	"slices"
	"strings"
	"testing"

	"gatemesh/cluster/model"
	"gatemesh/node/api"
)

func TestSourceProblems(t *testing.T) {
	routed := model.Network{Name: "lan", Routed: true, Probe: netip.MustParseAddrPort("10.99.0.5:0")}
	translated := routed
	translated.Routed = false
	translated.NAT = []netip.Addr{netip.MustParseAddr("fd99::250"), netip.MustParseAddr("10.99.0.250")}
	healthy := api.Exit{Gateway: "gw1", Health: api.ExitHealthy, Rank: 1}
	dropped := func(name string, rank int) api.Exit {
		return api.Exit{Gateway: name, Health: api.ExitDropped, Rank: rank}
	}
	for name, c := range map[string]struct {
		network model.Network
		exits   []api.Exit
		want    []string // the end of each text
		hint    string
	}{
		"healthy": {network: routed, exits: []api.Exit{healthy}},
		"one exit is dropped": {
			network: routed,
			exits:   []api.Exit{healthy, dropped("gw2", 0)},
			want:    []string{"gw2, but not from the addresses of devices; devices use other exits"},
			hint:    "check of source addresses",
		},
		"all exits are dropped": {
			network: routed,
			exits:   []api.Exit{dropped("gw1", 1), dropped("gw2", 2)},
			want:    []string{"gw1 and gw2, but not from the addresses of devices; devices may be cut off"},
			hint:    "--virtual-address-hook",
		},
		"the NAT address is dropped": {
			network: translated,
			exits:   []api.Exit{dropped("gw1", 2), dropped("gw2", 1)},
			want: []string{
				"gw2, but not from its NAT address 10.99.0.250; devices may be cut off",
				"gw1, but not from its NAT address 10.99.0.250; another gateway holds the address",
			},
			hint: "--virtual-address-hook",
		},
	} {
		matches := func(p api.Check, end string) bool {
			return strings.HasSuffix(p.Text, end) && strings.Contains(p.Hint, c.hint)
		}
		if got := sourceProblems(c.network, c.exits); !slices.EqualFunc(got, c.want, matches) {
			t.Errorf("%s: sourceProblems = %+v, want %q with the hint %q", name, got, c.want, c.hint)
		}
	}
}
