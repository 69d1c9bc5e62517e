package tun

import (
	"cmp"
	"errors"
	"fmt"
	"net/netip"
	"slices"

	"github.com/gaissmai/bart"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

// A branch's router may send from an address inside the branch's networks, which are routed into the tunnel. The bypass keeps
// the gateway's WireGuard datagrams to such an address out of the tunnel: a policy rule for the WireGuard port selects a table
// that routes each branch as the main table would without the tunnel.
//
//	32764: from all oif gatemesh0 ipproto udp sport 51820 lookup main
//	32765: from all iif lo ipproto udp sport 51820 lookup 1735248492
//
// The first rule serves a device behind a branch whose datagrams arrive through that branch's tunnel: replies are bound to the
// incoming interface. Unlike a firewall mark, the second rule also applies to the reverse path filter's lookup for datagrams
// from outside. This requires the first rule too, because Linux passes ports to the filter only if some rule without "iif lo"
// matches on ports (findings/linux-rp-filter-ignores-ports.sh).
//
// A host without branches gets no rule, because any custom policy rule slows down all route lookups.
const (
	bypassPriority = 32765                // last before the main table, so that the host's own rules go first
	bypassTables   = interfaceGroup << 16 // plus the UDP port, which is unique in the namespace
	bypassMetric   = 1024                 // IPv6 has no metric 0
)

func bypassTable(port uint16) int { return bypassTables | int(port) }

func isBypassTable(table int) bool { return table&^0xffff == bypassTables }

// ensureBypass syncs the bypass with the branches and the host's routes. It never reports a change, because the host may change
// its routes at any rate. Errors go to Host.BypassErr instead of failing the setup, because few devices need the bypass.
func (t *Kernel) ensureBypass(c Config) (changed bool, err error) {
	branches := c.Networks.tunnelled()
	if c.Port == 0 || len(branches) == 0 && !t.bypassed {
		return false, nil
	}
	failure := setBypass(c.Port, t.link.Attrs(), branches)
	if failure == nil && len(ofFamily(branches, netip.Addr.Is4)) > 0 {
		failure = loosenPathFilter(c.Name)
	}
	if failure != nil && t.bypassErr == nil {
		c.Log.Warn("devices that send from a branch's networks may get no answer", "error", failure)
	}
	t.bypassed, t.bypassErr = len(branches) > 0 || failure != nil, failure
	return false, nil
}

// loosenPathFilter changes a strict rp_filter to loose on the tunnel, where the engine already checks source addresses. A strict
// filter would follow the bypass and drop datagrams for the WireGuard port that arrive through a branch's tunnel.
func loosenPathFilter(tunnel string) error {
	key := "net/ipv4/conf/" + tunnel + "/rp_filter"
	all, _ := readSysctl("net/ipv4/conf/all/rp_filter")
	if own, _ := readSysctl(key); max(all, own) != "1" { // the kernel takes the greater value
		return nil
	}
	return writeSysctl(key, "2")
}

// removeBypass removes the rules and routes of a port, if there are any.
func removeBypass(port uint16) error {
	if err := setBypass(port, new(netlink.LinkAttrs), nil); !errors.Is(err, unix.EOPNOTSUPP) { // EOPNOTSUPP: no policy routing in this kernel
		return err
	}
	return nil
}

// setBypass updates the bypass rules and routes, writing only those that differ.
func setBypass(port uint16, tunnel *netlink.LinkAttrs, branches []netip.Prefix) error {
	if err := setBypassRules(port, tunnel.Name, branches); err != nil {
		return err // a kernel without policy routing would put the routes into the main table
	}
	routes, err := allRoutes(netlink.FAMILY_ALL)
	if err != nil {
		return err
	}
	want := bypassRoutes(routes, tunnel.Index, branches)
	for _, r := range routes {
		if r.Table != bypassTable(port) {
			continue
		}
		dst, _ := prefixOf(r.Dst)
		if w, ok := want[dst]; !ok {
			stale := netlink.Route{Table: r.Table, Dst: r.Dst, Scope: r.Scope}
			if failure := netlink.RouteDel(&stale); failure != nil && !errors.Is(failure, unix.ESRCH) {
				err = cmp.Or(err, fmt.Errorf("remove route %s from table %d: %w", dst, r.Table, failure))
			}
		} else if sameNextHops(w, r) {
			delete(want, dst)
		}
	}
	for dst, r := range want {
		r.Table = bypassTable(port)
		if failure := netlink.RouteReplace(&r); failure != nil {
			err = cmp.Or(err, fmt.Errorf("add route %s to table %d: %w", dst, r.Table, failure))
		}
	}
	return err
}

// bypassRules returns the two policy rules of the bypass for an address family.
func bypassRules(family int, port uint16, tunnel string) []netlink.Rule {
	inside := *netlink.NewRule()
	inside.Family, inside.IPProto, inside.Sport = family, unix.IPPROTO_UDP, netlink.NewRulePortRange(port, port)
	outside := inside
	inside.Priority, inside.OifName, inside.Table = bypassPriority-1, tunnel, unix.RT_TABLE_MAIN
	outside.Priority, outside.IifName, outside.Table = bypassPriority, "lo", bypassTable(port)
	return []netlink.Rule{inside, outside}
}

// setBypassRules adds the policy rules for each address family that has branches, and removes them for the others.
func setBypassRules(port uint16, tunnel string, branches []netip.Prefix) error {
	have, err := dumpAll(func() ([]netlink.Rule, error) { return netlink.RuleList(netlink.FAMILY_ALL) })
	if err != nil {
		return fmt.Errorf("list policy rules: %w", err)
	}
	for family, is := range map[int]func(netip.Addr) bool{netlink.FAMILY_V4: netip.Addr.Is4, netlink.FAMILY_V6: netip.Addr.Is6} {
		wanted := len(ofFamily(branches, is)) > 0
		for _, rule := range bypassRules(family, port, tunnel) {
			exists := slices.ContainsFunc(have, func(r netlink.Rule) bool {
				return r.Family == family && r.Priority == rule.Priority && r.Table == rule.Table && r.Sport != nil && *r.Sport == *rule.Sport
			})
			switch {
			case wanted && !exists:
				err = netlink.RuleAdd(&rule)
			case exists && !wanted:
				err = netlink.RuleDel(&rule) // an empty interface name matches any interface
			}
			if err != nil {
				return fmt.Errorf("change a policy rule for UDP port %d: %w", port, err)
			}
		}
	}
	return nil
}

// bypassRoutes returns the routes that the main table would have for the branches without the tunnel, by destination. A branch
// to which the host has no other route gets none.
func bypassRoutes(routes []netlink.Route, tunnel int, branches []netip.Prefix) map[netip.Prefix]netlink.Route {
	var main bart.Table[*netlink.Route]
	for i, r := range routes {
		dst, ok := prefixOf(r.Dst)
		if !ok || r.Table != unix.RT_TABLE_MAIN || r.LinkIndex == tunnel || r.Tos != 0 {
			continue
		}
		if best, ok := main.Get(dst); !ok || r.Priority < best.Priority {
			main.Insert(dst, &routes[i])
		}
	}
	want := map[netip.Prefix]netlink.Route{}
	add := func(dst netip.Prefix, r *netlink.Route) {
		if r.Type == unix.RTN_UNICAST {
			want[dst] = copyRoute(dst, r)
		}
	}
	for _, p := range branches {
		if r, ok := main.LookupPrefix(p); ok {
			add(p, r)
		}
		for dst, r := range main.Subnets(p) {
			add(dst, r)
		}
	}
	return want
}

// copyRoute returns a route to dst with the next hops of r, without the kernel's state flags.
func copyRoute(dst netip.Prefix, r *netlink.Route) netlink.Route {
	c := netlink.Route{
		Dst: ipNet(dst), Priority: bypassMetric, Protocol: unix.RTPROT_STATIC, Scope: r.Scope, Src: r.Src, MTU: r.MTU,
		LinkIndex: r.LinkIndex, Gw: r.Gw, Via: r.Via, Flags: r.Flags & unix.RTNH_F_ONLINK,
	}
	for _, hop := range r.MultiPath {
		if hop.Flags&unix.RTNH_F_DEAD == 0 {
			c.MultiPath = append(c.MultiPath, &netlink.NexthopInfo{
				LinkIndex: hop.LinkIndex, Hops: hop.Hops, Gw: hop.Gw, Via: hop.Via, Flags: hop.Flags & unix.RTNH_F_ONLINK,
			})
		}
	}
	return c
}

// sameNextHops reports whether two routes have the same next hops, source address and MTU.
func sameNextHops(a, b netlink.Route) bool {
	text := func(r netlink.Route) (hops []string) {
		if len(r.MultiPath) == 0 {
			r.MultiPath = []*netlink.NexthopInfo{{LinkIndex: r.LinkIndex, Gw: r.Gw, Via: r.Via}}
		}
		for _, hop := range r.MultiPath {
			hops = append(hops, fmt.Sprint(hop.LinkIndex, hop.Gw, hop.Via))
		}
		slices.Sort(hops)
		return hops
	}
	return a.Src.Equal(b.Src) && a.MTU == b.MTU && slices.Equal(text(a), text(b))
}
