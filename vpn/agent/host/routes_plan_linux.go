package host

import (
	"net/netip"
	"slices"

	"github.com/vishvananda/netlink"
	"go4.org/netipx"
	"golang.org/x/sys/unix"
)

// network is what the host has besides the tunnel.
type network struct {
	links     map[int]string // names by index
	bridges   []string
	routes    []hostRoute               // of the main table
	addresses map[string][]netlink.Addr // by link
}

// hostRoute is a unicast route through a link that has a carrier.
type hostRoute struct {
	to     netip.Prefix
	via    netip.Addr // invalid: the destination is on the link
	link   string
	metric int
}

// A larger range is not accepted as an attached subnet: a DHCP server or a router advertisement could otherwise take
// half of the internet out of the tunnel with one prefix.
const (
	shortestIPv4Subnet = 8
	shortestIPv6Subnet = 48
)

// attached reports whether a route leads to a subnet in which its link has an address. DHCP option 121 and router
// advertisements can declare any other prefix to be on the link.
func (n network) attached(r hostRoute) bool {
	shortest := shortestIPv6Subnet
	if r.to.Addr().Is4() {
		shortest = shortestIPv4Subnet
	}
	return !r.via.IsValid() && r.to.Bits() >= shortest && slices.ContainsFunc(n.addresses[r.link], func(a netlink.Addr) bool {
		address, _ := netipx.FromStdIP(a.IP)
		return r.to.Contains(address)
	})
}

// localPrefixes returns the destinations that stay outside the tunnel: attached subnets, and a branch router's networks.
func localPrefixes(s Settings, n network) []netip.Prefix {
	local := slices.Clone(s.Networks)
	for _, r := range n.routes {
		if n.attached(r) {
			local = append(local, r.to)
		}
	}
	return masked(local)
}

// routePlan is the content of the tunnel's routing table: the type of each route, such as unix.RTN_UNICAST.
type routePlan map[netip.Prefix]int

// planRoutes returns the tunnel's routing table, and the routes that are left out because they lie in a local prefix.
//
// A local prefix inside a route becomes a throw route, which continues the lookup in the main table. A route of a family
// for which the device has no address becomes unreachable, so that its traffic does not go round the tunnel.
func planRoutes(s Settings, local []netip.Prefix) (plan routePlan, omitted []netip.Prefix) {
	plan = routePlan{}
	for _, route := range s.Routes {
		if slices.ContainsFunc(local, func(l netip.Prefix) bool { return covers(l, route) }) {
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

// linkScoped are the destinations that no tunnel carries: link-local addresses, multicast and broadcast.
var linkScoped = []netip.Prefix{
	netip.MustParsePrefix("169.254.0.0/16"),
	netip.MustParsePrefix("224.0.0.0/4"),
	netip.MustParsePrefix("255.255.255.255/32"),
	netip.MustParsePrefix("fe80::/10"),
	netip.MustParsePrefix("ff00::/8"),
}

func covers(outer, inner netip.Prefix) bool {
	return outer.Bits() <= inner.Bits() && outer.Contains(inner.Addr())
}

// branchLink is an interface behind which lies a network of a branch router, or a part of that network.
type branchLink struct {
	network netip.Prefix
	link    string
}

// planBranch finds the interfaces of each network, and the networks that have none. A route that is wider than the
// network counts only if it is an attached subnet: others, such as the default route, lead to the uplink.
func planBranch(networks []netip.Prefix, n network) (links []branchLink, missing []netip.Prefix) {
	for _, network := range networks {
		var names []string
		for _, r := range n.routes {
			if r.to.Bits() > 0 && covers(network, r.to) || covers(r.to, network) && n.attached(r) {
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
