package rules

import (
	"fmt"
	"net/netip"
	"reflect"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"gatemesh/cluster/model"
	"gatemesh/internal/testenv/seeded"
	"gatemesh/vpn/filter"
)

// someMembers are in the pool, in the branch, in the network and at gateways of ruleState, and elsewhere.
var someMembers = []string{
	"100.64.0.12", "100.64.0.16/30", "100.64.0.1", "10.20.3.0/24", "10.20.3.4", "10.0.0.0/8", "9.9.9.9", "8.8.8.8",
	"203.0.113.2", "169.254.169.254", "0.0.0.0/0", "fd00::/64",
}

func mustMembers(tb testing.TB, texts ...string) []netip.Prefix {
	members, err := model.ParseMembers(texts)
	if err != nil {
		tb.Fatal(err)
	}
	return members
}

// randomSets returns a state whose rules name the sets a and b, with its devices.
func randomSets(t *testing.T, rt *rapid.T) (State, []model.Device) {
	rule := rapid.Custom(func(t *rapid.T) string {
		return oneOf(t, "from", "set:a", "set:b", "tag:sales", "any") + " " + oneOf(t, "to", "set:a", "set:b", "tag:branch") +
			oneOf(t, "ports", "", ":tcp/22,8443,7946", ":udp/53")
	})
	defaults := model.Defaults{
		Devices:  oneOf(rt, "devices", model.Deny, model.Allow),
		Networks: oneOf(rt, "networks", model.Deny, model.Allow),
	}
	s, devices := withFleet(ruleState(t, defaults, rapid.SliceOfN(rule, 1, 4).Draw(rt, "rules")...), 10)
	s.Sets = model.Sets{}
	for _, name := range []string{"a", "b"} {
		s.Sets[name] = mustMembers(t, rapid.SliceOfN(rapid.SampledFrom(someMembers), 1, 4).Draw(rt, name)...)
	}
	branch := model.Device{Key: model.Key{1}, Name: "shop", Addresses: []netip.Addr{netip.MustParseAddr("100.64.0.9")}}
	return s, append(devices, branch)
}

// withoutSets returns the state with one rule for each pair of members. These keep the ID of their rule.
func withoutSets(s State) State {
	sets, rules := s.Sets, s.Rules
	s.Sets, s.Rules = nil, nil
	for _, r := range rules {
		for _, from := range sets.Expand(r.From) {
			for _, to := range sets.Expand(r.To) {
				s.Rules = append(s.Rules, model.Rule{ID: r.ID, From: from, To: to})
			}
		}
	}
	return s
}

var triedAddresses = []string{
	"100.64.0.1", "100.64.0.9", "100.64.0.11", "100.64.0.12", "100.64.0.17", "10.20.3.4", "10.20.3.5", "10.20.9.9",
	"10.1.1.1", "9.9.9.9", "9.9.9.1", "8.8.8.8", "1.1.1.1", "203.0.113.2", "169.254.169.254",
}

// observations returns the answers of the rules, by question.
func observations(t *testing.T, c *Compiled, devices []model.Device) map[string]any {
	all := map[string]any{"InboundSources": merged(c.InboundSources())}
	for _, text := range triedAddresses {
		from := netip.MustParseAddr(text)
		all["MayResolve "+text] = c.MayResolve(from, nil)
		for _, to := range triedAddresses {
			all["OpenPorts "+text+" "+to] = c.OpenPorts(from, netip.MustParseAddr(to))
		}
	}
	row := func(p *Permission) string { return fmt.Sprint(p.Name, p.Source, p.Destination, p.Ports) }
	var others []string
	for _, p := range c.Permissions().OfOtherHosts() {
		others = append(others, row(p))
	}
	all["OfOtherHosts"] = others
	for _, d := range devices {
		var rows []string
		for p := range c.Permissions().Of(&d) {
			rows = append(rows, row(p))
		}
		all["Permissions "+d.Name] = rows
		all["ReachesNothing "+d.Name] = c.ReachesNothing(&d)
		all["AllowedInBranches "+d.Name] = c.AllowedInBranches()(&d)
	}
	access, err := c.Access(t.Context(), model.Selector{Kind: model.SelectDevice, Name: "shop"}, false, devices)
	if err != nil {
		t.Fatal(err)
	}
	for _, a := range access {
		all[fmt.Sprint("Access ", a.From.Prefix, a.To.Prefix)] = a.Ports
	}
	opens, byDefault := map[string]bool{}, map[string]bool{}
	for _, r := range c.Rules {
		devices, networks := c.allowedByDefaults(r)
		byDefault[r.ID] = byDefault[r.ID] || devices || networks
		opens[r.ID] = opens[r.ID] || c.Effect(r) == Opens
	}
	all["Effect"], all["allowedByDefaults"] = opens, byDefault
	return all
}

func TestSetActsLikeARuleForEachMember(t *testing.T) {
	seeded.Check(t, func(rt *rapid.T) {
		s, devices := randomSets(t, rt)
		got, want := observations(t, s.Compile(), devices), observations(t, withoutSets(s).Compile(), devices)
		for question := range want {
			if !reflect.DeepEqual(got[question], want[question]) {
				rt.Fatalf("%s = %v with sets, want %v", question, got[question], want[question])
			}
		}
	})
}

// A test with a set finds each verdict that any of the set's addresses gets.
func TestTestOfASetFindsEveryVerdict(t *testing.T) {
	seeded.Check(t, func(rt *rapid.T) {
		s, _ := randomSets(t, rt)
		c := s.Compile()
		const server = "10.20.3.4"
		outcomes := c.Test(mustSelector(t, "set:a"), mustSelector(t, server+":tcp/22"))
		for _, text := range triedAddresses {
			from := netip.MustParseAddr(text)
			if text == server || !setOf(s.Sets["a"]).Contains(from) {
				continue
			}
			want := c.filter.Explain(from, netip.MustParseAddr(server), filter.TCP, 22).Allowed
			if !slices.ContainsFunc(outcomes, func(o Outcome) bool { return o.Allowed == want }) {
				rt.Fatalf("Test(set:a) = %+v, but from %s allowed is %v", outcomes, from, want)
			}
		}
	})
}

// The filter's work for a packet depends on the number of its rules, and a set adds none.
func TestSetIsOneRuleOfTheFilter(t *testing.T) {
	s := ruleState(t, model.FirstDefaults, "set:tills set:servers:tcp/443")
	s.Sets = model.Sets{}
	for i := range model.MaxSetMembers {
		s.Sets["tills"] = append(s.Sets["tills"], mustMembers(t, fmt.Sprintf("10.20.%d.%d", i/200, i%200))...)
		s.Sets["servers"] = append(s.Sets["servers"], mustMembers(t, fmt.Sprintf("10.30.%d.%d", i/200, i%200))...)
	}
	if got := len(s.Compile().origins); got != 1 {
		t.Errorf("a rule between two full sets is %d rules of the filter, want 1", got)
	}
}
