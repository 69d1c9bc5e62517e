package tun

import (
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/google/nftables"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

// nat is the nft table of one interface. Its rules come from tunnelRules, transitRules and flowRules.
type nat struct {
	name  string // interface name
	table string

	written ruleList       // the rules in place after the last successful ensure
	sources []netip.Prefix // the prefixes that those rules masquerade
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
	baseChain("forward", nftables.ChainTypeFilter, nftables.ChainHookForward, nftables.ChainPriorityMangle),
	baseChain("output", nftables.ChainTypeFilter, nftables.ChainHookOutput, nftables.ChainPriorityMangle),
	baseChain("postrouting", nftables.ChainTypeNAT, nftables.ChainHookPostrouting, nftables.ChainPriorityNATSource),
	{Name: "admit"},   // first packets of flows from the tunnel
	{Name: "spoofed"}, // packets from outside with the source address of a device
	{Name: "inner"},   // packets from outside to the gateway's address in the tunnel
	{Name: "transit"}, // forwarded packets that neither come from a tunnel nor go into one
}

func baseChain(name string, kind nftables.ChainType, hook *nftables.ChainHook, priority *nftables.ChainPriority) nftables.Chain {
	return nftables.Chain{Name: name, Type: kind, Hooknum: hook, Priority: priority}
}

// ensure writes the table unless it already has these rules. damaged reports that the table was altered since the last call.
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
	sources := c.Networks.tunnelled() // excludes the host's own peers: a stateful firewall needs their flows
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
	// NAT is decided on a flow's first packet. Delete flows that began without the table, or they would never get a reply.
	for _, family := range []netlink.InetFamily{netlink.FAMILY_V4, netlink.FAMILY_V6} {
		if _, err := netlink.ConntrackDeleteFilters(netlink.ConntrackTable, family, devices); err != nil {
			c.Log.Debug("flows without NAT not removed", "error", err)
		}
	}
	return damaged, nil
}

// untranslated selects conntrack flows without NAT whose source is in fresh and whose destination is outside all.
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
		if err != nil || c.Hooknum != nil && (chain.Policy == nil || *chain.Policy != nftables.ChainPolicyAccept) {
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
