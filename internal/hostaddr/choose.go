// Package hostaddr reads the addresses of the host, and chooses a gateway's own addresses among them.
//
// [Choose] makes every choice, in two steps. The routes select a network: the default route for the public address, and
// the join or the routes to the members for the mesh address. Then one of the host's addresses on that network is
// selected. The kernel's own source address is no answer to the second step, because it may be temporary, or may belong
// to a program that moves it between hosts.
package hostaddr

import (
	"cmp"
	"net/netip"
	"slices"
)

// Address is an address of the host.
type Address struct {
	netip.Prefix        // the address, with the prefix length of its network
	Link         string // name of the interface
	Tunnel       bool   // the interface is a tunnel, or loopback
	Temporary    bool   // RFC 8981
	Deprecated   bool   // RFC 4862, section 5.5.4
}

// Facts is the input of [Choose]. An invalid address stands for none.
type Facts struct {
	// Host holds the addresses in the order of [List], without the cluster's virtual addresses.
	Host []Address
	// Routes holds the kernel's source addresses on the default routes, IPv4 first.
	Routes []netip.Addr
	// Members holds the kernel's source address towards each known address of another member.
	Members []netip.Addr
	// Joined is the local address of the latest join over a private network, as the newcomer or as the member.
	Joined netip.Addr

	// Mesh is the address of --mesh.
	Mesh netip.Addr
	// Public holds those addresses of the devices' endpoint that the host has. A name may have several.
	Public []netip.Addr

	Former  History
	Current Choice // the choice in use; zero at the start
}

// Choice is the result of [Choose]. An address is invalid if the host has never had a suitable one.
type Choice struct {
	// Public4 and Public6 are the host's own addresses on the default routes.
	Public4 netip.Addr
	Public6 netip.Addr
	// Public is the default for the devices' endpoint. The host may have lost the address.
	Public netip.Addr
	// Mesh is the address for other gateways. The host may have lost the address.
	Mesh netip.Addr
	// Outside is the address for the gateways that are not on the network of Mesh. It is invalid unless the mesh has a
	// network apart from that of Public.
	Outside netip.Addr
	Sources Sources
}

// Sources are the addresses from which a gateway sends to devices, each with the prefix length of its network. If a
// prefix is invalid, the kernel chooses.
type Sources struct {
	V4 netip.Prefix
	V6 netip.Prefix
}

// For returns the source for the family of the destination.
func (s Sources) For(to netip.Addr) netip.Prefix {
	if to.Is4() {
		return s.V4
	}
	return s.V6
}

// Choose returns the gateway's own addresses. It does not change the slices of f.
func Choose(f Facts) Choice {
	public4 := f.onDefaultRoute(netip.Addr.Is4)
	public6 := f.onDefaultRoute(netip.Addr.Is6)
	c := Choice{
		Public4: public4.Addr(),
		Public6: public6.Addr(),
		Public:  f.Mesh,
		Mesh:    f.Mesh,
		Sources: Sources{
			V4: cmp.Or(f.given(netip.Addr.Is4), public4).Prefix,
			V6: cmp.Or(f.given(netip.Addr.Is6), public6).Prefix,
		},
	}
	if f.Mesh.IsValid() {
		return c
	}
	public := cmp.Or(public4, public6, f.withoutRoute())
	mesh := f.mesh(public)
	c.Public = f.unlessWorse(public, f.Current.Public)
	c.Mesh = f.unlessWorse(mesh, f.Current.Mesh)
	apart := c.Mesh != c.Public && !mesh.Overlaps(public.Prefix)
	if apart && c.Mesh.IsGlobalUnicast() && c.Public.IsGlobalUnicast() {
		c.Outside = c.Public
	}
	return c
}

// find returns the host's entry for an address, or zero.
func (f Facts) find(a netip.Addr) Address {
	i := slices.IndexFunc(f.Host, func(h Address) bool { return h.Addr() == a })
	if i < 0 {
		return Address{}
	}
	return f.Host[i]
}

// networkOf returns the host's entry for a routable address. For a virtual address it returns another address of the
// same network. Otherwise it returns zero.
func (f Facts) networkOf(a netip.Addr) Address {
	i := slices.IndexFunc(f.Host, func(h Address) bool { return h.Contains(a) })
	if i < 0 || !a.IsGlobalUnicast() {
		return Address{}
	}
	return cmp.Or(f.find(a), f.Host[i])
}

// kept returns the entries of the former addresses that the host has, and that are worth keeping.
func (f Facts) kept(former []netip.Addr) (all []Address) {
	for _, a := range former {
		if h := f.find(a); h.IsValid() && !h.Temporary {
			all = append(all, h)
		}
	}
	return all
}

// standsFor reports whether a former address still serves on a route for which the kernel prefers the given source.
func (a Address) standsFor(source Address) bool {
	if a.Overlaps(source.Prefix) {
		return true
	}
	// An address without a subnet does not show its network, and an IPv6 link often has several prefixes.
	unclear := source.IsSingleIP() || source.Addr().Is6()
	alike := a.Addr().Is4() == source.Addr().Is4() && IsPrivate(a.Addr()) == IsPrivate(source.Addr())
	return unclear && alike && a.Link == source.Link && !a.Deprecated
}

// flaws ranks the addresses of one network. Zero is best.
func (f Facts) flaws(a Address) int {
	// keepalived and kube-vip add their addresses without a subnet, unless they are told otherwise
	floats := a.IsSingleIP() && slices.ContainsFunc(f.Host, func(h Address) bool {
		return !h.IsSingleIP() && h.Contains(a.Addr())
	})
	switch {
	case a.Temporary:
		return 3
	case a.Deprecated:
		return 2
	case floats:
		return 1
	}
	return 0
}

// own returns the gateway's address on the network of a source address, or zero if the source is zero. That is the
// earliest of the former addresses, or else the address with the fewest flaws.
func (f Facts) own(source Address, former []netip.Addr) Address {
	if !source.IsValid() {
		return Address{}
	}
	for _, a := range f.kept(former) {
		if a.standsFor(source) {
			return a
		}
	}
	// Of equal addresses Linux sends from the oldest in IPv4, unless a route names another. In IPv6 it sends from the
	// newest, which a floating address usually is.
	var candidates []Address
	if source.Addr().Is4() {
		candidates = append(candidates, source)
	}
	doubtful := source.Addr().Is6() && (source.Temporary || source.IsSingleIP()) // another prefix of the link will do
	for _, a := range f.Host {
		if a.Overlaps(source.Prefix) || (doubtful && a.standsFor(source)) {
			candidates = append(candidates, a)
		}
	}
	return slices.MinFunc(candidates, func(a, b Address) int { return cmp.Compare(f.flaws(a), f.flaws(b)) })
}

// onDefaultRoute returns the gateway's address on the default route of a family, or zero.
func (f Facts) onDefaultRoute(family func(netip.Addr) bool) Address {
	i := slices.IndexFunc(f.Routes, family)
	if i < 0 {
		return Address{}
	}
	return f.own(f.networkOf(f.Routes[i]), f.Former.Public)
}

// withoutRoute returns the public address of a host without a default route, or zero if the host has no address.
func (f Facts) withoutRoute() Address {
	if len(f.Host) == 0 {
		return Address{}
	}
	for _, a := range f.kept(f.Former.Public) {
		if !a.Tunnel && a.Addr().Is4() == f.Host[0].Addr().Is4() {
			return a
		}
	}
	return f.own(f.Host[0], f.Former.Public)
}

// given returns the best address of a family in f.Public, or zero. The order of a name's records does not matter.
func (f Facts) given(family func(netip.Addr) bool) Address {
	var all []Address
	for _, a := range f.Public {
		if family(a) && a.IsGlobalUnicast() {
			all = append(all, cmp.Or(f.find(a), Address{Prefix: netip.PrefixFrom(a, a.BitLen())}))
		}
	}
	if slices.ContainsFunc(all, func(a Address) bool { return !IsPrivate(a.Addr()) }) {
		all = slices.DeleteFunc(all, func(a Address) bool { return IsPrivate(a.Addr()) })
	}
	if len(all) == 0 {
		return Address{}
	}
	return slices.MinFunc(all, func(a, b Address) int {
		return cmp.Or(cmp.Compare(f.flaws(a), f.flaws(b)), a.Addr().Compare(b.Addr()))
	})
}

// mesh returns the address for other gateways, given the public address.
func (f Facts) mesh(public Address) Address {
	if len(f.Members) == 0 && !f.Joined.IsValid() {
		return public
	}
	former := slices.Concat(f.Former.Mesh, f.Former.Public)
	var was Address
	if kept := f.kept(f.Former.Mesh); len(kept) > 0 {
		was = kept[0]
	}
	// The members know the gateway by one of two addresses, Mesh and Outside. A join must not replace either.
	wasApart := was.IsValid() && !was.standsFor(public)
	joined := f.networkOf(f.Joined)
	if joined.IsValid() && !wasApart {
		return f.own(joined, former)
	}
	var sources []Address
	for _, a := range append(slices.Clip(f.Members), f.Joined) {
		if source := f.networkOf(a); source.IsValid() {
			sources = append(sources, source)
		}
	}
	if was.IsValid() && slices.ContainsFunc(sources, was.standsFor) {
		return was
	}
	apart := slices.DeleteFunc(slices.Clone(sources), public.standsFor)
	switch {
	case len(apart) == 0 && wasApart && IsPrivate(was.Addr()): // the members that it has joined there may return
		return was
	case len(apart) == 0, len(apart) < len(sources):
		return f.own(public, former)
	}
	first := slices.IndexFunc(f.Host, func(a Address) bool { return slices.Contains(apart, a) })
	return f.own(f.Host[first], former)
}

// unlessWorse returns the next address, unless the gateway had better wait for its current address to come back. It
// waits if the host is left with no address, a link-local address, or a lone address that no route uses.
func (f Facts) unlessWorse(next Address, current netip.Addr) netip.Addr {
	routed := len(f.Routes) > 0 || slices.Contains(f.Members, next.Addr())
	useless := !next.Addr().IsGlobalUnicast() || (next.IsSingleIP() && !routed)
	if !next.IsValid() || (useless && current.IsGlobalUnicast()) {
		return current
	}
	return next.Addr()
}

// Instead returns the address of f.Current that should replace a source address of the kernel, because both are on one
// network. It returns zero if the kernel's choice is right.
func (f Facts) Instead(source netip.Addr) netip.Addr {
	own := []netip.Addr{f.Current.Mesh, f.Current.Public4, f.Current.Public6}
	i := slices.IndexFunc(own, func(a netip.Addr) bool { return a.IsGlobalUnicast() && f.find(a).Contains(source) })
	if i < 0 || slices.Contains(own, source) {
		return netip.Addr{}
	}
	return own[i]
}

// IsApart reports whether a connection with the given local address runs over another network than that of the mesh
// address. The slice is a result of [List].
func IsApart(host []Address, mesh, local netip.Addr) bool {
	f := Facts{Host: host}
	at := f.find(mesh)
	from := f.find(local)
	if !local.IsGlobalUnicast() || local == mesh || at.Contains(local) {
		return false
	}
	return at.Link != from.Link || !IsPrivate(local) || local.Is4() == mesh.Is4()
}

var carrierNAT = netip.MustParsePrefix("100.64.0.0/10") // RFC 6598

// IsPrivate reports whether an address is routed only within an organization or a carrier.
func IsPrivate(a netip.Addr) bool { return a.IsPrivate() || carrierNAT.Contains(a) }

// History holds the addresses that a gateway has chosen and not given up, the earliest first. An address stays while
// the host lacks it, so that the gateway can return to it.
type History struct {
	Public []netip.Addr `json:"public,omitempty"`
	Mesh   []netip.Addr `json:"mesh,omitempty"`
}

// maxHistory bounds each list of a History.
const maxHistory = 8

// Remember returns f.Former after the gateway has adopted a choice. The result shares no memory with f.
func (f Facts) Remember(c Choice) History {
	// While the default route of a family is away, no address of that family is given up.
	hasRoute := func(a netip.Addr) bool { return (a.Is4() && c.Public4.IsValid()) || (a.Is6() && c.Public6.IsValid()) }
	h := History{
		Public: f.remember(f.Former.Public, hasRoute, c.Public, c.Public4, c.Public6),
		Mesh:   slices.Clone(f.Former.Mesh),
	}
	// While the uplink is away, the mesh may use a private network that no join has chosen. It must not stay there.
	makeshift := len(f.Routes) == 0 && c.Mesh == c.Public && len(h.Mesh) > 0
	if !makeshift {
		h.Mesh = f.remember(h.Mesh, netip.Addr.IsValid, c.Mesh)
	}
	return h
}

// remember adds the chosen addresses to a list. It removes the other addresses that the host has, if they count as
// replaced, and the earliest other addresses if the list is too long.
func (f Facts) remember(former []netip.Addr, replaced func(netip.Addr) bool, chosen ...netip.Addr) []netip.Addr {
	all := slices.DeleteFunc(slices.Clone(former), func(a netip.Addr) bool {
		return f.find(a).IsValid() && !slices.Contains(chosen, a) && replaced(a)
	})
	for _, a := range chosen {
		if a.IsGlobalUnicast() && !f.find(a).Temporary && !slices.Contains(all, a) {
			all = append(all, a)
		}
	}
	for len(all) > maxHistory {
		i := slices.IndexFunc(all, func(a netip.Addr) bool { return !slices.Contains(chosen, a) })
		all = slices.Delete(all, i, i+1)
	}
	return all
}
