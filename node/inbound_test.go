package node_test

import (
	"net/netip"
	"testing"
	"time"

	"gatemesh/node"
	"gatemesh/node/api"
	"gatemesh/node/nodetest"
	"gatemesh/vpn/filter"
	"gatemesh/vpn/vpntest"
)

// datagramTo returns an empty UDP datagram for a device.
func datagramTo(d *nodetest.Device, from netip.Addr) []byte {
	return vpntest.Packet(from, d.Inner, filter.UDP, []byte{0, 7, 0, 7, 0, 8, 0, 0})
}

// reaches reports whether a datagram from an address behind the gateway arrives at a device.
func (h *lanHost) reaches(from netip.Addr, d *nodetest.Device) bool {
	time.Sleep(300 * time.Millisecond) // for the last change to spread
	before := d.Received()
	h.tun.Inject(datagramTo(d, from))
	time.Sleep(300 * time.Millisecond)
	return d.Received() > before
}

// allowLAN lets lanAddr connect to devices.
func allowLAN(t *testing.T, at *nodetest.Gateway) {
	t.Helper()
	if _, err := at.ChangeRules(t.Context(), api.RuleChange{Add: []api.NewRule{{From: lanAddr.String(), To: "devices"}}}); err != nil {
		t.Fatal(err)
	}
	time.Sleep(300 * time.Millisecond)
}

func TestNobodyConnectsToADeviceUninvited(t *testing.T) {
	t.Parallel()
	var h lanHost
	withFleet(t, "only a routed network or a rule opens it", 2, 1, func(f *fleet) {
		ctx, g, neighbour := f.t.Context(), f.last(), netip.MustParseAddr("192.0.2.66")
		expect := func(when string, open ...netip.Addr) {
			f.t.Helper()
			for _, from := range []netip.Addr{lanAddr, neighbour, nodetest.Inner} {
				want := len(open) > 0 && open[0] == from
				if got := h.reaches(from, f.devices[0]); got != want {
					f.t.Errorf("%s: %v reaches the device: %v", when, from, got)
				}
				if v := succeeds(g.TestRules(ctx, api.RuleTest{From: from.String(), To: "d1:udp/7"})); v.Allowed != want {
					f.t.Errorf("%s: rule test says %+v", when, v)
				}
			}
		}
		expect("new cluster")
		succeeds(g.AddNetwork(ctx, api.NewNetwork{Name: "lan", Prefixes: []netip.Prefix{netip.PrefixFrom(lanAddr, 24).Masked()}, Via: []string{g.Name}}))
		expect("masqueraded network")
		succeeds(g.ChangeNetwork(ctx, "lan", api.NetworkChange{Routed: new(true)}))
		expect("routed network", lanAddr)
		f.changeRules(g, api.RuleChange{Defaults: api.RuleDefaults{Networks: api.Deny}})
		expect("routed network, default deny")
		f.changeRules(g, api.RuleChange{Defaults: api.RuleDefaults{Networks: api.Allow}})
		succeeds(g.ChangeNetwork(ctx, "lan", api.NetworkChange{Routed: new(false)}))
		expect("masqueraded again")
		if r := f.changeRules(g, api.RuleChange{Add: []api.NewRule{{From: neighbour.String(), To: "d1"}}}).Added[0]; r.Problem != "" {
			f.t.Errorf("the rule is said to have a problem: %s", r.Problem)
		}
		expect("rule", neighbour)
	}, h.behind, func(c *node.Config) { c.Dataplane = node.DataplaneTUN })
}
