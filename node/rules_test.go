package node_test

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

func (f *fleet) changeRules(at *nodetest.Gateway, c api.RuleChange) api.RulesChanged {
	f.t.Helper()
	out, err := at.ChangeRules(f.t.Context(), c)
	if err != nil {
		f.t.Fatal(err)
	}
	return out
}

func TestRules(t *testing.T) {
	t.Parallel()
	// The pings of a client have one identifier, so they are one flow.
	withFleet(t, "hold at other gateways, for standing flows", 3, 2, func(f *fleet) {
		ctx, from, to := f.t.Context(), f.devices[0], f.devices[1]
		var writer *nodetest.Gateway
		for _, g := range f.gateways {
			if g != from.At(f.t, f.gateways...) && g != to.At(f.t, f.gateways...) {
				writer = g
			}
		}
		expect := func(when string, want bool) {
			f.t.Helper()
			time.Sleep(300 * time.Millisecond)
			if got := from.Ping(to.Inner, time.Second); got != want {
				f.t.Fatalf("%s: ping answered: %v", when, got)
			}
			for _, q := range []api.AccessQuery{{From: from.Name}, {To: to.Name}} {
				list := succeeds(writer.ListAccess(ctx, q))
				if slices.ContainsFunc(list, func(a api.Access) bool { return a.From == from.Name && a.To == to.Name }) != want {
					f.t.Fatalf("%s: ping answered: %v, but the access list is %+v", when, want, list)
				}
			}
		}
		retag := func(c api.DetailChange, when string, want bool) {
			f.t.Helper()
			c.Devices = []string{from.Name}
			if _, err := writer.SetDetails(ctx, c); err != nil {
				f.t.Fatal(err)
			}
			expect(when, want)
		}
		expect("new cluster", false)
		rule := f.changeRules(writer, api.RuleChange{Add: []api.NewRule{{From: "tag:desk", To: to.Name + ":icmp"}}, Force: true}).Added[0]
		expect("nobody has the tag", false)
		retag(api.DetailChange{Tag: []string{"desk"}}, "tagged", true)
		if to.Ping(from.Inner, time.Second) {
			f.t.Error("the rule allows the other direction, too")
		}
		retag(api.DetailChange{Untag: []string{"desk"}}, "untagged", false)
		retag(api.DetailChange{Tag: []string{"desk"}}, "tagged again", true)
		f.changeRules(writer, api.RuleChange{Disable: []string{rule.ID}})
		expect("rule disabled", false)
		f.changeRules(writer, api.RuleChange{Enable: []string{rule.ID}})
		expect("rule enabled", true)
		f.changeRules(writer, api.RuleChange{Add: []api.NewRule{{From: rule.From, To: rule.To, Note: "edited"}}, Remove: []string{rule.ID}})
		expect("rule replaced by itself", true)
		f.changeRules(writer, api.RuleChange{Remove: []string{rule.ID}})
		expect("rule removed", false)
		f.changeRules(writer, api.RuleChange{Defaults: api.RuleDefaults{Devices: api.Allow}})
		expect("default turned round", true)
	})

	withFleet(t, "a merge that breaks an expectation is reported", 2, 2, func(f *fleet) {
		a, b := f.gateways[0], f.gateways[1]
		f.Net.Cut(f.sides(a))
		f.changeRules(a, api.RuleChange{Add: []api.NewRule{{From: "d1", To: "d2:22", Expect: api.Deny}}})
		f.changeRules(b, api.RuleChange{Add: []api.NewRule{{From: "d1", To: "devices"}}})
		f.heal()
		f.Wait("both report it", time.Minute, func() bool {
			n := 0
			for _, g := range f.gateways {
				s, _ := g.Status(f.t.Context())
				for _, c := range s.Problems {
					if strings.Contains(c.Text, "(deny from d1 to d2:tcp/22) is broken") {
						n++
					}
				}
			}
			return n == 2
		})
	})

	withFleet(t, "disabling wins over a later concurrent enabling", 2, 1, func(f *fleet) {
		a, b := f.gateways[0], f.gateways[1]
		ids := []string{f.changeRules(a, api.RuleChange{Add: []api.NewRule{{From: "d1", To: "devices", Disabled: new(true)}}}).Added[0].ID}
		time.Sleep(time.Second)
		f.Net.Cut(f.sides(a))
		f.changeRules(a, api.RuleChange{Enable: ids})
		f.changeRules(a, api.RuleChange{Disable: ids})
		time.Sleep(time.Second)
		f.changeRules(b, api.RuleChange{Enable: ids})
		f.heal()
		f.Wait("the rule is disabled at the other gateway", time.Minute, func() bool { return succeeds(b.ListRules(f.t.Context())).Rules[0].IsDisabled() })
	})

	withFleet(t, "who would lock themselves out is warned", 1, 1, func(f *fleet) {
		g := f.gateways[0]
		rule := f.changeRules(g, api.RuleChange{Add: []api.NewRule{{From: "d1", To: "gateways:tcp/8443"}}}).Added[0]
		f.changeRules(g, api.RuleChange{Defaults: api.RuleDefaults{Networks: api.Deny}})
		ctx := api.WithCaller(f.t.Context(), api.Caller{Address: f.devices[0].Inner, Local: netip.AddrPortFrom(nodetest.Inner, 8443)})
		change := api.RuleChange{Remove: []string{rule.ID}}
		if _, err := g.ChangeRules(ctx, change); err == nil || !strings.Contains(err.Error(), "lock you out") {
			f.t.Errorf("without force: %v", err)
		}
		change.Force = true
		if _, err := g.ChangeRules(ctx, change); err != nil {
			f.t.Errorf("with force: %v", err)
		}
	})
}

func TestGatewayLinksAreNoInternet(t *testing.T) {
	t.Parallel()
	withFleet(t, "and their broadcast addresses are guarded", 1, 1, func(f *fleet) {
		far := f.Gateway(2, "b")
		far.Start(func(c *node.Config) { c.Network = multihomed{c.Network} })
		f.WaitReady(15*time.Second, f.gateways[0], far)
		f.changeRules(far, api.RuleChange{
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
			for _, g := range []*nodetest.Gateway{f.gateways[0], far} {
				if v := succeeds(g.TestRules(f.t.Context(), api.RuleTest{From: "d1", To: to})); v.Allowed != want {
					f.t.Errorf("at %s: %+v", g.Name, v.Flows)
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
