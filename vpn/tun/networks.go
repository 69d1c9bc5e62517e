package tun

import (
	"net/netip"
	"slices"
)

// Networks is what a Kernel carries besides the pools. Prefixes have no host bits.
type Networks struct {
	// Branches lie behind devices. They are routed to the interface and masqueraded, like the pools.
	Branches []netip.Prefix

	// ByDevice are the Branches of each device, which share a limit of flows.
	ByDevice [][]netip.Prefix

	// Kept are parts of Branches, or all of one, that the host goes on reaching as before. Packets that come from the
	// interface with such a source are dropped.
	Kept []netip.Prefix

	// Routed are destinations that see the addresses of devices. Their replies may return by another gateway, and half a
	// connection is invalid to conntrack. So these flows are not tracked, which exempts them from NAT too.
	Routed []netip.Prefix

	// RoutedByOthers are the routed networks that only other gateways serve. If this host is in one, it gets packets with
	// the addresses of devices from there.
	RoutedByOthers []netip.Prefix

	// NoNAT are sources that are not masqueraded, whatever their destination. Unlike those of Routed their flows are tracked, so
	// the host's own firewall and NAT apply as they did to a WireGuard server.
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

// ofFamily returns a new slice with the prefixes for whose address is returns true.
func ofFamily(all []netip.Prefix, is func(netip.Addr) bool) []netip.Prefix {
	return slices.DeleteFunc(slices.Clone(all), func(p netip.Prefix) bool { return !is(p.Addr()) })
}

// probedBranches is how many branches stand for all when the firewall is examined, which takes time for each.
const probedBranches = 8

// sources returns the ranges that the host's firewall has to let pass: in tracked flows, and in those of routed networks.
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

// HostUse is what a host needs of the address space, IPv4 and IPv6.
type HostUse struct {
	Local  []Use // its addresses, the networks on its links, its routers and name servers
	Remote []Use // its other routes, but for the default
	Peers  []Use // the hosts to which it has connections
}

// Link is the result of [LinkAround].
type Link struct {
	Name     string // of the interface
	ProxyARP bool   // the host answers for the prefix there, which is one of IPv4
}
