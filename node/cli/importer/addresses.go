package importer

import (
	"cmp"
	"net/netip"
	"slices"
)

func single(a netip.Addr) netip.Prefix { return netip.PrefixFrom(a, a.BitLen()) }

func ipv4First(a, b netip.Addr) int { return cmp.Compare(a.BitLen(), b.BitLen()) }

// usable reports whether a can be the address of a host in the tunnel.
func usable(a netip.Addr) bool { return a.IsGlobalUnicast() && !a.Is4In6() }

func contains(networks []netip.Prefix, a netip.Addr) bool {
	return slices.ContainsFunc(networks, func(n netip.Prefix) bool { return n.Contains(a) })
}

// assignAddresses determines the server's networks, and splits each peer's allowed IPs into addresses and networks.
func (b *builder) assignAddresses() {
	for _, p := range b.peers {
		if p.Disabled {
			b.claim(p)
		}
	}
	if len(b.opts.Addresses) > 0 {
		b.Server.Addresses = b.opts.Addresses
	}
	b.Server.Addresses = b.serverAddresses()
	for _, own := range b.Server.Addresses {
		if p := b.holders[single(own.Addr())]; p != nil {
			b.warnf(p.where, "%s loses %s, which is the server's own address", p, own.Addr())
		}
		b.holders[single(own.Addr())] = &peer{}
	}
	for _, own := range b.Server.Addresses {
		b.claimOtherEnd(own)
	}
	for _, disabled := range []bool{false, true} {
		for _, p := range b.peers {
			if p.Disabled == disabled {
				b.claimHostBits(p)
				p.Addresses, p.Networks = divide(b.holders.of(p), b.Server.Addresses)
			}
		}
	}
}

// otherEnd returns the second host address of a point-to-point link: a /31 (RFC 3021) or /30, or in IPv6 a /127
// (RFC 6164) or /126. For any other prefix it returns the zero address.
func otherEnd(own netip.Prefix) netip.Addr {
	first := own.Masked().Addr()
	switch own.Addr().BitLen() - own.Bits() {
	case 1:
	case 2:
		first = first.Next()
	default:
		return netip.Addr{}
	}
	switch own.Addr() {
	case first:
		return first.Next()
	case first.Next():
		return first
	}
	return netip.Addr{}
}

// claimOtherEnd assigns the other end of a point-to-point link to the peer to which the server routed that address. The
// files of two linked sites often list the whole link as an allowed IP, which is no network behind the peer.
func (b *builder) claimOtherEnd(own netip.Prefix) {
	other := otherEnd(own)
	if !other.IsValid() {
		return
	}
	for bits := other.BitLen(); bits >= 0; bits-- {
		p := b.holders[netip.PrefixFrom(other, bits).Masked()]
		if p == nil {
			continue
		}
		p.allowed = append(p.allowed, single(other))
		b.holders[single(other)] = p
		if b.holders[own.Masked()] == p {
			delete(b.holders, own.Masked())
		}
		return
	}
}

// claimHostBits handles allowed IPs that have host bits: a peer with the allowed IP 10.8.0.2/24 is also assigned the
// address 10.8.0.2. This mistake is common, since it works as long as there is only one peer.
func (b *builder) claimHostBits(p *peer) {
	for _, prefix := range b.holders.of(p) {
		addr := single(prefix.Addr())
		holder := b.holders[addr]
		hasHostBits := prefix != prefix.Masked()
		available := holder == nil || (holder.Disabled && !p.Disabled)
		if hasHostBits && available && contains(b.Server.Addresses, prefix.Addr()) {
			p.allowed = append(p.allowed, addr)
			b.holders[addr] = p
		}
	}
}

// divide splits a peer's allowed IPs into its own addresses and the networks behind it. A single address outside the
// server's networks counts as the peer's own if the peer has no other address of that IP version.
func divide(allowed, server []netip.Prefix) (addrs []netip.Addr, networks []netip.Prefix) {
	inside := func(p netip.Prefix) bool { return p.IsSingleIP() && usable(p.Addr()) && contains(server, p.Addr()) }
	has := map[int]bool{} // keyed by address length in bits
	for _, p := range allowed {
		has[p.Addr().BitLen()] = has[p.Addr().BitLen()] || inside(p)
	}
	for _, p := range allowed {
		if a := p.Addr(); inside(p) || (p.IsSingleIP() && usable(a) && !has[a.BitLen()]) {
			addrs = append(addrs, a)
			has[a.BitLen()] = true
		} else {
			networks = append(networks, p.Masked())
		}
	}
	slices.SortStableFunc(addrs, ipv4First)
	return addrs, networks
}

// serverAddresses returns the server's addresses with their prefix lengths, guessing whatever the files omit.
func (b *builder) serverAddresses() (own []netip.Prefix) {
	const remedy = "if that is wrong, give --address"
	var clients []netip.Addr
	for _, p := range b.peers {
		addrs, _ := divide(b.holders.of(p), b.Server.Addresses)
		clients = append(clients, addrs...)
	}
	for _, p := range b.Server.Addresses {
		if !usable(p.Addr()) {
			b.warnf(b.path, "the server's address %s is left out: it cannot be routed", p)
			continue
		}
		covers := func(n netip.Prefix) bool { return !n.IsSingleIP() && n.Contains(p.Addr()) }
		if p.IsSingleIP() && !slices.ContainsFunc(b.Server.Addresses, covers) {
			wide := enclose(p.Addr(), clients)
			if len(clients) == 0 || slices.ContainsFunc(clients, wide.Contains) {
				p = wide
				b.warnf(b.path, "the server's address has no prefix length: assuming %s; %s", p, remedy)
			}
		}
		if !slices.Contains(own, p) {
			own = append(own, p)
		}
	}
	if len(own) == 0 {
		own = b.guessAddresses(clients)
		for _, p := range own {
			b.warnf(b.path, "the server's address is not specified: assuming %s; %s", p, remedy)
		}
	}
	slices.SortStableFunc(own, func(a, b netip.Prefix) int { return ipv4First(a.Addr(), b.Addr()) })
	return own
}

// guessAddresses returns, for each IP version, the first free address of the network that contains most clients.
func (b *builder) guessAddresses(clients []netip.Addr) (own []netip.Prefix) {
	for _, other := range []func(netip.Addr) bool{netip.Addr.Is6, netip.Addr.Is4} {
		addrs := slices.DeleteFunc(slices.Clone(clients), other)
		if len(addrs) == 0 {
			continue
		}
		slices.SortFunc(addrs, netip.Addr.Compare)
		network := enclose(addrs[(len(addrs)-1)/2], addrs).Masked()
		free := network.Addr().Next()
		for b.holders[single(free)] != nil {
			free = free.Next()
		}
		if network.Contains(free.Next()) {
			own = append(own, netip.PrefixFrom(free, network.Bits()))
		}
	}
	return own
}

// enclose guesses the network prefix of an address. For IPv6 it is /64. For IPv4 it starts at /24 and is widened to
// cover the clients, but not beyond /16. Without that limit, one outlying client could pull networks into the tunnel
// that the old server never routed.
func enclose(a netip.Addr, clients []netip.Addr) netip.Prefix {
	if a.Is6() {
		return netip.PrefixFrom(a, 64)
	}
	bits := 24
	for _, c := range clients {
		for netip.PrefixFrom(a, 16).Contains(c) && !netip.PrefixFrom(a, bits).Contains(c) {
			bits--
		}
	}
	return netip.PrefixFrom(a, bits)
}
