package rules

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
)

var rulesPool = cluster.Pool{Prefixes: []netip.Prefix{netip.MustParsePrefix("100.64.0.0/10")}, ULA: netip.MustParsePrefix("fd00::/64")}

// ruleState returns a state with these parts, and with rules that are each given as "FROM TO":
//
//   - this gateway, at 100.64.0.1, 172.17.0.1 and 169.254.3.3, with the admin port 8443
//   - another gateway at 203.0.113.2, with the mesh port 7946, the health port 8080, and the page at port 443
//   - the network dmz, 9.9.9.0/24
//   - the device 100.64.0.9 with the tag branch, and 10.20.0.0/16 behind it
func ruleState(tb testing.TB, d model.Defaults, rules ...string) State {
	other := model.Gateway{HealthPort: 8080, Mesh: []netip.AddrPort{netip.MustParseAddrPort("203.0.113.2:7946")}, Admin: "https://vpn.example.org"}
	own := OwnHost{Addresses: []netip.Addr{netip.MustParseAddr("172.17.0.1"), netip.MustParseAddr("169.254.3.3")}, Ports: []uint16{8443}}
	s := State{Rulebook: model.Rulebook{Defaults: d}, Layout: layoutOf(rulesPool, []model.Gateway{other}, own)}
	s, _ = s.WithDevices(model.Device{
		Key: model.Key{1}, Addresses: []netip.Addr{netip.MustParseAddr("100.64.0.9")}, Details: model.Details{Tags: "branch"},
	})
	s = s.WithBranch(model.Key{1}, []netip.Prefix{netip.MustParsePrefix("10.20.0.0/16")})
	s = s.WithNetworks(cluster.NetworkEdits{Put: []model.Network{{Name: "dmz", Prefixes: []netip.Prefix{netip.MustParsePrefix("9.9.9.0/24")}}}})
	for _, text := range rules {
		from, to, _ := strings.Cut(text, " ")
		s.Rules = append(s.Rules, model.Rule{From: mustSelector(tb, from), To: mustSelector(tb, to)})
	}
	return s
}

func mustSelector(tb testing.TB, text string) model.Selector {
	s, err := model.ParseSelector(text)
	if err != nil {
		tb.Fatal(err)
	}
	return s
}

func TestRulePolicy(t *testing.T) {
	open := model.Defaults{Devices: model.Allow, Networks: model.Allow}
	closed := model.Defaults{Devices: model.Deny, Networks: model.Deny}
	for name, c := range map[string]struct {
		defaults       model.Defaults
		to             string // the destination of a rule for all devices
		allows, denies string // destinations
	}{
		"no defaults": {
			to:     "any",
			allows: "100.64.0.9:icmp 100.64.0.1:tcp/8443 203.0.113.2:tcp/7946",
			denies: "169.254.169.254:tcp/80",
		},
		"first defaults": {
			defaults: model.FirstDefaults,
			to:       "tag:nobody",
			allows:   "8.8.8.8:udp/53 172.17.0.1:tcp/22",
			denies:   "100.64.0.9:icmp 10.20.0.1:icmp",
		},
		"any opens no guarded port": {
			defaults: open,
			to:       "any:tcp/8443,7946,443,80",
			allows:   "172.17.0.1:tcp/443",
			denies: "172.17.0.1:tcp/8443 127.0.0.1:tcp/8443 203.0.113.2:tcp/443 " +
				"203.0.113.2:udp/7946 100.64.0.1:tcp/7946 169.254.169.254:tcp/80",
		},
		"a range opens no guarded port": {
			defaults: open,
			to:       "gateways:tcp/8000-9000,7946",
			allows:   "203.0.113.2:tcp/7946",
			denies:   "100.64.0.1:tcp/8443 203.0.113.2:udp/7946",
		},
		"health port":              {open, "any", "203.0.113.2:tcp/8081", "203.0.113.2:tcp/8080"},
		"prefix around a gateway":  {open, "172.17.0.0/24:tcp/8443", "172.17.0.2:tcp/8443", "172.17.0.1:tcp/8443"},
		"address of a gateway":     {open, "172.17.0.1:tcp/8443", "172.17.0.1:tcp/8443", "100.64.0.1:tcp/8443"},
		"link-local prefix":        {open, "169.254.0.0/16", "169.254.169.254:tcp/80 169.254.3.3:icmp", "169.254.3.3:tcp/8443"},
		"Azure's host address":     {open, "168.63.129.16:tcp/80", "168.63.129.16:tcp/80", "168.63.129.16:tcp/32526"},
		"prefix around link-local": {open, "169.0.0.0/8", "169.1.1.1:icmp", "169.254.169.254:tcp/80"},
		"tag of a branch":          {closed, "tag:branch:udp/53", "100.64.0.9:udp/53 10.20.3.4:udp/53", "100.64.0.8:udp/53 100.64.0.9:tcp/53"},
		"internet":                 {closed, "internet", "8.8.8.8:icmp", "9.9.9.9:icmp 10.1.1.1:icmp 203.0.113.2:tcp/22 100.64.0.9:icmp"},
		"network":                  {closed, "network:dmz", "9.9.9.9:icmp", "8.8.8.8:icmp"},
		"removed network":          {closed, "network:gone", "100.64.0.1:icmp", "9.9.9.9:icmp"},
	} {
		rules := ruleState(t, c.defaults, "devices "+c.to).Compile()
		for want, flows := range map[bool]string{true: c.allows, false: c.denies} {
			for to := range strings.FieldsSeq(flows) {
				if got := rules.Test(mustSelector(t, "100.64.0.7"), mustSelector(t, to)); len(got) != 1 || got[0].Allowed != want {
					t.Errorf("%s: Test to %s = %+v, want one outcome with Allowed = %v", name, to, got, want)
				}
			}
		}
	}
}

func TestInboundConnections(t *testing.T) {
	lan := model.Network{Name: "lan", Prefixes: []netip.Prefix{netip.MustParsePrefix("10.99.0.0/24")}, Routed: true}
	for defaults, open := range map[model.Defaults]string{
		{}:                  "10.99.0.5 9.9.9.9 192.0.2.66 100.64.0.1", // an imported server
		model.FirstDefaults: "10.99.0.5",
		{Devices: model.Allow, Networks: model.Deny}: "",
	} {
		rules := ruleState(t, defaults).WithNetworks(cluster.NetworkEdits{Put: []model.Network{lan}}).Compile()
		for from := range strings.FieldsSeq("10.99.0.5 9.9.9.9 192.0.2.66 100.64.0.1") {
			for _, to := range []string{"100.64.0.9:22", "10.20.0.1:22"} {
				want := strings.Contains(open, from)
				if got := rules.Allows(netip.MustParseAddr(from), netip.MustParseAddrPort(to)); got != want {
					t.Errorf("%+v: Allows(%s, %s) = %v, want %v", defaults, from, to, got, want)
				}
				rule := model.Rule{From: mustSelector(t, from), To: mustSelector(t, "devices")}
				if got := rules.Effect(rule); (got == AllowedAnyway) != want {
					t.Errorf("%+v: Effect of a rule from %s = %d, want AllowedAnyway: %v", defaults, from, got, want)
				}
			}
		}
	}
}

// A routed network has the addresses of its gateways, from which any local user could connect.
func TestGatewaysAreNoPartOfARoutedNetwork(t *testing.T) {
	addr := netip.MustParseAddr
	lan := model.Network{Name: "lan", Prefixes: []netip.Prefix{netip.MustParsePrefix("10.99.0.0/24")}, Routed: true}
	other := model.Gateway{Mesh: []netip.AddrPort{netip.MustParseAddrPort("10.99.0.2:7946")}, Further: []netip.Addr{addr("10.99.0.3")}}
	for _, defaults := range []model.Defaults{{}, model.FirstDefaults} {
		s := ruleState(t, defaults).WithNetworks(cluster.NetworkEdits{Put: []model.Network{lan}})
		s.Layout = layoutOf(rulesPool, []model.Gateway{other}, OwnHost{Addresses: []netip.Addr{addr("10.99.0.1")}})
		rules := s.Compile()
		for from := range strings.FieldsSeq("10.99.0.1 10.99.0.2 10.99.0.3 10.99.0.4") {
			want := s.Unset() || from == "10.99.0.4"
			effect := rules.Effect(model.Rule{From: mustSelector(t, from), To: mustSelector(t, "devices")})
			if (effect == AllowedAnyway) != want {
				t.Errorf("%+v: Effect of a rule from %s = %d, want AllowedAnyway: %v", defaults, from, effect, want)
			}
			if got := rules.Allows(addr(from), netip.MustParseAddrPort("100.64.0.9:22")); got != want {
				t.Errorf("%+v: Allows from %s = %v, want %v", defaults, from, got, want)
			}
		}
	}
}

// A neighbour's router advertisements add on-link routes.
func TestAdvertisedLinksAreBounded(t *testing.T) {
	wide, lan := netip.MustParsePrefix("2600::/8"), netip.MustParsePrefix("2a00:1::/64")
	routes := []netip.Prefix{wide, lan}
	for i := range 2 * maxPublished {
		routes = append(routes, netip.MustParsePrefix(fmt.Sprintf("2001:db8:%x::/64", i)))
	}
	h := HostWith([]netip.Prefix{netip.MustParsePrefix("2a00:1::5/128"), netip.MustParsePrefix("10.1.0.1/24")}, routes)
	links := publishedLinks(h.Links, rulesPool)
	if slices.Contains(h.Links, wide.Masked()) {
		t.Errorf("HostWith takes the wide route %v for a link", wide)
	}
	for _, own := range []netip.Prefix{lan, netip.MustParsePrefix("10.1.0.0/24")} {
		if !slices.Contains(links, own) {
			t.Errorf("publishedLinks = %v, want %v among them", links, own)
		}
	}
	received := layoutOf(rulesPool, []model.Gateway{{Links: routes}}, OwnHost{}).Links
	if slices.Contains(received, wide) {
		t.Errorf("layoutOf accepts the wide link %v of another gateway", wide)
	}
	if len(received) != maxPublished {
		t.Errorf("layoutOf accepts %d links of another gateway, want %d", len(received), maxPublished)
	}
}

func TestLinksOfAHost(t *testing.T) {
	parse := func(text string) (all []netip.Prefix) {
		for word := range strings.FieldsSeq(text) {
			all = append(all, netip.MustParsePrefix(word))
		}
		return all
	}
	h := HostWith(
		parse("127.0.0.1/8 10.1.0.1/24 100.64.0.1/10 fe80::1/64 2001:db8::1/128 198.51.100.0/31"),
		parse("0.0.0.0/0 128.0.0.0/1 2000::/3 10.1.0.0/24 10.2.0.7/32 2001:db8::/64"),
	)
	links := publishedLinks(h.Links, rulesPool)
	if got, want := fmt.Sprint(links), "[198.51.100.0/31 2001:db8::1/128 2001:db8::/64 10.1.0.0/24]"; got != want {
		t.Errorf("publishedLinks = %s, want %s", got, want)
	}
	if got, want := fmt.Sprint(sharedAddresses(links)), "[2001:db8:: 10.1.0.0 10.1.0.255]"; got != want {
		t.Errorf("sharedAddresses = %s, want %s", got, want)
	}
}

func TestRulesIgnoreUntaggedDevices(t *testing.T) {
	s := ruleState(t, model.FirstDefaults)
	if _, differs := s.WithDevices(model.Device{Key: model.Key{2}, Name: "new"}); differs {
		t.Error("an untagged device changes the state")
	}

	// The only tagged device loses its tag.
	after, differs := s.WithDevices(model.Device{Key: model.Key{1}})
	if !differs {
		t.Error("WithDevices reports no difference for a removed tag")
	}
	if after.selectable != (deviceIndex{}) {
		t.Errorf("the index is %v, want it empty", after.selectable)
	}
	if n := s.selectable.byKey.Len(); n != 1 {
		t.Errorf("the earlier state has %d devices, want still 1", n)
	}
}

// A rule for a network, and the default for a routed network, do not cover what lies inside that network.
func TestRulesOfNestedRanges(t *testing.T) {
	network := func(name, prefix string, routed bool) model.Network {
		return model.Network{Name: name, Prefixes: []netip.Prefix{netip.MustParsePrefix(prefix)}, Routed: routed}
	}
	nested := func(d model.Defaults, rules ...string) *Compiled {
		s := ruleState(t, d, rules...)
		s.Reserved = map[model.Key][]netip.Prefix{{3}: {netip.MustParsePrefix("10.6.0.0/24"), netip.MustParsePrefix("10.20.6.0/24")}}
		return s.WithBranch(model.Key{2}, []netip.Prefix{netip.MustParsePrefix("10.20.7.0/24")}).
			WithNetworks(cluster.NetworkEdits{Put: []model.Network{
				network("corp", "10.0.0.0/8", true), network("cloud", "10.5.0.0/16", false),
				network("lab", "10.20.9.0/24", false), network("egress", "0.0.0.0/0", false),
			}}).Compile()
	}
	const hosts = "10.1.0.1 10.5.0.1 10.6.0.1 10.20.0.1 10.20.6.1 10.20.7.1 10.20.9.1 100.64.0.8 8.8.8.8 9.9.9.9 " +
		"192.168.5.5 172.17.0.1 203.0.113.2" // in no network, and gateways
	device := netip.MustParseAddr("100.64.0.7")
	for to, open := range map[string]string{
		"network:corp":   "10.1.0.1",
		"tag:branch":     "10.20.0.1",
		"network:lab":    "10.20.9.1",
		"network:egress": "8.8.8.8",
		"internet":       "8.8.8.8",
	} {
		rules := nested(model.Defaults{Devices: model.Deny, Networks: model.Deny}, "devices "+to)
		for host := range strings.FieldsSeq(hosts) {
			if got := rules.Allows(device, netip.MustParseAddrPort(host+":22")); got != (host == open) {
				t.Errorf("a rule to %s: %s is open: %v, want only %s open", to, host, got, open)
			}
		}
	}
	rules := nested(model.Defaults{Devices: model.Deny, Networks: model.Deny}, "devices network:egress")
	if rules.Allows(netip.MustParseAddr("fd00::7"), netip.MustParseAddrPort("[2600::1]:22")) {
		t.Error("a rule for the default route of IPv4 opens IPv6")
	}
	inbound := nested(model.FirstDefaults)
	for host := range strings.FieldsSeq(hosts) {
		if got := inbound.Allows(netip.MustParseAddr(host), netip.AddrPortFrom(device, 22)); got != (host == "10.1.0.1") {
			t.Errorf("%s connects to a device: %v, want that only 10.1.0.1 does", host, got)
		}
	}
}

// Peers says which of three devices have flows with the branch of ruleState. The third device has 10.30.0.0/16 behind it.
func TestPeers(t *testing.T) {
	device := func(key byte, address string) model.Device {
		return model.Device{Key: model.Key{key}, Addresses: []netip.Addr{netip.MustParseAddr(address)}}
	}
	devices := []model.Device{device(7, "100.64.0.7"), device(8, "100.64.0.8"), device(2, "100.64.0.2")}
	for rule, want := range map[string]string{
		"100.64.0.7 tag:branch:tcp/22": "[true false false]",
		"tag:branch 100.64.0.8":        "[false true false]", // it needs the route for its answers
		"100.64.0.7 10.20.3.4":         "[true false false]",
		"100.64.0.7 10.0.0.0/8":        "[true false false]",
		"10.30.0.5 tag:branch":         "[false false true]", // a host behind the device
		"100.64.0.7 devices":           "[true false false]",
		"100.64.0.7 10.21.0.0/16":      "[false false false]",
		"100.64.0.7 100.64.0.9":        "[false false false]", // only the router
		"devices internet":             "[false false false]",
		"":                             "[true true true]",
	} {
		s := ruleState(t, model.Defaults{Devices: model.Allow})
		if rule != "" {
			s = ruleState(t, model.FirstDefaults, rule)
		}
		peers := s.WithBranch(model.Key{2}, []netip.Prefix{netip.MustParsePrefix("10.30.0.0/16")}).Compile().Peers()
		var got []bool
		var d model.Device
		for _, d = range devices {
			got = append(got, peers(&d, netip.MustParsePrefix("10.20.0.0/16")))
		}
		if fmt.Sprint(got) != want {
			t.Errorf("with the rule %q, Peers = %v, want %s", rule, got, want)
		}
	}
}

func TestInboundSources(t *testing.T) {
	closed := model.Defaults{Devices: model.Deny, Networks: model.Deny}
	device := netip.MustParseAddr("100.64.0.9")
	for _, c := range []struct {
		defaults         model.Defaults
		rule             string
		reaching, others string // addresses that InboundSources must list, and must not list
	}{
		{defaults: model.FirstDefaults, rule: "devices any", reaching: "10.5.0.1", others: "9.9.9.9 100.64.0.1 8.8.8.8"},
		{defaults: closed, rule: "devices devices", others: "10.5.0.1 9.9.9.9 100.64.0.1"},
		{defaults: closed, rule: "gateways devices", reaching: "100.64.0.1 fd00::1 172.17.0.1", others: "10.5.0.1"},
		{defaults: closed, rule: "network:dmz tag:branch:icmp", reaching: "9.9.9.9", others: "10.5.0.1"},
		{defaults: closed, rule: "10.1.1.53 100.64.0.0/24:udp/7", reaching: "10.1.1.53", others: "10.1.1.54"},
		{defaults: closed, rule: "10.1.1.53 any:tcp/22", reaching: "10.1.1.53", others: "10.1.1.54"},
		{defaults: closed, rule: "internet devices", reaching: "8.8.8.8"},
		{defaults: closed, rule: "any internet", others: "8.8.8.8 10.1.1.53"},
		{defaults: closed, rule: "10.1.1.53 10.20.0.0/16", others: "10.1.1.53"},
		{defaults: model.Defaults{}, rule: "devices any", reaching: "8.8.8.8 100.64.0.1"},
	} {
		office := model.Network{Name: "office", Routed: true, Prefixes: []netip.Prefix{netip.MustParsePrefix("10.5.0.0/16")}}
		s := ruleState(t, c.defaults, c.rule).WithNetworks(cluster.NetworkEdits{Put: []model.Network{office}})
		rules := s.Compile()
		for want, addresses := range map[bool]string{true: c.reaching, false: c.others} {
			for text := range strings.FieldsSeq(addresses) {
				a := netip.MustParseAddr(text)
				listed := slices.ContainsFunc(rules.InboundSources(), func(p netip.Prefix) bool { return p.Contains(a) })
				if listed != want {
					t.Errorf("%+v and %s: InboundSources lists %s: %v, want %v", c.defaults, c.rule, a, listed, want)
				}
				if got := rules.Reaches(a, device); got != want {
					t.Errorf("%+v and %s: Reaches(%s, %s) = %v, want %v", c.defaults, c.rule, a, device, got, want)
				}
			}
		}
		s.Rules[0].Disabled = true
		if c.defaults == closed && len(s.Compile().InboundSources()) > 0 {
			t.Errorf("%s counts although it is disabled", c.rule)
		}
	}
}
