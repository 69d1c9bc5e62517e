package traffic

import (
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"gatemesh/mesh"
	"gatemesh/node"
	"gatemesh/node/api"
	"gatemesh/node/nodetest"
)

func TestRules(t *testing.T) {
	t.Parallel()
	// The pings of a client have one identifier, so they are one flow.
	nodetest.WithFleet(t, "hold at other gateways, for standing flows", 3, 2, func(f *nodetest.Fleet) {
		ctx, from, to := f.T.Context(), f.Devices[0], f.Devices[1]
		var writer *nodetest.Gateway
		for _, g := range f.Gateways {
			if g != from.At(f.T, f.Gateways...) && g != to.At(f.T, f.Gateways...) {
				writer = g
			}
		}
		expect := func(when string, want bool) {
			f.T.Helper()
			time.Sleep(300 * time.Millisecond)
			if got := from.Ping(to.Inner, time.Second); got != want {
				f.T.Fatalf("%s: ping answered: %v", when, got)
			}
			for _, q := range []api.AccessQuery{{From: from.Name}, {To: to.Name}} {
				list := nodetest.Must(writer.ListAccess(ctx, q))
				if slices.ContainsFunc(list, func(a api.Access) bool { return a.From == from.Name && a.To == to.Name }) != want {
					f.T.Fatalf("%s: ping answered: %v, but the access list is %+v", when, want, list)
				}
			}
		}
		retag := func(c api.DetailChange, when string, want bool) {
			f.T.Helper()
			c.Devices = []string{from.Name}
			if _, err := writer.SetDetails(ctx, c); err != nil {
				f.T.Fatal(err)
			}
			expect(when, want)
		}
		expect("new cluster", false)
		rule := f.ChangeRules(writer, api.RuleChange{Add: []api.NewRule{{From: "tag:desk", To: to.Name + ":icmp"}}, Force: true}).Added[0]
		expect("nobody has the tag", false)
		retag(api.DetailChange{Tag: []string{"desk"}}, "tagged", true)
		if to.Ping(from.Inner, time.Second) {
			f.T.Error("the rule allows the other direction, too")
		}
		retag(api.DetailChange{Untag: []string{"desk"}}, "untagged", false)
		retag(api.DetailChange{Tag: []string{"desk"}}, "tagged again", true)
		f.ChangeRules(writer, api.RuleChange{Disable: []string{rule.ID}})
		expect("rule disabled", false)
		f.ChangeRules(writer, api.RuleChange{Enable: []string{rule.ID}})
		expect("rule enabled", true)
		f.ChangeRules(writer, api.RuleChange{Add: []api.NewRule{{From: rule.From, To: rule.To, Note: "edited"}}, Remove: []string{rule.ID}})
		expect("rule replaced by itself", true)
		f.ChangeRules(writer, api.RuleChange{Remove: []string{rule.ID}})
		expect("rule removed", false)
		f.ChangeRules(writer, api.RuleChange{Defaults: api.RuleDefaults{Devices: api.Allow}})
		expect("default turned round", true)
	})

	nodetest.WithFleet(t, "a merge that breaks an expectation is reported", 2, 2, func(f *nodetest.Fleet) {
		a, b := f.Gateways[0], f.Gateways[1]
		f.Net.Cut(f.Sides(a))
		f.ChangeRules(a, api.RuleChange{Add: []api.NewRule{{From: "d1", To: "d2:22", Expect: api.Deny}}})
		f.ChangeRules(b, api.RuleChange{Add: []api.NewRule{{From: "d1", To: "devices"}}})
		f.Heal()
		f.Wait("both report it", time.Minute, func() bool {
			n := 0
			for _, g := range f.Gateways {
				s, _ := g.Status(f.T.Context())
				for _, c := range s.Problems {
					if strings.Contains(c.Text, "(deny from d1 to d2:tcp/22) is broken") {
						n++
					}
				}
			}
			return n == 2
		})
	})

	nodetest.WithLongFleet(t, "disabling wins over a later concurrent enabling", 2, 1, func(f *nodetest.Fleet) {
		a, b := f.Gateways[0], f.Gateways[1]
		ids := []string{f.ChangeRules(a, api.RuleChange{Add: []api.NewRule{{From: "d1", To: "devices", Disabled: new(true)}}}).Added[0].ID}
		time.Sleep(time.Second)
		f.Net.Cut(f.Sides(a))
		f.ChangeRules(a, api.RuleChange{Enable: ids})
		f.ChangeRules(a, api.RuleChange{Disable: ids})
		time.Sleep(time.Second)
		f.ChangeRules(b, api.RuleChange{Enable: ids})
		f.Heal()
		f.Wait("the rule is disabled at the other gateway", time.Minute, func() bool { return nodetest.Must(b.ListRules(f.T.Context())).Rules[0].IsDisabled() })
	})

	nodetest.WithFleet(t, "who would lock themselves out is warned", 1, 1, func(f *nodetest.Fleet) {
		g := f.Gateways[0]
		rule := f.ChangeRules(g, api.RuleChange{Add: []api.NewRule{{From: "d1", To: "gateways:tcp/8443"}}}).Added[0]
		f.ChangeRules(g, api.RuleChange{Defaults: api.RuleDefaults{Networks: api.Deny}})
		ctx := api.WithCaller(f.T.Context(), api.Caller{Address: f.Devices[0].Inner, Local: netip.AddrPortFrom(nodetest.Inner, 8443)})
		change := api.RuleChange{Remove: []string{rule.ID}}
		if _, err := g.ChangeRules(ctx, change); err == nil || !strings.Contains(err.Error(), "lock you out") {
			f.T.Errorf("without force: %v", err)
		}
		change.Force = true
		if _, err := g.ChangeRules(ctx, change); err != nil {
			f.T.Errorf("with force: %v", err)
		}
	})
}

func TestGatewayLinksAreNoInternet(t *testing.T) {
	t.Parallel()
	nodetest.WithFleet(t, "and their broadcast addresses are guarded", 1, 1, func(f *nodetest.Fleet) {
		far := f.Gateway(2, "b")
		far.Start(func(c *node.Config) { c.Network = multihomed{c.Network} })
		f.WaitReady(15*time.Second, f.Gateways[0], far)
		f.ChangeRules(far, api.RuleChange{
			Add:      []api.NewRule{{From: "d1", To: "internet"}, {From: "d1", To: "any:udp"}},
			Defaults: api.RuleDefaults{Networks: api.Deny},
		})
		time.Sleep(5 * time.Second)
		for to, want := range map[string]bool{
			"[2001:db8:8::5]:445": true, "[2001:db8:7::5]:445": false,
			"203.0.113.200:445": true, "203.0.113.5:445": false, "[64:ff9b::203.0.113.5]:445": false,
			"203.0.113.5:udp/7946": true, "203.0.113.127:udp/7946": false, "203.0.113.0:udp/7946": false, "203.0.113.127:udp/9": true,
			"[2001:db8:7::5]:udp/7946": true, "[2001:db8:7::]:udp/7946": false,
		} {
			for _, g := range []*nodetest.Gateway{f.Gateways[0], far} {
				if v := nodetest.Must(g.TestRules(f.T.Context(), api.RuleTest{From: "d1", To: to})); v.Allowed != want {
					f.T.Errorf("at %s: %+v", g.Name, v.Flows)
				}
			}
		}
	})
}

// multihomed is a host that also has a LAN with public addresses.
type multihomed struct{ mesh.Network }

func (m multihomed) Addrs() []netip.Prefix {
	return append(m.Network.Addrs(), netip.MustParsePrefix("203.0.113.1/25"), netip.MustParsePrefix("2001:db8:7::1/64"))
}
