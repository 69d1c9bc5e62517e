package traffic

import (
	"net/netip"
	"testing"
	"time"

	"gatemesh/node"
	"gatemesh/node/api"
	"gatemesh/node/nodetest"
)

// reaches reports whether a datagram from an address behind the gateway arrives at a device.
func (h *lanHost) reaches(from netip.Addr, d *nodetest.Device) bool {
	time.Sleep(300 * time.Millisecond) // for the last change to spread
	before := d.Received()
	h.tun.Inject(nodetest.DatagramTo(d, from))
	time.Sleep(300 * time.Millisecond)
	return d.Received() > before
}

func TestNobodyConnectsToADeviceUninvited(t *testing.T) {
	t.Parallel()
	var h lanHost
	nodetest.WithFleet(t, "only a routed network or a rule opens it", 2, 1, func(f *nodetest.Fleet) {
		ctx, g, neighbour := f.T.Context(), f.Last(), netip.MustParseAddr("192.0.2.66")
		expect := func(when string, open ...netip.Addr) {
			f.T.Helper()
			for _, from := range []netip.Addr{nodetest.LANAddr, neighbour, nodetest.Inner} {
				want := len(open) > 0 && open[0] == from
				if got := h.reaches(from, f.Devices[0]); got != want {
					f.T.Errorf("%s: %v reaches the device: %v", when, from, got)
				}
				if v := nodetest.Must(g.TestRules(ctx, api.RuleTest{From: from.String(), To: "d1:udp/7"})); v.Allowed != want {
					f.T.Errorf("%s: rule test says %+v", when, v)
				}
			}
		}
		expect("new cluster")
		nodetest.Must(g.AddNetwork(ctx, api.NewNetwork{Name: "lan", Prefixes: []netip.Prefix{netip.PrefixFrom(nodetest.LANAddr, 24).Masked()}, Via: []string{g.Name}}))
		expect("masqueraded network")
		nodetest.Must(g.ChangeNetwork(ctx, "lan", api.NetworkChange{Routed: new(true)}))
		expect("routed network", nodetest.LANAddr)
		f.ChangeRules(g, api.RuleChange{Defaults: api.RuleDefaults{Networks: api.Deny}})
		expect("routed network, default deny")
		f.ChangeRules(g, api.RuleChange{Defaults: api.RuleDefaults{Networks: api.Allow}})
		nodetest.Must(g.ChangeNetwork(ctx, "lan", api.NetworkChange{Routed: new(false)}))
		expect("masqueraded again")
		if r := f.ChangeRules(g, api.RuleChange{Add: []api.NewRule{{From: neighbour.String(), To: "d1"}}}).Added[0]; r.Problem != "" {
			f.T.Errorf("the rule is said to have a problem: %s", r.Problem)
		}
		expect("rule", neighbour)
	}, h.behind, func(c *node.Config) { c.Dataplane = node.DataplaneTUN })
}
