package tun

import (
	"crypto/sha256"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/google/nftables"
	"golang.org/x/sys/unix"
)

// ipFamily holds what differs between IPv4 and IPv6 in rules and kernel settings.
type ipFamily struct {
	name   string // in "meta nfproto" and below /proc/sys/net
	master string // the global forwarding sysctl
	is     func(netip.Addr) bool

	number       byte   // in "meta nfproto"
	header       string // header keyword in nft syntax
	sourceOffset uint32 // offset of the source address; the destination follows
	addressType  nftables.SetDatatype
	icmpErrors   term // matches the ICMP errors that routers send
}

var ipFamilies = []ipFamily{
	{
		name: "ipv4", master: "net/ipv4/ip_forward", is: netip.Addr.Is4,
		number: unix.NFPROTO_IPV4, header: "ip", sourceOffset: 12, addressType: nftables.TypeIPAddr,
		icmpErrors: icmpTypes("icmp type { destination-unreachable, time-exceeded }",
			unix.NFPROTO_IPV4, unix.IPPROTO_ICMP, nftables.TypeICMPType, 3, 11),
	},
	{
		name: "ipv6", master: "net/ipv6/conf/all/forwarding", is: netip.Addr.Is6,
		number: unix.NFPROTO_IPV6, header: "ip6", sourceOffset: 8, addressType: nftables.TypeIP6Addr,
		icmpErrors: icmpTypes("icmpv6 type { destination-unreachable, packet-too-big, time-exceeded }",
			unix.NFPROTO_IPV6, unix.IPPROTO_ICMPV6, nftables.TypeICMP6Type, 1, 2, 3),
	},
}

// conf returns the sysctl directory with the family's per-interface settings.
func (f ipFamily) conf() string { return "net/" + f.name + "/conf/" }

// rule is a rule of the gateway's nft table.
type rule struct {
	chain   string
	comment string // identifies the rule when it is read back
	text    string // all terms in nft syntax
	terms   []term
}

type ruleList []rule

// add appends a rule, unless one of its terms matches against an empty set. The rule's comment is purpose plus a hash of its
// text.
func (l *ruleList) add(chain, purpose string, terms ...term) {
	var texts []string
	for _, t := range terms {
		if t.text == "" {
			return
		}
		texts = append(texts, t.text)
	}
	text := strings.Join(texts, " ")
	*l = append(*l, rule{chain, fmt.Sprintf("%s %.4x", purpose, sha256.Sum256([]byte(text))), text, terms})
}

// texts maps the comment of each rule to its text.
func (l ruleList) texts() map[string]string {
	texts := make(map[string]string, len(l))
	for _, r := range l {
		texts[r.comment] = r.text
	}
	return texts
}

// tunnelRules returns the rules for the packets and addresses of devices.
func tunnelRules(c Config) (l ruleList) {
	for _, direction := range []linkField{oifname, iifname} {
		// "rt mtu" is the smaller route MTU of the two directions, minus the headers. The kernel never raises an MSS.
		l.add("forward", "clamp MSS", direction.match(is, c.Name), tcpSyn, clampToRoute)
	}
	// With IP_FREEBIND, an unprivileged program can send from any IPv6 address, including addresses in routed networks.
	ipv6 := ipFamilies[1]
	l.add("output", "forged by a local user", ipv6.any(), oifname.match(is, c.Name), notOfRoot, saddr.local(isNot), counter, drop)
	for _, f := range ipFamilies {
		l.checkAddresses(c, f)
		l.masquerade(c, f)
	}
	return l
}

// checkAddresses adds anti-spoofing rules for both sides of the interface, and exempts routed networks from connection tracking.
func (l *ruleList) checkAddresses(c Config, f ipFamily) {
	routed := c.Networks.Routed
	fromTunnel, notFromTunnel, notFromHost := iifname.match(is, c.Name), iifname.match(isNot, c.Name), iifname.match(isNot, "lo")
	inner := f.in(saddr, slices.Concat(c.Addresses, c.Masquerade, c.Networks.tunnelled()))
	var own []netip.Prefix
	for _, p := range c.Addresses {
		own = append(own, netip.PrefixFrom(p.Addr(), p.Addr().BitLen()))
	}
	l.add("prerouting", "sources of the host", fromTunnel, f.in(saddr, slices.Concat(c.Networks.Kept, c.Outside)), drop)
	l.add("prerouting", "to routed networks", fromTunnel, f.in(daddr, routed), daddr.local(isNot), notrack)
	l.add("prerouting", "from routed networks", f.in(saddr, routed), daddr.routedTo(c.Name), notrack)
	l.add("prerouting", "own address as source", f.in(saddr, own), notFromTunnel, notFromHost, drop)
	l.add("prerouting", "own address from outside", f.in(daddr, own), notFromTunnel, notFromHost, f.notIn(saddr, routed), jump("inner"))
	// Match by route lookup, so that addresses routed outside the tunnel pass, and everything passes once the interface is gone.
	l.add("prerouting", "device as source", inner, notFromTunnel, notFromHost, saddr.routedTo(c.Name), jump("spoofed"))

	// A provider's routers may have addresses in 100.64.0.0/10, and path MTU discovery needs their errors.
	l.add("spoofed", "errors of routers", f.icmpErrors, daddr.local(is), returnToCaller)
	// WireGuard authenticates these datagrams, and the replies take the bypass.
	l.add("spoofed", "routers of branches", f.in(saddr, c.Networks.tunnelled()), udpTo(c.Port), daddr.local(is), returnToCaller)
	l.add("spoofed", "forged", f.any(), counter, drop)
	l.add("inner", "not for neighbours", f.any(), counter, drop)
}

// otherExitRules returns the rules that accept packets with device addresses from other exits of a routed network. They apply on
// interfaces with an address in such a network, to local and forwarded packets. They must precede tunnelRules.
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
		l.add("spoofed", "from another exit", iifname.in(names), f.in(daddr, routed), returnToCaller)
	}
	return l
}

// masquerade adds the source NAT rules for devices. NAT skips packets outside a tracked flow, so those packets are dropped.
func (l *ruleList) masquerade(c Config, f ipFamily) {
	var translated []netip.Prefix
	for _, p := range slices.Concat(c.Masquerade, c.Networks.tunnelled()) {
		translated = append(translated, subtract(p, c.Networks.NoNAT)...)
	}
	sources := f.in(saddr, translated)
	fromTunnel, leaving := iifname.match(is, c.Name), oifname.match(isNot, c.Name)
	// Such a FIN comes from a device that has migrated to this gateway. Without a reset it would retransmit for minutes.
	l.add("forward", "FIN of an unknown flow", fromTunnel, leaving, ctInvalid, sources, tcpFin, rejectAsTCP)
	l.add("forward", "no NAT possible", fromTunnel, leaving, ctNoFlow, sources, f.notIn(daddr, c.Networks.Routed), drop)
	l.add("postrouting", "NAT", sources, f.notIn(saddr, c.Outside), leaving, masquerade)
}
