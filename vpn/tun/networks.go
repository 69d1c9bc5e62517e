package tun

import (
	"net/netip"
	"slices"
)

// Networks lists the prefixes that a Kernel handles besides the pools. Prefixes have no host bits.
type Networks struct {
	// Branches are the networks behind devices. Like the pools, they are routed to the interface and masqueraded.
	Branches []netip.Prefix

	// ByDevice groups Branches by device. Each group shares one flow limit.
	ByDevice [][]netip.Prefix

	// Kept are the parts of Branches that the host keeps reaching over its existing routes. Packets from the interface with such
	// a source are dropped.
	Kept []netip.Prefix

	// Routed are destinations that see the devices' real addresses. Replies may return through another gateway, and conntrack
	// treats one-sided connections as invalid, so these flows are untracked. This also exempts them from NAT.
	Routed []netip.Prefix

	// RoutedByOthers are the routed networks that only other gateways serve. If this host is in such a network, packets with
	// device addresses may arrive from it.
	RoutedByOthers []netip.Prefix

	// NoNAT are sources that are never masqueraded. Unlike with Routed, their flows are tracked, so the host's own firewall and
	// NAT apply as they would to a plain WireGuard server.
	NoNAT []netip.Prefix
}

// Equal reports whether both have the same prefixes in the same order.
func (n Networks) Equal(o Networks) bool {
	return slices.Equal(n.Branches, o.Branches) && slices.Equal(n.Kept, o.Kept) && slices.Equal(n.Routed, o.Routed) &&
		slices.Equal(n.RoutedByOthers, o.RoutedByOthers) && slices.Equal(n.NoNAT, o.NoNAT) &&
		slices.EqualFunc(n.ByDevice, o.ByDevice, slices.Equal)
}

// tunnelled returns Branches without Kept.
func (n Networks) tunnelled() (all []netip.Prefix) {
	for _, p := range n.Branches {
		all = append(all, subtract(p, n.Kept)...)
	}
	return all
}

// ofFamily returns a new slice with the prefixes whose address satisfies a predicate, such as netip.Addr.Is4.
func ofFamily(all []netip.Prefix, is func(netip.Addr) bool) []netip.Prefix {
	return slices.DeleteFunc(slices.Clone(all), func(p netip.Prefix) bool { return !is(p.Addr()) })
}

// probedBranches limits how many branches per family the firewall check samples, because each one takes time.
const probedBranches = 8

// sources returns the source prefixes that the host's firewall must accept, in tracked flows and in the untracked flows of
// routed networks.
func (c Config) sources() (tracked, untracked []netip.Prefix) {
	tracked = slices.Clone(c.Addresses)
	for _, is := range []func(netip.Addr) bool{netip.Addr.Is4, netip.Addr.Is6} {
		branches := ofFamily(c.Networks.Branches, is)
		tracked = append(tracked, branches[:min(len(branches), probedBranches)]...)
		if len(ofFamily(c.Networks.Routed, is)) > 0 {
			untracked = append(untracked, ofFamily(tracked, is)...)
		}
	}
	return tracked, untracked
}

// HostUse lists the IPv4 and IPv6 addresses that the host itself uses.
type HostUse struct {
	Local  []Use // its addresses, the networks on its links, its routers and name servers
	Remote []Use // its other routes, except default routes
	Peers  []Use // the hosts to which it has connections
}

// Link is the result of [LinkAround].
type Link struct {
	Name     string // interface name
	ProxyARP bool   // the prefix is IPv4 and the interface has proxy ARP enabled
}
