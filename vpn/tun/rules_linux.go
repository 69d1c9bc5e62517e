package tun

import (
	"crypto/sha256"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"sigs.k8s.io/knftables"
)

// ipFamily holds what differs between IPv4 and IPv6 in rules and kernel settings.
type ipFamily struct {
	name       string // in "meta nfproto" and below /proc/sys/net
	header     string // in nft rules
	icmpErrors string // matches the ICMP errors that routers send
	master     string // the setting that switches forwarding on
	is         func(netip.Addr) bool
}

var ipFamilies = []ipFamily{
	{"ipv4", "ip", "icmp type { destination-unreachable, time-exceeded }", "net/ipv4/ip_forward", netip.Addr.Is4},
	{"ipv6", "ip6", "icmpv6 type { destination-unreachable, packet-too-big, time-exceeded }", "net/ipv6/conf/all/forwarding", netip.Addr.Is6},
}

// conf returns the directory with the family's settings of each interface.
func (f ipFamily) conf() string { return "net/" + f.name + "/conf/" }

// in matches packets whose address field is in one of the prefixes. It returns "" if none is of the family.
func (f ipFamily) in(field string, prefixes []netip.Prefix) string {
	var set []string // nft merges overlaps in an anonymous set
	for _, p := range ofFamily(prefixes, f.is) {
		set = append(set, p.Masked().String())
	}
	return matchSet(f.header+" "+field, set)
}

// notIn matches the family's packets whose address field is in none of the prefixes.
func (f ipFamily) notIn(field string, prefixes []netip.Prefix) string {
	if match := f.in(field+" !=", prefixes); match != "" {
		return match
	}
	return f.any()
}

// any matches all packets of the family.
func (f ipFamily) any() string { return "meta nfproto " + f.name }

// matchSet matches packets whose key is one of the elements. It returns "" if there are none.
func matchSet(key string, elements []string) string {
	if len(elements) == 0 {
		return ""
	}
	return key + " { " + strings.Join(elements, ", ") + " }"
}

// ruleList collects the rules of the table.
type ruleList []*knftables.Rule

// add appends a rule, unless one of its parts is "": a match against an empty set. The comment has a hash of the rule,
// by which it is recognized when it is read back.
func (l *ruleList) add(chain, purpose string, parts ...string) {
	if slices.Contains(parts, "") {
		return
	}
	rule := strings.Join(parts, " ")
	comment := fmt.Sprintf("%s %.4x", purpose, sha256.Sum256([]byte(rule)))
	*l = append(*l, &knftables.Rule{Chain: chain, Comment: &comment, Rule: rule})
}

// tunnelRules returns the rules for the packets and addresses of devices.
func tunnelRules(c Config) (l ruleList) {
	for _, direction := range []string{"oifname", "iifname"} {
		// "rt mtu" is the smaller route MTU of the two directions, less the headers. nft never raises a segment size.
		l.add("forward", "clamp MSS", direction, quoted(c.Name), "tcp flags & (syn | rst) == syn tcp option maxseg size set rt mtu")
	}
	// In IPv6 a program needs no privilege to send from any address (IP_FREEBIND), such as one of a routed network.
	l.add("output", "forged by a local user", "meta nfproto ipv6 oifname", quoted(c.Name), "meta skuid != 0 fib saddr type != local counter drop")
	for _, f := range ipFamilies {
		l.checkAddresses(c, f)
		l.masquerade(c, f)
	}
	return l
}

// checkAddresses keeps each side of the interface from using the addresses of the other side, and exempts routed networks
// from connection tracking.
func (l *ruleList) checkAddresses(c Config, f ipFamily) {
	tunnel, routed := quoted(c.Name), c.Networks.Routed
	fromTunnel, fromOutside := "iifname "+tunnel, "iifname != "+tunnel+` iifname != "lo"`
	inner := f.in("saddr", slices.Concat(c.Addresses, c.Masquerade, c.Networks.tunnelled()))
	var own []netip.Prefix
	for _, p := range c.Addresses {
		own = append(own, netip.PrefixFrom(p.Addr(), p.Addr().BitLen()))
	}
	l.add("prerouting", "sources of the host", fromTunnel, f.in("saddr", slices.Concat(c.Networks.Kept, c.Outside)), "drop")
	l.add("prerouting", "to routed networks", fromTunnel, f.in("daddr", routed), "fib daddr type != local notrack")
	l.add("prerouting", "from routed networks", f.in("saddr", routed), "fib daddr oifname", tunnel, "notrack")
	l.add("prerouting", "own address as source", f.in("saddr", own), fromOutside, "drop")
	l.add("prerouting", "own address from outside", f.in("daddr", own), fromOutside, f.notIn("saddr", routed), "jump inner")
	// The routing table decides, so what the host keeps outside the tunnel passes, and so does all once the interface is gone.
	l.add("prerouting", "device as source", inner, fromOutside, "fib saddr oifname", tunnel, "jump spoofed")

	// A provider's routers may have addresses in 100.64.0.0/10, and path MTU discovery needs their errors.
	l.add("spoofed", "errors of routers", f.icmpErrors, "fib daddr type local return")
	l.add("spoofed", "forged", f.any(), "counter drop")
	l.add("inner", "not for neighbours", f.any(), "counter drop")
}

// otherExitRules returns the rules that accept the addresses of devices from other exits of routed networks: on the
// interfaces that have an address in such a network, for this host and for what lies behind it. They precede tunnelRules.
func otherExitRules(n Networks, h hostLinks) (l ruleList) {
	routed := slices.Concat(n.Routed, n.RoutedByOthers)
	var names []string
	for name, addresses := range h.addresses {
		if slices.ContainsFunc(addresses, func(a netip.Addr) bool { return withinAny(a, routed) }) {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	for _, f := range ipFamilies {
		l.add("spoofed", "from another exit", matchSet("iifname", quotedAll(names)), f.in("daddr", routed), "return")
	}
	return l
}

// masquerade translates the sources of devices. NAT skips packets that belong to no tracked flow, so those are dropped.
func (l *ruleList) masquerade(c Config, f ipFamily) {
	tunnel := quoted(c.Name)
	sources := f.in("saddr", slices.Concat(c.Masquerade, c.Networks.tunnelled()))
	leaving := "iifname " + tunnel + " oifname != " + tunnel
	// Such a FIN comes from a device that has moved here. Without the reset it would retransmit for minutes.
	l.add("forward", "FIN of an unknown flow", leaving, "ct state invalid", sources, "tcp flags & (fin | rst) == fin reject with tcp reset")
	l.add("forward", "no NAT possible", leaving, "ct state invalid,untracked", sources, f.notIn("daddr", c.Networks.Routed), "drop")
	l.add("postrouting", "NAT", sources, f.notIn("saddr", c.Outside), "oifname !=", tunnel, "masquerade")
}
