package host

import (
	"net/netip"
	"slices"

	"golang.org/x/sys/unix"
)

// routePlan is the tunnel's routing table: it maps each destination to a route type, such as unix.RTN_UNICAST.
type routePlan map[netip.Prefix]int

// planRoutes returns the tunnel's routing table, and the routes that it omits because they are within a local prefix.
//
// A local prefix inside a route becomes a throw route, which continues the lookup in the main table. A route of a family for
// which the device has no address becomes unreachable, so that its traffic does not leak outside the tunnel.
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

// planBranch finds the interfaces that lead to each network, and the networks without any. A route wider than the network counts
// only if it is an attached subnet or within a claimed prefix. Other wide routes, such as the default route, lead to the uplink.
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
