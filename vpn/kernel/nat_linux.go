package kernel

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"gatemesh/vpn/conntrack"
)

// nat is the nft table of one interface. Its rules come from replyRules, tunnelRules, transitRules and flowRules.
type nat struct {
	name  string // interface name
	table string

	written ruleList       // the rules installed by the last successful call to ensure
	sources []netip.Prefix // the prefixes that the installed rules masquerade
}

func tableOf(name string) string {
	if strings.HasPrefix(name, "gatemesh") {
		return name
	}
	return "gatemesh-" + name
}

func newNAT(name string) *nat { return &nat{name: name, table: tableOf(name)} }

// checkNftables returns an error if this process cannot write the rules that every gateway needs. It changes nothing.
func checkNftables() error {
	pool := []netip.Prefix{netip.MustParsePrefix("100.64.0.1/10")}
	return checkRules(tunnelRules(Config{Name: "check", Addresses: pool, Masquerade: pool}))
}

// checkRules installs rules in a dry run. The error wraps ErrUnsupported if the kernel lacks an nftables feature.
func checkRules(rules ruleList) error {
	switch err := newNAT("check").replacement(rules).check(); {
	case errors.Is(err, unix.EPROTONOSUPPORT), errors.Is(err, unix.EOPNOTSUPP), errors.Is(err, unix.EAFNOSUPPORT), errors.Is(err, unix.ENOENT):
		return fmt.Errorf("%w: the kernel is older than 5.2 or lacks a module of nftables, such as nf_tables, nft_chain_nat, "+
			"nft_masq, nft_fib_inet or nft_reject_inet: %w", ErrUnsupported, err)
	case err != nil:
		return fmt.Errorf("use nftables: %w", err)
	}
	return nil
}

// isGatewayTable reports whether t belongs to this or another gateway.
func isGatewayTable(t *nftables.Table) bool {
	return t.Family == nftables.TableFamilyINet && strings.HasPrefix(t.Name, "gatemesh")
}

// chains lists the chains of the gateway's nft table.
var chains = []nftables.Chain{
	baseChain("prerouting", nftables.ChainTypeFilter, nftables.ChainHookPrerouting, nftables.ChainPriorityRaw),
	baseChain("flows", nftables.ChainTypeFilter, nftables.ChainHookPrerouting, nftables.ChainPriorityMangle), // after connection tracking
	baseChain("input", nftables.ChainTypeFilter, nftables.ChainHookInput, nftables.ChainPriorityMangle),
	forwardChain,
	baseChain("output", nftables.ChainTypeFilter, nftables.ChainHookOutput, nftables.ChainPriorityMangle),
	// The first NAT rule that matches decides. A NAT address must come before a router's own masquerade rule.
	baseChain("nat_address", nftables.ChainTypeNAT, nftables.ChainHookPostrouting, new(*nftables.ChainPriorityNATSource-1)),
	postroutingChain,
	replyChain,
	{Name: "admit"},   // first packets of flows from the tunnel
	{Name: "spoofed"}, // packets from outside with the source address of a device
	{Name: "inner"},   // packets from outside to the gateway's address in the tunnel
	{Name: "transit"}, // forwarded packets that neither come from a tunnel nor go into one
}

// The chains that the table of open connections has too.
var (
	forwardChain     = baseChain("forward", nftables.ChainTypeFilter, nftables.ChainHookForward, nftables.ChainPriorityMangle)
	postroutingChain = baseChain("postrouting", nftables.ChainTypeNAT, nftables.ChainHookPostrouting, nftables.ChainPriorityNATSource)
	replyChain       = nftables.Chain{Name: "translated"} // packets of translated flows that neither come from a tunnel nor go into one
)

func baseChain(name string, kind nftables.ChainType, hook *nftables.ChainHook, priority *nftables.ChainPriority) nftables.Chain {
	return nftables.Chain{Name: name, Type: kind, Hooknum: hook, Priority: priority}
}

// ensure writes the table unless it already has these rules. The damaged result is true if something else has altered the table
// since the last call.
func (n *nat) ensure(c Config, rules ruleList) (damaged bool, err error) {
	if n.holds(rules) {
		n.written = rules // a killed process may have left the table
		return false, nil
	}
	if damaged = !n.holds(n.written); damaged {
		n.sources = nil
	}
	if err := n.install(rules); err != nil {
		return damaged, err
	}
	sources := c.Networks.tunnelled() // without Networks.Kept: a stateful firewall needs the conntrack entries of those hosts
	for _, p := range c.Masquerade {
		sources = append(sources, subtract(p.Masked(), c.Outside)...)
	}
	devices := untranslated{all: sources}
	for _, p := range sources {
		if !slices.Contains(n.sources, p) {
			devices.fresh = append(devices.fresh, p)
		}
	}
	if n.written, n.sources = rules, sources; len(devices.fresh) == 0 {
		return damaged, nil
	}
	// Delete the conntrack entries of device flows that began before the table existed. The kernel decides on NAT at a flow's first
	// packet, so these flows would stay untranslated and never get a reply.
	for _, family := range []netlink.InetFamily{netlink.FAMILY_V4, netlink.FAMILY_V6} {
		if _, err := netlink.ConntrackDeleteFilters(netlink.ConntrackTable, family, devices); err != nil {
			c.Log.Debug("cannot delete conntrack entries that were created without NAT", "error", err)
		}
	}
	return damaged, nil
}

// untranslated is a conntrack filter that matches flows without NAT. The flow's source must be in one of the prefixes in the field
// "fresh", and its destination must be outside all prefixes in the field "all".
type untranslated struct{ all, fresh []netip.Prefix }

// MatchConntrackFlow implements netlink.CustomConntrackFilter.
func (u untranslated) MatchConntrackFlow(f *netlink.ConntrackFlow) bool {
	src, _ := netip.AddrFromSlice(f.Forward.SrcIP)
	dst, _ := netip.AddrFromSlice(f.Forward.DstIP)
	return withinAny(src.Unmap(), u.fresh) && !withinAny(dst.Unmap(), u.all) &&
		f.Reverse.DstIP.Equal(f.Forward.SrcIP) && f.Reverse.SrcIP.Equal(f.Forward.DstIP)
}

// holds reports whether the table is active and has exactly these rules.
func (n *nat) holds(rules ruleList) bool {
	s, err := openRuleset()
	if err != nil {
		return false
	}
	defer s.close()
	table, err := s.conn.ListTableOfFamily(n.table, nftables.TableFamilyINet)
	if err != nil || table.Flags != 0 { // dormant, or owned by another program
		return false
	}
	same := func(h *nftables.Rule, r rule) bool { return hasComment(h, r.comment) }
	for _, c := range chains {
		chain, err := s.conn.ListChain(table, c.Name)
		if err != nil || (c.Hooknum != nil && (chain.Policy == nil || *chain.Policy != nftables.ChainPolicyAccept)) {
			return false
		}
		want := slices.DeleteFunc(slices.Clone(rules), func(r rule) bool { return r.chain != c.Name })
		if !slices.EqualFunc(s.rules(table, c.Name), want, same) {
			return false
		}
	}
	return true
}

// install atomically creates or replaces the table. If the kernel rejects it, the old table stays.
func (n *nat) install(rules ruleList) error {
	switch err := n.replacement(rules).commit(); {
	case errors.Is(err, unix.ENOENT):
		return fmt.Errorf("write nft table %s: %w (the kernel may lack a module, such as nft_fib_inet or nft_masq)", n.table, err)
	case errors.Is(err, unix.EMSGSIZE):
		return fmt.Errorf("write nft table %s: %w (raise net.core.wmem_max on the host)", n.table, err)
	case err != nil:
		return fmt.Errorf("write nft table %s: %w", n.table, err)
	}
	return nil
}

func (n *nat) replacement(rules ruleList) *batch {
	b := &batch{table: n.table}
	b.deleteTable()
	b.addTable()
	for _, f := range ipFamilies {
		b.addSet(f.flowSet())
		b.addSet(f.rateSet())
	}
	for _, c := range chains {
		b.addChain(c)
	}
	for _, r := range rules {
		b.addRule(r)
	}
	return b
}

// remove deletes the table. It is no error if there is none.
func (n *nat) remove() error {
	b := batch{table: n.table}
	b.deleteTable()
	if err := b.commit(); err != nil {
		return fmt.Errorf("delete nft table %s: %w", n.table, err)
	}
	return nil
}

// removeTable deletes the table of an interface, if there is one.
func removeTable(name string) error { return newNAT(name).remove() }

// ipFamily holds what differs between IPv4 and IPv6 in rules and kernel settings.
type ipFamily struct {
	name   string // name in "meta nfproto" and directory name below /proc/sys/net
	master string // the global forwarding sysctl
	is     func(netip.Addr) bool

	number       byte   // numeric value of "meta nfproto"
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

// add appends a rule, unless one of the terms matches against an empty set. The rule's comment consists of the purpose argument
// and a hash of the rule's text.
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
	// Drop IPv6 packets into the tunnel that an unprivileged local program sends from a foreign address. With IP_FREEBIND, such a
	// program can use any IPv6 source address, including an address in a routed network.
	ipv6 := ipFamilies[1]
	l.add("output", "forged by a local user", ipv6.any(), oifname.match(is, c.Name), notOfRoot, saddr.local(isNot), counter, drop)
	for _, f := range ipFamilies {
		l.checkAddresses(c, f)
		l.masquerade(c, f)
		l.guardNATAddresses(c, f)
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
	// Treat a packet from outside as spoofed if the host routes its source into the tunnel. A route lookup has two advantages over
	// matching the prefixes alone. An address within the prefixes still passes if the host routes it elsewhere, and the rule stops
	// matching once the interface is deleted.
	l.add("prerouting", "device as source", inner, notFromTunnel, notFromHost, saddr.routedTo(c.Name), jump("spoofed"))

	// Let ICMP errors for the host pass, because path MTU discovery needs them. They can look spoofed: a provider's routers may have
	// addresses in 100.64.0.0/10, like devices.
	l.add("spoofed", "errors of routers", f.icmpErrors, daddr.local(is), returnToCaller)
	// Accept WireGuard datagrams from branch routers. WireGuard authenticates them, and the bypass rules keep the replies out of
	// the tunnel.
	l.add("spoofed", "routers of branches", f.in(saddr, c.Networks.tunnelled()), udpTo(c.Port), daddr.local(is), returnToCaller)
	l.add("spoofed", "forged", f.any(), counter, drop)
	l.add("inner", "not for neighbours", f.any(), counter, drop)
}

// otherExitRules returns the rules that accept device packets which another exit has sent into a routed network. These packets
// arrive from outside the tunnel with a device's source address, so they look spoofed. The rules apply on interfaces that have
// an address in such a network, to both local and forwarded packets. They must precede the rules from tunnelRules.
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

// masquerade adds the source NAT rules for devices. It also adds a rule that drops packets that belong to no tracked flow,
// because NAT would not translate them.
func (l *ruleList) masquerade(c Config, f ipFamily) {
	var translated []netip.Prefix
	for _, p := range slices.Concat(c.Masquerade, c.Networks.tunnelled()) {
		translated = append(translated, subtract(p, c.Networks.NoNAT)...)
	}
	sources := f.in(saddr, translated)
	fromTunnel, leaving := iifname.match(is, c.Name), oifname.match(isNot, c.Name)
	// A FIN of an unknown flow comes from a device that has migrated to this gateway. Without a reset, the device would
	// retransmit the FIN for minutes.
	l.add("forward", "FIN of an unknown flow", fromTunnel, leaving, ctInvalid, sources, tcpFin, rejectAsTCP)
	l.add("forward", "no NAT possible", fromTunnel, leaving, ctNoFlow, sources, f.notIn(daddr, c.Networks.Routed), drop)
	// Only flows from the tunnel get the label. The table of a killed gateway also translates the flows of another tunnel with the
	// same pool, and replyRules must not drop their replies. Before Linux 5.5, postrouting cannot match the input interface.
	if !c.noLabels {
		l.add("forward", "label", fromTunnel, ctUnconfirmed, leaving, sources, setLabel(conntrack.Translated))
	}
	translate := func(chain, purpose string, terms ...term) {
		l.add(chain, purpose, append([]term{sources, f.notIn(saddr, c.Outside), leaving}, terms...)...)
	}
	for _, n := range c.Networks.NATAddresses {
		if f.is(n.Address) {
			translate("nat_address", "NAT address", f.in(daddr, n.To), isTCP, f.snat(n.Address))
			translate("nat_address", "NAT address", f.in(daddr, n.To), isUDP, f.snat(n.Address))
		}
	}
	translate("postrouting", "NAT", masquerade)
}

// guardNATAddresses drops the packets for a NAT address whose mapping has not been copied here yet. The host would answer such a
// segment with a reset, and such a datagram would take the port away from its flow.
func (l *ruleList) guardNATAddresses(c Config, f ipFamily) {
	var addresses []netip.Prefix
	for _, n := range c.Networks.NATAddresses {
		addresses = append(addresses, netip.PrefixFrom(n.Address, n.Address.BitLen()))
	}
	to := f.in(daddr, addresses)
	l.add("input", "devices", to, udpTo(c.Port), accept)
	l.add("input", "segment without a mapping", to, toNATPorts("tcp", unix.IPPROTO_TCP), tcpWithoutBareSyn, ctNewOrInvalid, counter, drop)
	l.add("input", "datagram without a mapping", to, toNATPorts("udp", unix.IPPROTO_UDP), ctNewOrInvalid, counter, drop)
}

// Flow limits. All flows share the host's conntrack table, and flows to the same server share 64,000 NAT ports.
const (
	maxKernelFlows = 8192               // maximum flows per address, an eighth of the NAT ports
	maxBranchFlows = 4 * maxKernelFlows // maximum flows per branch and address family
	maxSources     = 1 << 18            // maximum number of addresses with active flows, per family
)

// flowLimits holds the maximum number of tracked flows per address, and per branch and address family.
type flowLimits struct{ address, branch int }

// flowLimitsFor returns the limits for a conntrack table of the given size. A device gets at most half of the table, counting
// both address families.
func flowLimitsFor(size int) flowLimits {
	return flowLimits{min(maxKernelFlows, size/4), min(maxBranchFlows, size/4)}
}

func hostFlowLimits() flowLimits {
	text, _ := readSysctl("net/netfilter/nf_conntrack_max") // missing until the conntrack module is loaded
	if size, err := strconv.Atoi(text); err == nil && size > 0 {
		return flowLimitsFor(size)
	}
	return flowLimits{maxKernelFlows, maxBranchFlows}
}

// DroppedFlows returns the number of packets from the named interface that were dropped because they would have opened a flow
// beyond the flow limits. The count restarts whenever the interface's nft table is written. DroppedFlows returns 0 if the table
// cannot be read.
func DroppedFlows(name string) (packets uint64) {
	s, err := openRuleset()
	if err != nil {
		return 0
	}
	defer s.close()
	for _, r := range s.rules(&nftables.Table{Family: nftables.TableFamilyINet, Name: tableOf(name)}, "admit") {
		for _, e := range r.Exprs {
			if counter, ok := e.(*expr.Counter); ok {
				packets += counter.Packets
			}
		}
	}
	return packets
}

// flowSet returns the set in which the kernel counts the flows of each address.
func (f ipFamily) flowSet() setHead {
	return setHead{name: "flows_" + f.name, keyType: f.addressType, flags: unix.NFT_SET_EVAL, size: maxSources}
}

// rateSet returns the set in which the kernel tracks each address's rate of new flows.
func (f ipFamily) rateSet() setHead {
	s := f.flowSet()
	s.name, s.flags, s.timeout = "rate_"+f.name, s.flags|unix.NFT_SET_TIMEOUT, time.Minute
	return s
}

// tooFast matches new flows above a rate of limit/4 per second, with a burst of limit flows. The rate is limited because "ct
// count" walks the list of a source's flows for each new flow. A source at its flow limit could otherwise delay the packets of
// all devices.
func tooFast(limit int) term {
	rate := max(min(limit, maxKernelFlows)/4, 1)
	return newTerm(fmt.Sprintf("limit rate over %d/second burst %d packets", rate, limit),
		&expr.Limit{Type: expr.LimitTypePkts, Over: true, Rate: uint64(rate), Unit: expr.LimitTimeSecond, Burst: uint32(limit)})
}

func flowsUpTo(limit int) term {
	return newTerm(fmt.Sprintf("ct count %d", limit), &expr.Connlimit{Count: uint32(limit)})
}

func flowsOver(limit int) term {
	return newTerm(fmt.Sprintf("ct count over %d", limit), &expr.Connlimit{Count: uint32(limit), Flags: expr.NFT_CONNLIMIT_F_INV})
}

// perSource applies the limit term to each source address separately, keeping the state in set s. If s has a timeout, each
// packet renews the timeout of its address.
func (f ipFamily) perSource(s setHead, limit term) term {
	verb, operation := "add", uint32(unix.NFT_DYNSET_OP_ADD)
	if s.timeout > 0 {
		verb, operation = "update", unix.NFT_DYNSET_OP_UPDATE
	}
	return term{
		text: fmt.Sprintf("%s @%s { %s saddr %s }", verb, s.name, f.header, limit.text), family: f.number,
		exprs: []expr.Any{f.loadAddress(saddr), &expr.Dynset{SrcRegKey: 1, SetName: s.name, Operation: operation, Exprs: limit.exprs}},
	}
}

// flowRules returns the rules that enforce the flow limits by dropping the first packet of each excess flow from the tunnel. The
// rules recognize a first packet by its unconfirmed conntrack entry. They do not use "ct state new", which would also match later
// packets of an admitted flow until that flow receives a reply.
func flowRules(c Config, limits flowLimits) (l ruleList) {
	l.add("flows", "first packets", iifname.match(is, c.Name), ctUnconfirmed, jump("admit"))
	for _, f := range ipFamilies {
		for _, networks := range c.Networks.ByDevice {
			l.add("admit", "rate of a branch", f.in(saddr, networks), tooFast(limits.branch), counter, drop)
			l.add("admit", "limit of a branch", f.in(saddr, networks), flowsOver(limits.branch), counter, drop)
		}
		// Keep branches out of the per-address set: a branch could fill it, and then no other address could start a flow.
		l.add("admit", "within the limit of a branch", f.in(saddr, slices.Concat(c.Networks.ByDevice...)), accept)
		l.add("admit", "rate of an address", f.perSource(f.rateSet(), tooFast(limits.address)), counter, drop)
		l.add("admit", "within the limit", f.perSource(f.flowSet(), flowsUpTo(limits.address)), accept)
	}
	l.add("admit", "limit of an address", counter, drop)
	return l
}

// checkFlowRules returns an error if the kernel cannot count flows. It changes nothing.
func (n *nat) checkFlowRules() error {
	return n.replacement(flowRules(Config{Name: n.name}, flowLimits{1, 1})).check()
}
