package kernel

import (
	"net/netip"
	"strings"
	"testing"
	"time"

	"gatemesh/internal/testenv"
)

const (
	firewalld = "nft -f testdata/firewalld.nft; "
	ufw       = "iptables-nft-restore testdata/ufw.iptables; "
	docker    = "iptables-nft-restore testdata/docker.iptables; "
)

// forwardChainCommand returns the command that makes a forward chain, and a chain "yes" that accepts.
func forwardChainCommand(policy, rules string) string {
	return "nft 'table inet t { chain yes { accept; }; chain c { type filter hook forward priority 0; policy " + policy + "; " + rules + "; }; }'; "
}

func newFirewallNet(t *testing.T) *testNet {
	t.Helper()
	testenv.NeedPrograms(t, "iptables-nft")
	n := newTestNet(t)
	n.in("sh", "-ec", "ip tuntap add docker0 mode tap; ip address add 172.17.0.1/16 dev docker0")
	startHelper(t, n.lan).must(helperRequest{Do: "serve"})
	return n
}

// expectBlocked checks that the first gateway's device does not get through.
func (h *helperProcess) expectBlocked(when string, to netip.AddrPort) {
	h.t.Helper()
	if h.do(helperRequest{Do: "dial", ID: "1", To: to, Limit: 30 * time.Millisecond}).Error == "" {
		h.t.Errorf("%s: the device reaches %s", when, to)
	}
}

// Each ruleset is also tried with a connection, so the kernel says whether the table is right.
func TestBlockingChains(t *testing.T) {
	n := newFirewallNet(t)
	gw := startHelper(t, n.gw)
	o := openRequest(t, 1)
	gw.must(o)
	const replies = "ct state vmap { established : accept, invalid : drop }; "
	for _, test := range []struct {
		rules string // shell commands
		want  string // the chain that blocks; "": none
	}{
		{firewalld, "inet firewalld filter_FORWARD"},
		{firewalld + "nft insert rule inet firewalld filter_FORWARD_ZONES iifname gatemesh0 accept", ""},
		{ufw, "ip filter FORWARD"},
		{ufw + "iptables-nft -A ufw-user-forward -i gate+ -j ACCEPT", ""},
		{docker, "ip filter FORWARD"},
		{docker + "iptables-nft -I DOCKER-USER -i gatemesh0 -j ACCEPT", "ip filter FORWARD"},
		{docker + "for d in s d; do iptables-nft -I DOCKER-USER -$d 10.96.0.0/11 -j ACCEPT; done", ""},
		{"iptables-nft -A FORWARD -m state ! --state ESTABLISHED -m comment --comment no -j REJECT", "ip filter FORWARD"},
		{forwardChainCommand("accept", "tcp dport 25 reject; ip saddr 10.101.0.5 drop; meta l4proto udp drop"), ""},
		{forwardChainCommand("accept", "iif != g0 log drop"), "inet t c"},
		{forwardChainCommand("drop", "return; accept"), "inet t c"},
		{forwardChainCommand("drop", "counter") + "nft 'add table inet t { flags dormant; }'", ""},
		{forwardChainCommand("drop", replies+"ip daddr 192.0.2.2 tcp dport 7 accept"), ""},
		{forwardChainCommand("drop", replies+"iifname vmap { gatemesh0 : jump yes }"), ""},
		{forwardChainCommand("drop", replies+"iifname . oifname { gatemesh0 . g0 } accept"), ""},
		{forwardChainCommand("drop", replies+"iifname . oifname { g0 . gatemesh0 } accept"), "inet t c"},
		{forwardChainCommand("drop", replies+"ip saddr { 10.101.7.0/24, 192.168.0.0/16 } accept"), ""},
		{forwardChainCommand("drop", replies+"ip saddr { 10.100.0.0/16, 10.102.0.0/16 } accept"), "inet t c"},
		{forwardChainCommand("drop", replies+"meta l4proto tcp ct original proto-dst 7 accept"), ""},
		{forwardChainCommand("drop", replies+"iifname g0 meta l4proto tcp ct original proto-dst 7 accept"), "inet t c"},
		{forwardChainCommand("accept", "ct reply ip saddr 203.0.113.1 drop"), ""},
		{forwardChainCommand("accept", "ct reply ip saddr 203.0.113.1 drop; drop"), "inet t c"},
	} {
		n.in("sh", "-ec", "nft flush ruleset; "+test.rules)
		gw.must(helperRequest{Do: "prefixes", ID: "1", Config: o.Config}) // for NAT
		if got := gw.must(helperRequest{Do: "blocking", Prefix: o.Config.Addresses[0]}).Text; got != test.want {
			t.Errorf("after %s: BlockingChains = %q, want %q", test.rules, got, test.want)
		}
		if test.want != "" {
			gw.expectBlocked(test.rules, lan4)
		} else if a := gw.do(helperRequest{Do: "dial", ID: "1", To: lan4}); a.Error != "" {
			t.Errorf("after %s: the device does not reach the LAN: %s", test.rules, a.Error)
		}
	}
}

// OpenFirewall lets devices through chains that drop by default, but not past a particular prohibition. Its rules go
// with the gateway.
func TestOpenFirewall(t *testing.T) {
	n := newFirewallNet(t)
	n.in("sh", "-ec", firewalld+docker+forwardChainCommand("drop", "tcp dport 8 drop")+"ip6tables-nft -P FORWARD DROP")
	rules := func() string { // iptables must still be able to read its tables
		return n.in("sh", "-ec", "iptables-nft -S; ip6tables-nft -S; nft -s list ruleset inet")
	}
	before := rules()
	gw := startHelper(t, n.gw)
	o := openRequest(t, 1)
	o.Config.OpenFirewall = true
	gw.must(o)
	gw.expectReachesLAN("1")
	gw.expectBlocked("forbidden in particular", netip.AddrPortFrom(lan4.Addr(), echoPort))

	// The gateway's rules follow changes of the firewall.
	n.in("sh", "-ec", "iptables-nft-save | iptables-nft-restore; iptables-nft -I FORWARD -j DROP")
	gw.must(helperRequest{Do: "prefixes", ID: "1", Config: o.Config})
	gw.expectReachesLAN("1")
	n.in("sh", "-ec", "iptables-nft -D FORWARD -j DROP; iptables-nft -A FORWARD -d 192.0.2.2 -j DROP")
	gw.must(helperRequest{Do: "prefixes", ID: "1", Config: o.Config})
	gw.expectBlocked("forbidden by a rule that was appended later", lan4)
	n.in("iptables-nft", "-D", "FORWARD", "-d", "192.0.2.2", "-j", "DROP")
	opened := rules()
	for comment, want := range map[string]int{"gatemesh: from": 4, "gatemesh: replies": 3} {
		if got := strings.Count(opened, comment); got != want {
			t.Errorf("%d rules have the comment %q, want %d, one for each chain that was closed:\n%s", got, comment, want, opened)
		}
	}

	gw.must(helperRequest{Do: "close", ID: "1"})
	if got := rules(); got != before {
		t.Errorf("after Close, the firewall is:\n%s\nwant:\n%s", got, before)
	}

	gw.must(o)
	gw.kill()
	o.Config.OpenFirewall = false
	startHelper(t, n.gw).must(o)
	if got := rules(); strings.Contains(got, "gatemesh: from") || strings.Contains(got, "gatemesh: replies") {
		t.Errorf("after a kill and a start without OpenFirewall, the firewall still has rules of the gateway:\n%s", got)
	}
}

// Rules that the library cannot decode neither keep the firewall closed nor lose their effect, and they stay as they are.
func TestOpenFirewallBesideUnusualRules(t *testing.T) {
	n := newFirewallNet(t)
	gw := startHelper(t, n.gw)
	o := openRequest(t, 1)
	o.Config.OpenFirewall = true
	const forbidden = "meta l4proto tcp ct original proto-dst 8 drop"
	for _, rules := range []string{
		forwardChainCommand("drop", forbidden),
		forwardChainCommand("accept", "jump { "+forbidden+"; }; drop"),
		forwardChainCommand("drop", "ct reply ip saddr . ct original ip saddr { 203.0.113.1 . 203.0.113.2 } drop; tcp dport 8 drop"),
		forwardChainCommand("drop", "rt classid { 1, 2 } drop; meta day { 1, 2 } counter; meta time < 1 drop; tcp dport 8 drop"),
		forwardChainCommand("drop", "@th,16,16 vmap { 8 : drop, 9 : jump yes }"),
	} {
		n.in("sh", "-ec", "nft flush ruleset; "+rules)
		list := func() string { return n.in("nft", "--stateless", "--handle", "list", "table", "inet", "t") }
		before := list()
		gw.must(o)
		if a := gw.do(helperRequest{Do: "dial", ID: "1", To: lan4}); a.Error != "" {
			t.Errorf("after %s: the device does not reach the LAN: %s", rules, a.Error)
		}
		gw.expectBlocked(rules, netip.AddrPortFrom(lan4.Addr(), echoPort))
		gw.must(helperRequest{Do: "close", ID: "1"})
		if got := list(); got != before {
			t.Errorf("after %s and Close, the table is:\n%s\nwant:\n%s", rules, got, before)
		}
	}
}

// A rule that closes one pool, here that of IPv6, is no reason to let another one pass its prohibitions.
func TestOpenFirewallKeepsProhibitionsOfOtherPools(t *testing.T) {
	n := newFirewallNet(t)
	gw := startHelper(t, n.gw)
	o := openRequest(t, 1)
	o.Config.OpenFirewall = true
	gw.must(o)
	const forbidden = "meta nfproto ipv6 drop; tcp dport 8 drop"
	for _, rules := range []string{
		forwardChainCommand("drop", forbidden), forwardChainCommand("accept", forbidden), forwardChainCommand("drop", "jump { "+forbidden+"; accept; }"),
	} {
		n.in("sh", "-ec", "nft flush ruleset; "+rules)
		gw.must(helperRequest{Do: "prefixes", ID: "1", Config: o.Config})
		gw.must(helperRequest{Do: "dial", ID: "1", To: lan4})
		gw.expectBlocked(rules, netip.AddrPortFrom(lan4.Addr(), echoPort))
	}
}
