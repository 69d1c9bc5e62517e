package tun

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"net/netip"
	"os/exec"
	"slices"
	"strings"
	"time"

	"github.com/google/nftables"
	"github.com/vishvananda/netlink"
	"sigs.k8s.io/knftables"
)

// nftTimeout bounds one call of nft, which takes milliseconds.
const nftTimeout = 30 * time.Second

// nat is the nft table of one interface:
//
//	table inet gatemesh0 {
//		chain prerouting { # only with Networks.Routed or Kept
//			type filter hook prerouting priority raw;
//			ip daddr { 10.99.0.0/24 } iifname "gatemesh0" fib daddr type != local notrack
//			ip saddr { 10.99.0.0/24 } fib daddr oifname "gatemesh0" notrack
//		}
//		chain forward {
//			type filter hook forward priority mangle;
//			oifname "gatemesh0" tcp flags & (syn | rst) == syn tcp option maxseg size set rt mtu
//			iifname "gatemesh0" tcp flags & (syn | rst) == syn tcp option maxseg size set rt mtu
//		}
//		chain postrouting {
//			type nat hook postrouting priority srcnat;
//			ip saddr 100.64.0.0/10 oifname != "gatemesh0" masquerade
//		}
//	}
//
// "rt mtu" is the smaller route MTU of the two directions without the headers, so both SYN and SYN-ACK respect the
// tunnel's MTU. nft never raises a segment size.
type nat struct {
	name  string // of the interface
	table string
	nft   knftables.Interface

	written []*knftables.Rule // by the last ensure that succeeded
	sources []netip.Prefix    // that those masquerade
}

// tableOf returns the name of an interface's table.
func tableOf(name string) string {
	if strings.HasPrefix(name, "gatemesh") {
		return name
	}
	return "gatemesh-" + name
}

// newNAT finds the program nft. It changes nothing.
func newNAT(name string) (*nat, error) {
	n := &nat{name: name, table: tableOf(name)}
	var err error
	n.nft, err = knftables.New(knftables.InetFamily, n.table)
	if errors.Is(err, exec.ErrNotFound) {
		return nil, fmt.Errorf("%w: no program nft in PATH (install nftables 1.0.1 or later)", ErrUnsupported)
	}
	if err != nil {
		return nil, fmt.Errorf("find nft: %w", nftError{err})
	}
	return n, nil
}

// rules returns the rules of the table. Their comments tell them apart when they are read back.
func (n *nat) rules(masquerade []netip.Prefix) (rules []*knftables.Rule) {
	for _, direction := range []string{"oifname", "iifname"} {
		rules = append(rules, &knftables.Rule{Chain: "forward", Comment: new("MSS by " + direction), Rule: knftables.Concat(
			direction, quoted(n.name), "tcp flags & (syn | rst) == syn tcp option maxseg size set rt mtu",
		)})
	}
	for _, p := range masquerade {
		family := "ip6"
		if p.Addr().Is4() {
			family = "ip"
		}
		rules = append(rules, &knftables.Rule{Chain: "postrouting", Comment: new("NAT of " + p.String()), Rule: knftables.Concat(
			family, "saddr", p.Masked(), "oifname !=", quoted(n.name), "masquerade",
		)})
	}
	return rules
}

// networkRules returns the further rules for networks, by chain.
func (n *nat) networkRules(networks Networks) (rules []*knftables.Rule) {
	tunnel := quoted(n.name)
	for _, r := range []struct {
		chain, what, field string
		prefixes           []netip.Prefix
		rest               string
	}{
		{"postrouting", "NAT of branches", "saddr", networks.tunnelled(), "oifname != " + tunnel + " masquerade"},
		{"prerouting", "sources of the host", "saddr", networks.Kept, "iifname " + tunnel + " drop"},
		{"prerouting", "to routed networks", "daddr", networks.Routed, "iifname " + tunnel + " fib daddr type != local notrack"},
		{"prerouting", "from routed networks", "saddr", networks.Routed, "fib daddr oifname " + tunnel + " notrack"},
	} {
		for _, family := range []string{"ip", "ip6"} {
			var set []string // nft merges overlaps in a set without a name
			for _, p := range r.prefixes {
				if p.Addr().Is4() == (family == "ip") {
					set = append(set, p.String())
				}
			}
			if len(set) > 0 {
				rule := knftables.Concat(family, r.field, "{", strings.Join(set, ", "), "}", r.rest)
				comment := fmt.Sprintf("%s %.8x", r.what, sha256.Sum256([]byte(rule)))
				rules = append(rules, &knftables.Rule{Chain: r.chain, Comment: &comment, Rule: rule})
			}
		}
	}
	return rules
}

// ensure writes the table unless it is as wanted.
func (n *nat) ensure(c Config) (changed bool, err error) {
	rules := append(n.rules(c.Masquerade), n.networkRules(c.Networks)...)
	if n.holds(rules) {
		return false, nil
	}
	if !n.holds(n.written) {
		n.sources = nil
	}
	if err := n.install(rules); err != nil {
		return false, err
	}
	sources := c.Networks.tunnelled() // without the host's own peers: a stateful firewall needs their flows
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
		return true, nil
	}
	// NAT is decided at a flow's first packet, so one that began without the table would stay unanswered while it tries.
	for _, family := range []netlink.InetFamily{netlink.FAMILY_V4, netlink.FAMILY_V6} {
		if _, err := netlink.ConntrackDeleteFilters(netlink.ConntrackTable, family, devices); err != nil {
			c.Log.Debug("flows without NAT not removed", "error", err)
		}
	}
	return true, nil
}

// untranslated selects the flows that lead from a fresh prefix out of all prefixes without NAT.
type untranslated struct{ all, fresh []netip.Prefix }

// MatchConntrackFlow implements netlink.CustomConntrackFilter.
func (u untranslated) MatchConntrackFlow(f *netlink.ConntrackFlow) bool {
	src, _ := netip.AddrFromSlice(f.Forward.SrcIP)
	dst, _ := netip.AddrFromSlice(f.Forward.DstIP)
	return withinAny(src.Unmap(), u.fresh) && !withinAny(dst.Unmap(), u.all) &&
		f.Reverse.DstIP.Equal(f.Forward.SrcIP) && f.Reverse.SrcIP.Equal(f.Forward.DstIP)
}

// holds reports whether the table is in force, with these rules and no others.
func (n *nat) holds(rules []*knftables.Rule) bool {
	s, err := openRuleset()
	if err != nil {
		return false
	}
	defer s.close()
	table, err := s.conn.ListTableOfFamily(n.table, nftables.TableFamilyINet)
	if err != nil || table.Flags != 0 { // dormant, or owned by another program
		return false
	}
	var have []*nftables.Rule
	for _, name := range []string{"forward", "postrouting", "prerouting"} {
		chain, err := s.conn.ListChain(table, name)
		if err != nil && name == "prerouting" { // it exists only with rules
			continue
		}
		if err != nil || chain.Policy == nil || *chain.Policy != nftables.ChainPolicyAccept {
			return false
		}
		have = append(have, s.rules(table, name)...)
	}
	return slices.EqualFunc(have, rules, func(h *nftables.Rule, r *knftables.Rule) bool { return hasComment(h, *r.Comment) })
}

// install writes the table in one transaction and replaces one of the same name.
func (n *nat) install(rules []*knftables.Rule) error {
	tx := n.nft.NewTransaction()
	n.replace(tx)
	tx.Add(&knftables.Table{Comment: knftables.PtrTo("gatemesh: removed when the gateway stops")})

	tx.Add(&knftables.Chain{
		Name:     "forward",
		Type:     knftables.PtrTo(knftables.FilterType),
		Hook:     knftables.PtrTo(knftables.ForwardHook),
		Priority: knftables.PtrTo(knftables.ManglePriority),
	})
	tx.Add(&knftables.Chain{
		Name:     "postrouting",
		Type:     knftables.PtrTo(knftables.NATType),
		Hook:     knftables.PtrTo(knftables.PostroutingHook),
		Priority: knftables.PtrTo(knftables.SNATPriority),
	})
	if slices.ContainsFunc(rules, func(r *knftables.Rule) bool { return r.Chain == "prerouting" }) {
		tx.Add(&knftables.Chain{
			Name:     "prerouting",
			Type:     knftables.PtrTo(knftables.FilterType),
			Hook:     knftables.PtrTo(knftables.PreroutingHook),
			Priority: knftables.PtrTo(knftables.RawPriority),
		})
	}
	for _, r := range rules {
		tx.Add(r)
	}
	if err := n.run(tx); err != nil {
		return fmt.Errorf("write nft table %s: %w", n.table, err)
	}
	return nil
}

// remove deletes the table. It is no error if there is none.
func (n *nat) remove() error {
	tx := n.nft.NewTransaction()
	n.replace(tx)
	if err := n.run(tx); err != nil {
		return fmt.Errorf("delete nft table %s: %w", n.table, err)
	}
	return nil
}

// replace deletes the table if it exists. (nft destroy needs 1.0.8.)
func (n *nat) replace(tx *knftables.Transaction) {
	tx.Add(&knftables.Table{})
	tx.Delete(&knftables.Table{})
}

func (n *nat) run(tx *knftables.Transaction) error {
	ctx, cancel := context.WithTimeout(context.Background(), nftTimeout)
	defer cancel()
	if err := n.nft.Run(ctx, tx); err != nil {
		return nftError{err}
	}
	return nil
}

// nftError shows the first line of nft's message; the others repeat the input.
type nftError struct{ err error }

func (e nftError) Error() string {
	line, _, _ := strings.Cut(e.err.Error(), "\n")
	return line
}

func (e nftError) Unwrap() error { return e.err }

func quoted(name string) string { return `"` + name + `"` }
