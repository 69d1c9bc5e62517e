package tun

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"os/exec"
	"slices"
	"strings"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

func hostSections(ctx context.Context, name string) []section {
	all := []section{{"routes", describeRoutes}, {"sysctl", describeSysctls}}
	if name == "" {
		return all
	}
	return append(all,
		section{"the gateway's nft table", func() ([]string, error) { return describeTable(ctx, name) }},
		section{"forward chains, and the gateway's rules in them", func() ([]string, error) { return describeChains(name) }})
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
		if value, err := readSysctl(key); err == nil { // not every kernel has all
			lines = append(lines, strings.ReplaceAll(key, "/", " ")+" = "+value)
		}
	}
	return lines, err
}

// describeTable returns the table as nft lists it, but without quotes: readers of logs take quoted text for foreign input.
func describeTable(ctx context.Context, name string) ([]string, error) {
	ctx, cancel := context.WithTimeout(ctx, rulesetTimeout)
	defer cancel()
	out, err := exec.CommandContext(ctx, "nft", "--terse", "list", "table", "inet", tableOf(name)).CombinedOutput()
	return strings.Split(strings.ReplaceAll(strings.TrimSpace(string(out)), `"`, ""), "\n"), err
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
