package kernel

import (
	"iter"
	"net/netip"
	"regexp"
	"slices"
	"strings"
	"testing"

	"go4.org/netipx"

	"gatemesh/vpn/host/nft"
)

// The tests in this file evaluate the texts of the rules, which TestTableEqualsItsText compares with the kernel's
// rules. They know the matches of interfaces, addresses and conntrack, and assume that any other match may be true. So
// a new kind of match cannot hide a rule from them.

type linkClass struct {
	name    string
	gateway bool // in nft.GatewayGroup
}

var (
	ownTunnel   = linkClass{"gatemesh0", true}
	uplink      = linkClass{"eth0", false}
	linkClasses = []linkClass{
		ownTunnel,
		uplink,
		{"gatemesh1", true},
		{"gatemesh0", false}, // another program's, after the gateway was killed
		{"lo", false},
	}
)

type flowClass struct {
	state     string
	confirmed bool
	dnat      bool
}

// hasStatus reports whether the packet has a conntrack entry. Without one, no match of the status is true.
func (f flowClass) hasStatus() bool { return f.state != "invalid" && f.state != "untracked" }

func flowClasses() []flowClass {
	all := []flowClass{{state: "invalid"}, {state: "untracked"}}
	for _, state := range []string{"new", "established", "related"} {
		for _, confirmed := range []bool{false, true} {
			all = append(all, flowClass{state, confirmed, false}, flowClass{state, confirmed, true})
		}
	}
	return all
}

// packetClass stands for all packets that the known matches cannot tell apart.
type packetClass struct {
	In, Out  linkClass
	From, To netip.Addr
	Flow     flowClass
}

type match func(p *packetClass) bool

// knownMatches has the syntax of each known match, and a function that builds the match from the submatches.
var knownMatches = []struct {
	syntax *regexp.Regexp
	build  func(s []string) match
}{
	{regexp.MustCompile(`^([io])ifname (!= )?"(\w+)"`), func(s []string) match {
		return func(p *packetClass) bool { return (p.link(s[1]).name == s[3]) == (s[2] == "") }
	}},
	{regexp.MustCompile(`^([io])ifgroup (!= )?26477`), func(s []string) match {
		return func(p *packetClass) bool { return p.link(s[1]).gateway == (s[2] == "") }
	}},
	{regexp.MustCompile(`^meta nfproto ipv([46])`), func(s []string) match {
		return func(p *packetClass) bool { return p.From.Is6() == (s[1] == "6") }
	}},
	{regexp.MustCompile(`^ip(6?) ([sd])addr (!= )?\{ (.*?) \}`), func(s []string) match {
		prefixes := mustPrefixes(strings.ReplaceAll(s[4], ",", ""))
		return func(p *packetClass) bool {
			return p.From.Is6() == (s[1] == "6") && withinAny(p.address(s[2]), prefixes) == (s[3] == "")
		}
	}},
	{regexp.MustCompile(`^ct state ([a-z,]+)`), func(s []string) match {
		states := strings.Split(s[1], ",")
		return func(p *packetClass) bool { return slices.Contains(states, p.Flow.state) }
	}},
	{regexp.MustCompile(`^ct status dnat `), func([]string) match {
		return func(p *packetClass) bool { return p.Flow.dnat }
	}},
	{regexp.MustCompile(`^ct status & confirmed == 0 `), func([]string) match {
		return func(p *packetClass) bool { return p.Flow.hasStatus() && !p.Flow.confirmed }
	}},
	{regexp.MustCompile(`^ct status & \(confirmed \| dnat\) == confirmed `), func([]string) match {
		return func(p *packetClass) bool { return p.Flow.confirmed && !p.Flow.dnat }
	}},
	// This is not a match of the packet's output interface.
	{regexp.MustCompile(`^fib [sd]addr oifname`), func([]string) match {
		return func(*packetClass) bool { return true }
	}},
}

func (p *packetClass) link(side string) linkClass {
	if side == "i" {
		return p.In
	}
	return p.Out
}

func (p *packetClass) address(side string) netip.Addr {
	if side == "s" {
		return p.From
	}
	return p.To
}

type parsedRule struct {
	text    string
	matches []match
	accepts bool
}

func parseRule(text string) parsedRule {
	rest, _, _ := strings.Cut(text, " comment ")
	r := parsedRule{text: text, accepts: strings.HasSuffix(rest, " accept")}
	for rest != "" {
		for _, known := range knownMatches {
			if s := known.syntax.FindStringSubmatch(rest); s != nil {
				r.matches = append(r.matches, known.build(s))
				rest = rest[len(strings.TrimSpace(s[0])):]
				break
			}
		}
		_, rest, _ = strings.Cut(rest, " ")
	}
	return r
}

func (r parsedRule) mayMatch(p *packetClass) bool {
	return !slices.ContainsFunc(r.matches, func(m match) bool { return !m(p) })
}

func parseChain(l nft.Rules, name string) (chain []parsedRule) {
	for _, r := range l {
		if text, ok := strings.CutPrefix(r.String(), name+" "); ok {
			chain = append(chain, parseRule(text))
		}
	}
	return chain
}

// acceptingRule returns the index of the first rule that may accept the packet, or -1.
func acceptingRule(chain []parsedRule, p *packetClass) int {
	return slices.IndexFunc(chain, func(r parsedRule) bool { return r.accepts && r.mayMatch(p) })
}

// addressClasses returns an address of each range into which the prefixes of the rules divide a family.
func addressClasses(chain []parsedRule, f nft.Family) []netip.Addr {
	all := []netip.Addr{netip.IPv4Unspecified(), netip.IPv6Unspecified()}
	for _, r := range chain {
		for word := range strings.FieldsSeq(r.text) {
			if p, err := netip.ParsePrefix(strings.TrimSuffix(word, ",")); err == nil {
				all = append(all, p.Addr(), netipx.PrefixLastIP(p).Next())
			}
		}
	}
	all = slices.DeleteFunc(all, func(a netip.Addr) bool { return !f.Is(a) })
	slices.SortFunc(all, netip.Addr.Compare)
	return slices.Compact(all)
}

// packetClasses returns all combinations of interfaces, flows and the addresses.
func packetClasses(addresses []netip.Addr) (all []packetClass) {
	flows := flowClasses()
	for in, out := range pairs(linkClasses) {
		for from, to := range pairs(addresses) {
			for _, flow := range flows {
				all = append(all, packetClass{in, out, from, to, flow})
			}
		}
	}
	return all
}

func pairs[T any](values []T) iter.Seq2[T, T] {
	return func(yield func(T, T) bool) {
		for i := range len(values) * len(values) {
			if !yield(values[i/len(values)], values[i%len(values)]) {
				return
			}
		}
	}
}

// skippedRules returns the rules, other than those that accept, that may match a packet which an earlier rule of their
// chain accepts. It maps their texts to such a packet. If there is none, the chain treats each packet as it would
// without the rules that accept, because its policy is to accept.
func skippedRules(chain []parsedRule) map[string]packetClass {
	skipped := map[string]packetClass{}
	for _, f := range nft.Families {
		for _, p := range packetClasses(addressClasses(chain, f)) {
			i := acceptingRule(chain, &p)
			if i < 0 {
				continue
			}
			for _, r := range chain[i+1:] {
				if !r.accepts && r.mayMatch(&p) {
					skipped[r.text] = p
				}
			}
		}
	}
	return skipped
}

// poolRules returns the rules of a gateway without networks.
func poolRules(addresses string) nft.Rules {
	c := Config{
		Name:       ownTunnel.name,
		Addresses:  mustPrefixes(addresses),
		Masquerade: mustPrefixes(addresses),
		Forwarding: ForwardTunnel,
	}
	return c.rules(nil, hostLinks{}, flowLimitsFor(0))
}

// The rules that accept most packets early are only for speed. No later rule may concern a packet that they accept.
func TestEarlyAcceptsSkipNothing(t *testing.T) {
	for name, rules := range map[string]nft.Rules{
		"every rule": everyRule(),
		"only IPv4":  poolRules("100.64.0.1/10"),
		"only IPv6":  poolRules("fd00:1::1/64"),
	} {
		for _, chain := range []string{"prerouting", "forward"} {
			for text, p := range skippedRules(parseChain(rules, chain)) {
				t.Errorf("%s: chain %s accepts a packet from %v to %v (in %+v, out %+v, flow %+v) before the rule\n%s",
					name, chain, p.From, p.To, p.In, p.Out, p.Flow, text)
			}
		}
	}
}

// A rule that is added in the usual place, and concerns packets that are accepted early, is found.
func TestSkippedRuleIsFound(t *testing.T) {
	for _, c := range []struct {
		name  string
		chain string
		match nft.Term
	}{
		{"from the tunnel", "prerouting", nft.InLink.Match(nft.Is, ownTunnel.name)},
		{"from one IPv6 address", "prerouting", nft.IPv6.In(nft.Source, mustPrefixes("2001:db8:7::7/128"))},
		{"into the tunnel", "forward", nft.OutLink.Match(nft.Is, ownTunnel.name)},
		{"an unknown kind of match", "forward", nft.HasMark(7)},
	} {
		t.Run(c.name, func(t *testing.T) {
			rules := poolRules("100.64.0.1/10 fd00:1::1/64")
			rules.Add(c.chain, "late", c.match, nft.Drop)
			if skipped := skippedRules(parseChain(rules, c.chain)); len(skipped) != 1 {
				t.Errorf("after adding %s, %d rules are skipped, want 1", rules[len(rules)-1], len(skipped))
			}
		})
	}
}

func TestUsualPacketsAreAcceptedEarly(t *testing.T) {
	device := netip.MustParseAddr("100.64.0.2")
	gateway := netip.MustParseAddr("198.51.100.1")
	server := netip.MustParseAddr("203.0.113.5")
	known := flowClass{state: "established", confirmed: true}
	for _, c := range []struct {
		name   string
		chain  string
		packet packetClass
	}{
		{"request arrives", "prerouting", packetClass{In: ownTunnel, From: device, To: server}},
		{"reply arrives", "prerouting", packetClass{In: uplink, From: server, To: gateway}},
		{"request is forwarded", "forward", packetClass{In: ownTunnel, Out: uplink, From: device, To: server, Flow: known}},
		{"reply is forwarded", "forward", packetClass{In: uplink, Out: ownTunnel, From: server, To: device, Flow: known}},
	} {
		t.Run(c.name, func(t *testing.T) {
			if acceptingRule(parseChain(everyRule(), c.chain), &c.packet) < 0 {
				t.Errorf("chain %s does not accept a packet from %v early", c.chain, c.packet.From)
			}
		})
	}
}
