package kernel

import (
	"cmp"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strconv"

	"github.com/gaissmai/bart"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

// OverlappingRoutes returns the host's routes and addresses, from all routing tables, that overlap prefix. If prefix were used
// as a pool, either the devices or the overlapping networks would be unreachable. Default routes and the /1 routes that other
// VPNs set are ignored. If `own` is not empty, the interface with that name is ignored too.
func OverlappingRoutes(prefix netip.Prefix, own string) ([]Use, error) {
	family := netlink.FAMILY_V6
	if prefix.Addr().Is4() {
		family = netlink.FAMILY_V4
	}
	routes, names, err := otherRoutes(family, own)
	if err != nil {
		return nil, err
	}
	var uses []Use
	var found []netip.Prefix
	for _, local := range []bool{false, true} { // skip host addresses inside a route that is already listed
		for _, r := range routes {
			dst, ok := routeOverlap(r, prefix)
			if !ok || (r.Type == unix.RTN_LOCAL) != local || (local && withinAny(dst.Addr(), found)) {
				continue
			}
			found = append(found, dst)
			uses = append(uses, Use{dst, routeText(r, dst, names)})
		}
	}
	return uses, nil
}

// allRoutes returns the routes of all tables.
func allRoutes(family int) ([]netlink.Route, error) {
	routes, err := dumpAll(func() ([]netlink.Route, error) {
		return netlink.RouteListFiltered(family, &netlink.Route{Table: unix.RT_TABLE_UNSPEC}, netlink.RT_FILTER_TABLE)
	})
	if err != nil {
		return nil, fmt.Errorf("list routes: %w", err)
	}
	return routes, nil
}

// otherRoutes returns the host's routes and a map from interface index to name. It omits routes in bypass tables, and routes of
// the interface whose name is in the `own` parameter.
func otherRoutes(family int, own string) ([]netlink.Route, map[int]string, error) {
	routes, err := allRoutes(family)
	if err != nil {
		return nil, nil, err
	}
	names, err := linkNames()
	ours := func(r netlink.Route) bool { return isBypassTable(r.Table) || (own != "" && names[r.LinkIndex] == own) }
	return slices.DeleteFunc(routes, ours), names, err
}

// routeOverlap returns r's destination and reports whether the route conflicts with the given prefix.
func routeOverlap(r netlink.Route, prefix netip.Prefix) (netip.Prefix, bool) {
	dst, ok := prefixOf(r.Dst)
	if !ok || dst.Bits() <= 1 || !dst.Overlaps(prefix) {
		return dst, false
	}
	switch r.Type {
	case unix.RTN_BROADCAST, unix.RTN_ANYCAST, unix.RTN_MULTICAST:
		return dst, false
	}
	return dst, true
}

func withinAny(a netip.Addr, prefixes []netip.Prefix) bool {
	for _, p := range prefixes {
		if p.Contains(a) {
			return true
		}
	}
	return false
}

// routeText formats a route like `ip route`.
func routeText(r netlink.Route, dst netip.Prefix, names map[int]string) string {
	text := dst.String()
	if r.Type == unix.RTN_LOCAL {
		text = "own address " + dst.Addr().String()
	} else if r.Type != unix.RTN_UNICAST {
		text += " type " + strconv.Itoa(r.Type)
	}
	if len(r.Gw) > 0 {
		text += " via " + r.Gw.String()
	}
	if name := names[r.LinkIndex]; name != "" {
		text += " dev " + name
	}
	if r.Table != unix.RT_TABLE_MAIN && r.Table != unix.RT_TABLE_LOCAL {
		text += " table " + strconv.Itoa(r.Table)
	}
	return text
}

// linkNames returns the host's interfaces by index.
func linkNames() (map[int]string, error) {
	links, err := dumpAll(netlink.LinkList)
	if err != nil {
		return nil, fmt.Errorf("list interfaces: %w", err)
	}
	names := make(map[int]string, len(links))
	for _, l := range links {
		names[l.Attrs().Index] = l.Attrs().Name
	}
	return names, nil
}

// dumpAll calls list, retrying if a concurrent change interrupted the netlink dump.
func dumpAll[T any](list func() ([]T, error)) (all []T, err error) {
	for range 10 {
		if all, err = list(); !errors.Is(err, netlink.ErrDumpInterrupted) {
			break
		}
	}
	return all, err
}

// prefixOf converts n to a prefix. It returns false for nil, which netlink uses for a default route.
func prefixOf(n *net.IPNet) (netip.Prefix, bool) {
	if n == nil {
		return netip.Prefix{}, false
	}
	a, ok := netip.AddrFromSlice(n.IP)
	ones, _ := n.Mask.Size()
	if a.Is4In6() && len(n.Mask) == net.IPv4len {
		a = a.Unmap()
	}
	return netip.PrefixFrom(a, ones), ok
}

// NextHops returns the IPv4 next hops of all routing tables. It skips the interface whose name is in the `own` parameter. A next
// hop with the "onlink" flag can lie outside all of the host's networks.
func NextHops(own string) (all []Use, err error) {
	routes, _, err := otherRoutes(netlink.FAMILY_V4, own)
	for _, r := range routes {
		all = appendUse(all, "next hop", r.Gw)
		for _, hop := range r.MultiPath {
			all = appendUse(all, "next hop", hop.Gw)
		}
	}
	return all, err
}

// OnLinkRoutes returns the destinations that the host reaches without a router, in all routing tables. It leaves out tunnels
// and other point-to-point interfaces, whose routes never name a router.
func OnLinkRoutes() (all []netip.Prefix, err error) {
	routes, _, err := otherRoutes(netlink.FAMILY_ALL, "")
	if err != nil {
		return nil, err
	}
	interfaces, err := net.Interfaces()
	if err != nil {
		return nil, fmt.Errorf("list interfaces: %w", err)
	}
	shared := map[int]bool{}
	for _, i := range interfaces {
		shared[i.Index] = i.Flags&net.FlagBroadcast != 0
	}
	for _, r := range routes {
		if dst, ok := prefixOf(r.Dst); ok && isOnLink(r) && shared[r.LinkIndex] {
			all = append(all, dst)
		}
	}
	return all, nil
}

// LinkAround returns the interface whose subnet contains p. Neighbours on that interface would try to resolve p's addresses by
// ARP or neighbour discovery. LinkAround ignores tunnels, and returns the zero Link if there is no such interface.
func LinkAround(p netip.Prefix) (Link, error) {
	subnets, err := hostSubnets("")
	for _, s := range subnets {
		i, err := net.InterfaceByName(s.name)
		if err != nil || i.Flags&net.FlagBroadcast == 0 || s.address.Bits() > p.Bits() || !s.address.Contains(p.Addr()) {
			continue
		}
		all, _ := readSysctl("net/ipv4/conf/all/proxy_arp")
		own, _ := readSysctl("net/ipv4/conf/" + s.name + "/proxy_arp")
		return Link{Name: s.name, ProxyARP: p.Addr().Is4() && (all == "1" || own == "1")}, nil
	}
	return Link{}, err
}

func isOnLink(r netlink.Route) bool {
	return r.Type == unix.RTN_UNICAST && r.Gw == nil && r.Via == nil && len(r.MultiPath) == 0
}

// Peers returns the remote addresses of the host's connected TCP and UDP sockets, limited to the given prefix. On error it
// returns a partial result, because the kernel may lack just one of the modules tcp_diag and udp_diag.
func Peers(within netip.Prefix) (all []Use, err error) {
	for _, list := range []func(uint8) ([]*netlink.Socket, error){netlink.SocketDiagTCP, netlink.SocketDiagUDP} {
		for _, family := range []uint8{unix.AF_INET, unix.AF_INET6} { // IPv6 sockets carry IPv4, too
			sockets, failure := dumpAll(func() ([]*netlink.Socket, error) { return list(family) })
			if failure != nil {
				err = cmp.Or(err, fmt.Errorf("list connections: %w", failure))
			}
			for _, s := range sockets {
				peer := s.ID.Destination
				if s.State == netlink.TCP_ESTABLISHED && ipNet(within).Contains(peer) && !peer.Equal(s.ID.Source) {
					all = appendUse(all, "connected peer", peer)
				}
			}
		}
	}
	return all, err
}

// ReadHostUse returns the addresses that the host uses. It reads all routing tables and the connections that the kernel can
// list. It skips the interface whose name is in the `own` parameter.
func ReadHostUse(own string) (h HostUse, err error) {
	routes, names, err := otherRoutes(netlink.FAMILY_ALL, own)
	h.Local = nameServers()
	for _, r := range routes {
		h.Local = appendUse(h.Local, "next hop", r.Gw)
		for _, hop := range r.MultiPath {
			h.Local = appendUse(h.Local, "next hop", hop.Gw)
		}
		dst, _ := prefixOf(r.Dst)
		if _, counts := routeOverlap(r, dst); !counts {
			continue
		}
		if u := (Use{dst, routeText(r, dst, names)}); isOnLink(r) || r.Type == unix.RTN_LOCAL {
			h.Local = append(h.Local, u)
		} else {
			h.Remote = append(h.Remote, u)
		}
	}
	for _, unspecified := range []netip.Addr{netip.IPv4Unspecified(), netip.IPv6Unspecified()} {
		peers, _ := Peers(netip.PrefixFrom(unspecified, 0))
		h.Peers = append(h.Peers, peers...)
	}
	return h, err
}

// A branch's router may send from an address inside the branch's networks, which are routed into the tunnel. The bypass keeps
// the gateway's WireGuard datagrams to such an address out of the tunnel. It consists of policy rules for the WireGuard port and
// a separate routing table. That table routes each branch as the main table would without the tunnel.
//
//	32764: from all oif gatemesh0 ipproto udp sport 51820 lookup main
//	32765: from all iif lo ipproto udp sport 51820 lookup 1735248492
//
// The first rule serves a device behind a branch. Its datagrams arrive through the tunnel interface, and replies are bound to
// that interface. The second rule selects the bypass table. It matches on the port rather than on a firewall mark, so that it
// also applies when the reverse path filter checks datagrams from outside. Linux passes ports to that filter only if some rule
// without "iif lo" matches on ports, and the first rule is such a rule (see docs/design/decisions.md).
//
// A host without branches gets no rule, because any custom policy rule slows down all route lookups.
const (
	bypassPriority = 32765                // last before the main table, so that the host's own rules go first
	bypassTables   = interfaceGroup << 16 // base table number; the UDP port, unique in the namespace, is added
	bypassMetric   = 1024                 // IPv6 has no metric 0
)

func bypassTable(port uint16) int { return bypassTables | int(port) }

func isBypassTable(table int) bool { return table&^0xffff == bypassTables }

// ensureBypass updates the bypass to match the branches and the host's routes. It always returns false for changed, so that
// frequent route changes on the host are not mistaken for a fault (see repairs). Errors are reported in Status.BypassErr and do
// not fail the setup, because few devices need the bypass.
func (t *Dataplane) ensureBypass(c Config) (changed bool, err error) {
	branches := c.Networks.tunnelled()
	if c.Port == 0 || (len(branches) == 0 && !t.bypassed) {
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

// loosenPathFilter changes the tunnel's rp_filter from strict to loose. That is safe because the engine already checks source
// addresses. A strict filter would drop datagrams for the WireGuard port that arrive through a branch's tunnel: it would look up
// their source in the bypass table, and so expect them on another interface.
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
		return err // add no routes: a kernel without policy routing would put them into the main table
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

// bypassRoutes returns, by destination, the routes that the main table would use for the branches if there were no tunnel. A
// branch is omitted if the host has no route to it except through the tunnel.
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
