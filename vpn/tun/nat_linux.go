package tun

import (
	"context"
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

// nat is the nft table of one interface. Its rules come from tunnelRules, transitRules and flowRules.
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

// isGatewayTable reports whether a table is that of this or another gateway.
func isGatewayTable(t *nftables.Table) bool {
	return t.Family == nftables.TableFamilyINet && strings.HasPrefix(t.Name, "gatemesh")
}

// chains are those of the table.
var chains = []knftables.Chain{
	baseChain("prerouting", knftables.FilterType, knftables.PreroutingHook, knftables.RawPriority),
	baseChain("flows", knftables.FilterType, knftables.PreroutingHook, knftables.ManglePriority), // after connection tracking
	baseChain("forward", knftables.FilterType, knftables.ForwardHook, knftables.ManglePriority),
	baseChain("output", knftables.FilterType, knftables.OutputHook, knftables.ManglePriority),
	baseChain("postrouting", knftables.NATType, knftables.PostroutingHook, knftables.SNATPriority),
	{Name: "admit"},   // first packets of flows from the tunnel
	{Name: "spoofed"}, // packets from outside with the source address of a device
	{Name: "inner"},   // packets from outside to the gateway's address in the tunnel
	{Name: "transit"}, // forwarded packets that neither come from a tunnel nor go into one
}

func baseChain(name string, kind knftables.BaseChainType, hook knftables.BaseChainHook, priority knftables.BaseChainPriority) knftables.Chain {
	return knftables.Chain{Name: name, Type: &kind, Hook: &hook, Priority: &priority}
}

// ensure writes the table unless it has these rules. damaged reports that it was not as the last call had left it.
func (n *nat) ensure(c Config, rules []*knftables.Rule) (damaged bool, err error) {
	if n.holds(rules) {
		return false, nil
	}
	if damaged = !n.holds(n.written); damaged {
		n.sources = nil
	}
	if err := n.install(rules); err != nil {
		return damaged, err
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
		return damaged, nil
	}
	// NAT is decided at a flow's first packet, so one that began without the table would stay unanswered while it tries.
	for _, family := range []netlink.InetFamily{netlink.FAMILY_V4, netlink.FAMILY_V6} {
		if _, err := netlink.ConntrackDeleteFilters(netlink.ConntrackTable, family, devices); err != nil {
			c.Log.Debug("flows without NAT not removed", "error", err)
		}
	}
	return damaged, nil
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
	same := func(h *nftables.Rule, r *knftables.Rule) bool { return hasComment(h, *r.Comment) }
	for _, c := range chains {
		chain, err := s.conn.ListChain(table, c.Name)
		if err != nil || c.Hook != nil && (chain.Policy == nil || *chain.Policy != nftables.ChainPolicyAccept) {
			return false
		}
		want := slices.DeleteFunc(slices.Clone(rules), func(r *knftables.Rule) bool { return r.Chain != c.Name })
		if !slices.EqualFunc(s.rules(table, c.Name), want, same) {
			return false
		}
	}
	return true
}

// install writes the table in one transaction and replaces one of the same name.
func (n *nat) install(rules []*knftables.Rule) error {
	if err := n.run(n.transaction(rules)); err != nil {
		return fmt.Errorf("write nft table %s: %w", n.table, err)
	}
	return nil
}

func (n *nat) transaction(rules []*knftables.Rule) *knftables.Transaction {
	tx := n.nft.NewTransaction()
	n.replace(tx)
	tx.Add(&knftables.Table{Comment: knftables.PtrTo("managed by gatemesh")})
	for _, f := range ipFamilies {
		tx.Add(f.flowSet())
		tx.Add(f.rateSet())
	}
	for _, c := range chains {
		tx.Add(&c)
	}
	for _, r := range rules {
		tx.Add(r)
	}
	return tx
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

// removeTable deletes the table of an interface, if there is one.
func removeTable(name string) error {
	n, err := newNAT(name)
	if err != nil {
		return err
	}
	return n.remove()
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
