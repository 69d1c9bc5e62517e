package tun

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

func hostSections(h Host) []section {
	all := []section{{"routes", describeRoutes}, {"sysctl", describeSysctls}}
	if h.Interface == "" {
		return all
	}
	return append(all,
		section{"the gateway's nft table", func() ([]string, error) { return describeTable(h) }},
		section{"forward chains, and the gateway's rules in them", func() ([]string, error) { return describeChains(h.Interface) }})
}

func describeRoutes() (lines []string, err error) {
	for _, family := range []int{netlink.FAMILY_V4, netlink.FAMILY_V6} {
		routes, names, failure := otherRoutes(family, "")
		err = errors.Join(err, failure)
		for _, r := range routes {
			dst, ok := prefixOf(r.Dst)
			if !ok {
				dst = netip.PrefixFrom(netip.IPv6Unspecified(), 0)
			}
			if r.Table != unix.RT_TABLE_LOCAL {
				lines = append(lines, fmt.Sprintf("%s metric %d", routeText(r, dst, names), r.Priority))
			}
		}
	}
	return lines, err
}

func describeSysctls() (lines []string, err error) {
	v4, err := readConf("net/ipv4/conf/")
	v6, _ := readConf("net/ipv6/conf/") // a host may have no IPv6
	keys := []string{
		"kernel/osrelease", "net/ipv4/ip_forward", "net/ipv4/conf/all/rp_filter", "net/ipv4/ping_group_range",
		"net/ipv6/conf/all/disable_ipv6", "net/core/rmem_max", "net/core/wmem_max",
		"net/netfilter/nf_conntrack_count", "net/netfilter/nf_conntrack_max",
	}
	for _, key := range slices.Concat(keys, slices.Sorted(maps.Keys(v4)), slices.Sorted(maps.Keys(v6))) {
		if value, err := readSysctl(key); err == nil { // some kernels lack some keys
			lines = append(lines, strings.ReplaceAll(key, "/", " ")+" = "+value)
		}
	}
	return lines, err
}

// describeTable returns the chains and rules that the kernel has in the gateway's table.
func describeTable(h Host) (lines []string, err error) {
	s, err := openRuleset()
	if err != nil {
		return nil, err
	}
	defer s.close()
	table, err := s.conn.ListTableOfFamily(tableOf(h.Interface), nftables.TableFamilyINet)
	if err != nil {
		return nil, fmt.Errorf("read nft table %s: %w", tableOf(h.Interface), err)
	}
	if table.Flags != 0 {
		lines = append(lines, "the table is dormant, or owned by another program")
	}
	found, err := s.conn.ListChainsOfTableFamily(table.Family)
	s.fail("chains", err)
	for _, c := range found {
		if c.Table.Name != table.Name {
			continue
		}
		lines = append(lines, "chain "+c.Name+describePolicy(c.Policy))
		for _, r := range s.rules(table, c.Name) {
			lines = append(lines, "\t"+describeRule(r, h.RuleTexts))
		}
	}
	return lines, s.err
}

func describePolicy(p *nftables.ChainPolicy) string {
	switch {
	case p == nil: // not a base chain
		return ""
	case *p == nftables.ChainPolicyAccept:
		return ", policy accept"
	}
	return ", policy drop"
}

// describeRule formats a rule and its counter. It strips quotes, because quoted text in logs marks untrusted input.
func describeRule(r *nftables.Rule, texts map[string]string) string {
	const header = 2 // type and length
	comment := string(bytes.TrimSuffix(r.UserData[min(header, len(r.UserData)):], []byte{0}))
	text, ok := texts[comment]
	if !ok {
		return "a rule that this gateway has not written"
	}
	line := strings.ReplaceAll(text, `"`, "") + " # " + comment
	for _, e := range r.Exprs {
		if c, ok := e.(*expr.Counter); ok {
			line += fmt.Sprintf(", %d packets", c.Packets)
		}
	}
	return line
}

func describeChains(name string) (lines []string, err error) {
	s, err := openRuleset()
	if err != nil {
		return nil, err
	}
	defer s.close()
	for _, c := range s.forwardChains() {
		rules := s.rules(c.Table, c.Name)
		lines = append(lines, fmt.Sprintf("chain %s has %d rules", chainName(c), len(rules)))
		for i, r := range rules {
			for _, p := range directions(port{name: name}) {
				if hasComment(r, p.comment()) {
					lines = append(lines, fmt.Sprintf("\trule %d accepts, %s", i+1, p.comment()))
				}
			}
		}
	}
	return lines, s.err
}
