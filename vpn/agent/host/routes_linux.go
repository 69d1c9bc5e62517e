package host

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"

	"github.com/vishvananda/netlink"
	"go4.org/netipx"
	"golang.org/x/sys/unix"
)

// One policy rule per IP family makes the kernel look up all packets without socketMark in routeTable, before it tries the main
// table.
const (
	routeTable   = 0x676d63 // "gmc"
	socketMark   = 0x676d63
	rulePriority = 5300
)

// dump calls list, retrying if a concurrent change interrupted the netlink dump.
func dump[T any](list func() ([]T, error)) (all []T, err error) {
	for range 10 {
		if all, err = list(); !errors.Is(err, netlink.ErrDumpInterrupted) {
			break
		}
	}
	return all, err
}

// families returns the address families that the kernel has.
func families() []int {
	if _, err := readSysctl(ipv6Forwarding); err != nil {
		return []int{unix.AF_INET}
	}
	return []int{unix.AF_INET, unix.AF_INET6}
}

func listRoutes(table int) (all []netlink.Route, err error) {
	for _, family := range families() {
		routes, err := dump(func() ([]netlink.Route, error) {
			return netlink.RouteListFiltered(family, &netlink.Route{Table: table}, netlink.RT_FILTER_TABLE)
		})
		if err != nil {
			return nil, fmt.Errorf("list routes: %w", err)
		}
		all = append(all, routes...)
	}
	return all, nil
}

// destination returns the prefix of a route that the kernel has listed.
func destination(r netlink.Route) netip.Prefix {
	p, _ := netipx.FromStdIPNet(r.Dst) // package netlink fills in the destination of default routes too
	return p
}

// readNetwork reads the host's links, addresses and routes. It skips the interface whose name is in the ignore parameter.
func readNetwork(ignore string) (network, error) {
	n := newNetwork()
	links, err := dump(netlink.LinkList)
	if err != nil {
		return n, fmt.Errorf("list interfaces: %w", err)
	}
	for _, l := range links {
		if l.Attrs().Name != ignore {
			n.links[l.Attrs().Index] = l.Attrs().Name
		}
		if l.Type() == "bridge" {
			n.bridges = append(n.bridges, l.Attrs().Name)
		}
	}
	addresses, err := dump(func() ([]netlink.Addr, error) { return netlink.AddrList(nil, netlink.FAMILY_ALL) })
	if err != nil {
		return n, fmt.Errorf("list addresses: %w", err)
	}
	for _, a := range addresses {
		if name, ok := n.links[a.LinkIndex]; ok {
			p, _ := netipx.FromStdIPNet(a.IPNet)
			n.addresses[name] = append(n.addresses[name], hostAddress{p, a.Flags&unix.IFA_F_TENTATIVE != 0})
		}
	}
	routes, err := listRoutes(unix.RT_TABLE_MAIN)
	for _, r := range routes {
		to, hops := destination(r), r.MultiPath
		if r.Type != unix.RTN_UNICAST || !to.IsValid() || (to.Addr().Is6() && to.Addr().IsLinkLocalUnicast()) {
			continue
		}
		if len(hops) == 0 {
			hops = []*netlink.NexthopInfo{{LinkIndex: r.LinkIndex, Gw: r.Gw, Via: r.Via, Flags: r.Flags}}
		}
		for _, hop := range hops {
			if name, ok := n.links[hop.LinkIndex]; ok && hop.Flags&unix.RTNH_F_LINKDOWN == 0 {
				n.routes = append(n.routes, hostRoute{to, nextHop(hop), name, r.Priority})
			}
		}
	}
	return n, err
}

func nextHop(hop *netlink.NexthopInfo) netip.Addr {
	ip := hop.Gw
	if via, ok := hop.Via.(*netlink.Via); ok { // an IPv4 route through an IPv6 router
		ip = via.Addr
	}
	a, _ := netipx.FromStdIP(ip)
	return a
}

func setLink(link netlink.Link, mtu int) error {
	if link.Attrs().MTU != mtu {
		if err := netlink.LinkSetMTU(link, mtu); err != nil {
			return fmt.Errorf("set MTU %d: %w", mtu, err)
		}
	}
	if link.Attrs().Flags&net.FlagUp == 0 {
		if err := netlink.LinkSetUp(link); err != nil {
			return fmt.Errorf("bring the interface up: %w", err)
		}
	}
	return nil
}

// setAddresses makes the interface's addresses match want. It adds addresses before deleting any, because the kernel removes an
// interface's routes when its last address is deleted.
func setAddresses(link netlink.Link, want []netip.Prefix) error {
	have, err := dump(func() ([]netlink.Addr, error) { return netlink.AddrList(link, netlink.FAMILY_ALL) })
	if err != nil {
		return fmt.Errorf("list addresses: %w", err)
	}
	for _, p := range want {
		if slices.ContainsFunc(have, func(a netlink.Addr) bool { return a.IPNet.String() == p.String() }) {
			continue
		}
		address := &netlink.Addr{IPNet: netipx.PrefixIPNet(p), Flags: unix.IFA_F_NODAD | unix.IFA_F_NOPREFIXROUTE}
		if err := netlink.AddrReplace(link, address); err != nil {
			return fmt.Errorf("add address %s: %w", p, err)
		}
	}
	for _, a := range have {
		if p, _ := netipx.FromStdIPNet(a.IPNet); !slices.Contains(want, p) && !a.IP.IsLinkLocalUnicast() {
			if err := netlink.AddrDel(link, &a); err != nil {
				return fmt.Errorf("delete address %s: %w", p, err)
			}
		}
	}
	return nil
}

// setRoutes makes the tunnel's table match plan. It adds longer prefixes first and deletes shorter prefixes first, so that every
// packet follows either the old or the new table during the update.
func setRoutes(linkIndex int, plan routePlan) error {
	have, err := listRoutes(routeTable)
	if err != nil {
		return err
	}
	present := routePlan{}
	for _, r := range have {
		present[destination(r)] = r.Type
	}
	var errs []error
	for _, to := range slices.Backward(plan.shortestFirst()) {
		if present[to] != plan[to] {
			if err := netlink.RouteReplace(tableRoute(to, plan[to], linkIndex)); err != nil {
				errs = append(errs, fmt.Errorf("add route %s: %w", to, err))
			}
		}
	}
	for _, to := range present.shortestFirst() {
		if _, wanted := plan[to]; !wanted {
			// The kernel may have deleted the route together with the interface.
			if err := netlink.RouteDel(tableRoute(to, present[to], 0)); err != nil && !errors.Is(err, unix.ESRCH) {
				errs = append(errs, fmt.Errorf("delete route %s: %w", to, err))
			}
		}
	}
	return errors.Join(errs...)
}

func (p routePlan) shortestFirst() (prefixes []netip.Prefix) {
	for to := range p {
		prefixes = append(prefixes, to)
	}
	slices.SortFunc(prefixes, func(a, b netip.Prefix) int { return a.Bits() - b.Bits() })
	return prefixes
}

func tableRoute(to netip.Prefix, kind, linkIndex int) *netlink.Route {
	r := &netlink.Route{Table: routeTable, Dst: netipx.PrefixIPNet(to), Type: kind}
	if kind == unix.RTN_UNICAST {
		r.LinkIndex = linkIndex
	}
	return r
}

// setPolicyRules adds or deletes "not fwmark socketMark lookup routeTable" in both families.
func setPolicyRules(wanted bool) error {
	for _, family := range families() {
		rule := netlink.NewRule()
		rule.Family, rule.Priority, rule.Table, rule.Mark, rule.Invert = family, rulePriority, routeTable, socketMark, true
		change, done := netlink.RuleAdd, unix.EEXIST
		if !wanted {
			change, done = netlink.RuleDel, unix.ENOENT
		}
		if err := change(rule); err != nil && !errors.Is(err, done) {
			return fmt.Errorf("change the policy rule: %w", err)
		}
	}
	return nil
}

// routePlan is the tunnel's routing table: it maps each destination to a route type, such as unix.RTN_UNICAST.
type routePlan map[netip.Prefix]int

// planRoutes returns the tunnel's routing table. The second result lists the routes that were left out because they lie within a
// local prefix.
//
// A local prefix inside a tunnel route becomes a throw route, which continues the lookup in the main table. If the device has no
// address of a route's IP family, the route gets the type "unreachable", so that its traffic does not leak outside the tunnel.
func planRoutes(s Settings, local []netip.Prefix) (plan routePlan, omitted []netip.Prefix) {
	plan = routePlan{}
	for _, route := range s.Routes {
		if anyCovers(local, route) {
			omitted = append(omitted, route)
			continue
		}
		plan[route] = unix.RTN_UNICAST
		if !s.hasFamilyOf(route.Addr()) {
			plan[route] = unix.RTN_UNREACHABLE
		}
		for _, l := range slices.Concat(local, linkScoped) {
			if covers(route, l) {
				plan[l] = unix.RTN_THROW
			}
		}
	}
	return plan, omitted
}

// branchLink is an interface that leads to all or part of a branch router's network.
type branchLink struct {
	network netip.Prefix
	link    string
}

// planBranch returns the interfaces that lead to each network, and the networks to which no interface leads. A route that is
// wider than the network is used only if it is an attached subnet or lies within a claimed prefix. Other wide routes, such as
// the default route, are assumed to lead to the uplink.
func planBranch(networks, claimed []netip.Prefix, n network) (links []branchLink, missing []netip.Prefix) {
	for _, network := range networks {
		var names []string
		for _, r := range n.routes {
			inside := r.to.Bits() > 0 && (covers(network, r.to) || anyCovers(claimed, r.to))
			if r.to.Overlaps(network) && (inside || n.attached(r)) {
				names = append(names, r.link)
			}
		}
		if len(names) == 0 {
			missing = append(missing, network)
		}
		slices.Sort(names)
		for _, link := range slices.Compact(names) {
			links = append(links, branchLink{network, link})
		}
	}
	return links, missing
}
