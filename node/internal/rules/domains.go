package rules

import (
	"net/netip"
	"slices"

	"gatemesh/cluster/model"
	"gatemesh/vpn/filter"
)

// DomainTable returns the domain networks for which the rules were compiled.
func (c *Compiled) DomainTable() model.DomainTable { return c.Domains }

// MayEnter reports whether an address may now open a TCP or UDP flow to a domain network, at any port.
func (c *Compiled) MayEnter(from netip.Addr, n model.Network) bool {
	return c.filter.MayConnect(from, n.DomainPrefix().Addr())
}

// MayDial reports whether the exit of a domain network may connect to an address that a resolver has given for one of the
// network's names. Whoever controls such a name chooses that address. It must be in [model.Network.ResolvesTo], or in
// the internet if that list is empty. Whatever the list says, it must not be special, nor belong to the cluster.
func (c *Compiled) MayDial(n model.Network, a netip.Addr) bool {
	a = a.Unmap()
	contains := func(p netip.Prefix) bool { return p.Contains(a) }
	switch {
	case !a.IsGlobalUnicast(), a.Zone() != "", filter.IsSpecial(a):
		return false
	case c.IsSynthetic(a), c.filter.IsDevice(a), slices.ContainsFunc(allPrefixes(c.Reserved), contains):
		return false
	case slices.Contains(c.Gateways, a), slices.Contains(c.Further, a), slices.Contains(sharedAddresses(c.Links), a):
		return false
	case len(n.ResolvesTo) > 0:
		return slices.ContainsFunc(n.ResolvesTo, contains)
	}
	return filter.IsPublic(a) && !slices.ContainsFunc(c.internet().Except, contains)
}
