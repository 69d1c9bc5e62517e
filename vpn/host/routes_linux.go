package host

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"reflect"
	"slices"

	"github.com/vishvananda/netlink"
	"go4.org/netipx"
	"golang.org/x/sys/unix"
)

// setAddresses adds the wanted addresses to the interface, and removes those that only the last plan had. It adds first where it
// can, because the kernel removes an interface's routes with its last address.
func (h *Host) setAddresses(s State, want, last []netip.Prefix) (added bool, err error) {
	var have, stale []netip.Prefix
	for _, a := range s.Addresses {
		if a.LinkIndex == h.index {
			have = append(have, PrefixOf(a.IPNet))
		}
	}
	remove := func(p netip.Prefix) {
		failure := netlink.AddrDel(h.link(), &netlink.Addr{IPNet: netipx.PrefixIPNet(p)})
		if failure != nil && !errors.Is(failure, unix.EADDRNOTAVAIL) {
			err = cmp.Or(err, fmt.Errorf("remove address %s from %s: %w", p, s.Interface, failure))
		}
	}
	for _, p := range last {
		switch {
		case slices.Contains(want, p) || !slices.Contains(have, p):
		case slices.ContainsFunc(want, p.Overlaps): // the new address would be refused, or removed with the old address
			remove(p)
		default:
			stale = append(stale, p)
		}
	}
	for _, p := range want {
		if slices.Contains(have, p) {
			continue
		}
		a := &netlink.Addr{IPNet: netipx.PrefixIPNet(p)}
		if p.Addr().Is6() {
			a.Flags = unix.IFA_F_NODAD
		}
		if p.Addr().Is4() || p.IsSingleIP() { // the plan's routes may leave out parts of the prefix
			a.Flags |= unix.IFA_F_NOPREFIXROUTE
		}
		if failure := netlink.AddrAdd(h.link(), a); failure != nil {
			err = cmp.Or(err, fmt.Errorf("add address %s to %s: %w", p, s.Interface, failure))
		}
		added = true
	}
	for _, p := range stale {
		remove(p)
	}
	return added, err
}

// setPolicy applies PartPolicy. owned lists all rules that may exist.
func setPolicy(owned []PolicyRule, p Plan, s State) error {
	if len(owned) == 0 {
		return nil
	}
	have, err := Dump("policy rules", func() ([]netlink.Rule, error) { return netlink.RuleList(netlink.FAMILY_ALL) })
	if errors.Is(err, unix.EOPNOTSUPP) && len(p.Rules) == 0 { // no policy routing in this kernel
		return nil
	}
	var tables []int
	for _, r := range owned {
		if err == nil {
			err = r.set(slices.Contains(p.Rules, r), have)
		}
		if r.Table != unix.RT_TABLE_MAIN && !slices.Contains(tables, r.Table) {
			tables = append(tables, r.Table)
		}
	}
	if err != nil {
		return err // add no routes: a kernel without policy routing would put them into the main table
	}
	for _, table := range tables {
		_, failure := setRoutes(table, p, Plan{}, s)
		err = cmp.Or(err, failure)
	}
	own := LinkKey("ipv4", s.Interface, "rp_filter")
	if p.LoosePathFilter && max(s.Sysctls[LinkKey("ipv4", "all", "rp_filter")], s.Sysctls[own]) == "1" { // the greater value counts
		err = cmp.Or(err, writeSysctl(own, "2"))
	}
	return err
}

// set adds or deletes the rule, unless that has been done.
func (r PolicyRule) set(wanted bool, have []netlink.Rule) (err error) {
	rule := netlink.NewRule()
	rule.Family, rule.Priority, rule.Table, rule.IifName = r.Family, r.Priority, r.Table, r.In
	rule.Mark, rule.Invert = r.NotMark, r.NotMark != 0
	if r.UDPSource != 0 {
		rule.IPProto, rule.Sport = unix.IPPROTO_UDP, netlink.NewRulePortRange(r.UDPSource, r.UDPSource)
	}
	exists := slices.ContainsFunc(have, func(h netlink.Rule) bool {
		return h.Family == r.Family && h.Priority == r.Priority && h.Table == r.Table && reflect.DeepEqual(h.Sport, rule.Sport)
	})
	switch {
	case wanted && !exists:
		rule.OifName = r.Out
		err = netlink.RuleAdd(rule)
	case exists && !wanted:
		err = netlink.RuleDel(rule) // whatever its outgoing interface, which may have had another name before a crash
	}
	if err != nil {
		return fmt.Errorf("change the policy rule with priority %d: %w", r.Priority, err)
	}
	return nil
}

// routesIn returns the plan's routes in a table, by destination.
func (p Plan) routesIn(table int) map[netip.Prefix]Route {
	routes := map[netip.Prefix]Route{}
	for _, r := range p.Routes {
		if r.Table == table {
			routes[PrefixOf(r.Dst)] = r
		}
	}
	return routes
}

// diffRoutes compares a table with the plan. In the main table it considers only routes to the interface, and leaves those of other
// programs. Missing routes come longest first, and stale routes shortest first. In that order, every packet follows either the old
// or the new table during the update.
func diffRoutes(table int, p, last Plan, s State) (missing []Route, stale []netlink.Route) {
	main, want, was := table == unix.RT_TABLE_MAIN, p.routesIn(table), last.routesIn(table)
	absent := maps.Clone(want)
	for _, r := range s.Routes {
		if r.Table != table || (main && r.LinkIndex != s.Index) {
			continue
		}
		dst := PrefixOf(r.Dst)
		w, wanted := want[dst]
		_, planned := was[dst]
		isSource := func(a netip.Prefix) bool { return r.Src.Equal(a.Addr().AsSlice()) }
		switch {
		case wanted && (main || sameRoute(w.Route, r)):
			delete(absent, dst)
		case wanted: // will be replaced
		case !main:
			stale = append(stale, netlink.Route{Table: table, Dst: r.Dst, Type: r.Type, Scope: r.Scope})
		case planned || (r.Protocol == unix.RTPROT_KERNEL && slices.ContainsFunc(p.Addresses, isSource)):
			stale = append(stale, r)
		}
	}
	missing = slices.SortedFunc(maps.Values(absent), func(a, b Route) int { return PrefixOf(b.Dst).Bits() - PrefixOf(a.Dst).Bits() })
	slices.SortFunc(stale, func(a, b netlink.Route) int { return PrefixOf(a.Dst).Bits() - PrefixOf(b.Dst).Bits() })
	return missing, stale
}

// setRoutes makes a table match the plan. It adds before it deletes, so that there is no gap.
func setRoutes(table int, p, last Plan, s State) (added bool, err error) {
	missing, stale := diffRoutes(table, p, last, s)
	add := netlink.RouteReplace
	if table == unix.RT_TABLE_MAIN {
		add = netlink.RouteAdd
	}
	for _, r := range missing {
		switch failure := add(&r.Route); {
		case failure == nil:
			added = true
		case !errors.Is(failure, unix.EEXIST):
			err = cmp.Or(err, fmt.Errorf("add route %s to table %d: %w", r.Dst, table, failure))
		case !r.Yields:
			err = cmp.Or(err, fmt.Errorf("another route to %s has replaced the route of %s", r.Dst, s.Interface))
		}
	}
	for _, r := range stale {
		if failure := netlink.RouteDel(&r); failure != nil && !errors.Is(failure, unix.ESRCH) {
			err = cmp.Or(err, fmt.Errorf("remove route %s from table %d: %w", r.Dst, table, failure))
		}
	}
	return added, err
}

// sameRoute reports whether two routes have the same type, next hops, source address and MTU.
func sameRoute(a, b netlink.Route) bool {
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
	return a.Type == b.Type && (a.Type != unix.RTN_UNICAST || (a.Src.Equal(b.Src) && a.MTU == b.MTU && slices.Equal(text(a), text(b))))
}
