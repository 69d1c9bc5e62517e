package importer

import (
	"maps"
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"gatemesh/internal/testenv/seeded"
	"gatemesh/node/api"
)

func ruleTexts(rules []api.FirewallRule) string {
	var texts []string
	for _, r := range rules {
		text := r.From.String()
		if r.Except {
			text += " not"
		}
		if r.Out != "" {
			text += " on " + r.Out
		}
		if r.Address != "" {
			text += " as " + r.Address
		}
		texts = append(texts, text)
	}
	return strings.Join(texts, ", ")
}

// firewallOf returns the effect of a PostUp line's first command, and what the line adds to the server.
func firewallOf(t rapid.TB, line string) string {
	r, err := Read("-", piped("[Interface]¶Address=fd00::1/64¶PostUp="+line+"¶"+confHead))
	if err != nil {
		t.Fatalf("Read with PostUp=%s: %v", line, err)
	}
	s := r.Server
	words := []string{string(r.Hooks[0].Effect)}
	note := func(is bool, text string) {
		if is {
			words = append(words, text)
		}
	}
	note(len(s.NATRules) > 0, "nat "+ruleTexts(s.NATRules))
	note(len(s.ForwardRules) > 0, "forward "+ruleTexts(s.ForwardRules))
	note(s.NATToClients, "to clients")
	note(s.NAT4, "other IPv4")
	note(s.NAT6, "other IPv6")
	return strings.Join(words, "; ")
}

// firewallCases holds commands and their results. The parts between "|" may come in any order, except the first and the last part.
var firewallCases = map[string]string{
	"iptables|-t nat|-A POSTROUTING|-o eth0|-j MASQUERADE|":                                                               "masquerades; nat 0.0.0.0/0 on eth0",
	"iptables|-w 5|-t nat|-I POSTROUTING 1|-s 10.0.0.0/24|-o en+|-j MASQUERADE|":                                          "masquerades; nat 10.0.0.0/24 on en*",
	"iptables|--table=nat|--append POSTROUTING|--src=10.0.0.0/24|--jump=MASQUERADE --random|-m comment --comment '-o x'|": "masquerades; nat 10.0.0.0/24",
	"nft add rule ip wireguard chain|oifname eth0|counter packets 0 bytes 0|masquerade":                                   "masquerades; nat 0.0.0.0/0 on eth0",
	"ip6tables|-t nat|-A POSTROUTING|-o eth0|-j MASQUERADE|":                                                              "masquerades; nat ::/0 on eth0",
	"iptables|-t nat|-A POSTROUTING|-s 10.0.0.0/24|! -o eth1|-j MASQUERADE|":                                              "masquerades; nat 10.0.0.0/24 not on eth1",
	"iptables|-t nat|-A POSTROUTING|! -o wg0|-j MASQUERADE|":                                                              "masquerades; nat 0.0.0.0/0",
	"iptables|-t nat|-A POSTROUTING|-o $(uplink)|-j MASQUERADE|":                                                          "masquerades; nat 0.0.0.0/0 on ?",
	"iptables|-t nat|-A POSTROUTING|-j MASQUERADE|":                                                                       "masquerades; nat 0.0.0.0/0; to clients",
	"iptables|-t nat|-A POSTROUTING|-s 10.0.0.0/8|-j MASQUERADE|":                                                         "masquerades; nat 10.0.0.0/8; to clients",
	"iptables|-t nat|-A POSTROUTING|-s 192.168.0.0/24|-o %i|-j MASQUERADE|":                                               "manual; to clients",
	"iptables|-t nat|-A POSTROUTING|-d 10.0.0.0/24|-j SNAT --to 10.0.0.1|":                                                "manual; to clients",
	"iptables|-t nat|-A POSTROUTING|-s 10.0.0.0/25|-j MASQUERADE|":                                                        "restricts; other IPv4",
	"iptables|-t nat|-A POSTROUTING|! -s 10.0.0.0/24|-o eth0|-j MASQUERADE|":                                              "restricts; other IPv4",
	"iptables|-t nat|-A POSTROUTING|! -d 192.168.0.0/16|-j MASQUERADE|":                                                   "restricts; other IPv4",
	"ip6tables|-t nat|-A POSTROUTING|-p tcp|-o eth0|-j MASQUERADE|":                                                       "restricts; other IPv6",
	"iptables|-t nat|-A POSTROUTING|! -d 10.0.0.0/24|-j SNAT --to-source 192.0.2.1|":                                      "masquerades; nat 0.0.0.0/0 as 192.0.2.1",
	"iptables|-A FORWARD|-i wg0|-s 10.0.0.0/24|-o eth0|-j ACCEPT|":                                                        "manual; forward 10.0.0.0/24 on eth0",
	"iptables|-A FORWARD|-i wg0|-o wg0|-j ACCEPT|":                                                                        "manual",
	"iptables|-A FORWARD|-i eth0|-o wg0|-m state --state RELATED,ESTABLISHED|-j ACCEPT|":                                  "manual",
	"iptables|-A FORWARD|-i wg0|-p tcp --dport 22|-j ACCEPT|":                                                             "restricts",
	"iptables|-A FORWARD|-i wg0|-m socket|-j ACCEPT|":                                                                     "restricts",
	"iptables|-I INPUT|-p udp --dport 51820|-j ACCEPT|":                                                                   "manual",
	"iptables|-t mangle|-A FORWARD|-p tcp|-j TCPMSS --clamp-mss-to-pmtu|":                                                 "covered",
	"nft add rule inet nat post|iifname wg0|meta oifname eth0|counter|masquerade":                                         "masquerades; nat 0.0.0.0/0 on eth0, ::/0 on eth0",
	"nft add rule nat post|oif eth0|masquerade":                                                                           "masquerades; nat 0.0.0.0/0 on eth0",
	"nft add rule inet nat post|ip6 saddr fd00::/64|oifname != eth1|masquerade":                                           "masquerades; nat fd00::/64 not on eth1",
	"nft add rule ip nat post|ip saddr 10.0.0.0/24|oifname eth0|snat to 192.0.2.1":                                        "masquerades; nat 10.0.0.0/24 on eth0 as 192.0.2.1",
	"nft add rule ip nat post|oifname wg0|counter|masquerade":                                                             "manual; to clients",
	"nft add rule ip filter forward|iifname wg0|oifname eth0|accept":                                                      "manual; forward 0.0.0.0/0 on eth0",
	"ufw route allow|in on wg0|out on eth0|":                                                                              "manual; forward 0.0.0.0/0 on eth0, ::/0 on eth0",
	"firewall-cmd|--zone=public|--add-masquerade|":                                                                        "masquerades; nat 0.0.0.0/0 on ?",
}

func TestFirewallRulesInAnyOrder(t *testing.T) {
	for pattern, want := range firewallCases {
		if got := firewallOf(t, strings.ReplaceAll(pattern, "|", " ")); got != want {
			t.Errorf("%s is read as %q, want %q", pattern, got, want)
		}
	}
	seeded.Check(t, func(t *rapid.T) {
		pattern := rapid.SampledFrom(slices.Sorted(maps.Keys(firewallCases))).Draw(t, "command")
		parts := strings.Split(pattern, "|")
		options := parts[1 : len(parts)-1]
		copy(options, rapid.Permutation(options).Draw(t, "options"))
		if got := firewallOf(t, strings.Join(parts, " ")); got != firewallCases[pattern] {
			t.Errorf("%s is read as %q, want %q", parts, got, firewallCases[pattern])
		}
	})
}

func TestTooManyNATRulesAreUnknown(t *testing.T) {
	line := strings.Repeat("iptables -t nat -A POSTROUTING -o eth0 -j MASQUERADE;", api.MaxFirewallRules+1)
	got := firewallOf(t, line)
	if n := strings.Count(got, "eth0"); n != api.MaxFirewallRules {
		t.Errorf("Read keeps %d rules, want %d", n, api.MaxFirewallRules)
	}
	if !strings.HasSuffix(got, "other IPv4") {
		t.Errorf("the rules are read as %q, want other IPv4 NAT for the last rule", got)
	}
}

func TestOverriddenPortIsRemembered(t *testing.T) {
	opts := piped(confHead)
	opts.Port = 443
	r, err := Read("-", opts)
	must(t, err)
	if s := r.Server; s.Port != 443 || s.FormerPort != 51820 {
		t.Errorf("Read has the port %d and the former port %d, want 443 and 51820", s.Port, s.FormerPort)
	}
}
