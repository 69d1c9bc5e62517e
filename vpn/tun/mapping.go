package tun

import (
	"net/netip"
	"slices"
)

// Mapping is a 1:1 translation between two masked prefixes of the same family and length. Host bits are preserved.
type Mapping struct {
	Prefix netip.Prefix // addresses as the cluster sees them
	LAN    netip.Prefix // real addresses on the branch's LAN
}

// Mappings is a stateless NAT. Its prefixes do not overlap, so translating a packet twice is harmless.
type Mappings []Mapping

// FromLAN translates a packet's source and, in an ICMP error, the quoted packet's destination. b may be malformed.
func (m Mappings) FromLAN(b []byte) { m.translate(b, true) }

// ToLAN translates a packet's destination and, in an ICMP error, the quoted packet's source. b may be malformed.
func (m Mappings) ToLAN(b []byte) { m.translate(b, false) }

// InLAN reports whether a is in the LAN prefix of any mapping.
func (m Mappings) InLAN(a netip.Addr) bool {
	return slices.ContainsFunc(m, func(m Mapping) bool { return m.LAN.Contains(a) })
}

func (m Mappings) translate(b []byte, fromLAN bool) {
	packet, src, _, ok := ParseIP(b)
	if !ok {
		return
	}
	protocol, icmp := m.rewrite(packet, fromLAN, fromLAN)
	const icmpHeader = 8
	if len(icmp) <= icmpHeader || icmp[icmpHeader]>>4 != packet[0]>>4 {
		return
	}
	if src.Is4() && protocol == protocolICMP && slices.Contains([]byte{3, 11, 12}, icmp[0]) ||
		src.Is6() && protocol == protocolICMPv6 && icmp[0] < 128 {
		quote := icmp[icmpHeader:]
		before := checksumWord(quote)
		m.rewrite(quote, !fromLAN, fromLAN)
		adjustChecksum(icmp[2:], before, checksumWord(quote))
	}
}

// rewrite translates the source or destination of a possibly truncated packet and updates the checksums. It returns the result
// of upperLayer.
func (m Mappings) rewrite(packet []byte, source, fromLAN bool) (protocol byte, payload []byte) {
	is4, at, size := packet[0]>>4 == 4, 8, 16
	if is4 {
		at, size = 12, 4
	}
	if len(packet) < at+2*size {
		return 0, nil
	}
	if !source {
		at += size
	}
	protocol, payload = upperLayer(packet)
	address := packet[at : at+size]
	before := checksumWord(address)
	m.replace(address, fromLAN)
	after := checksumWord(address)
	if after == before {
		return protocol, payload
	}
	if is4 {
		adjustChecksum(packet[10:], before, after)
	}
	if i := pseudoChecksumAt(protocol, is4); i > 0 && len(payload) >= i+2 {
		adjustTransportChecksum(payload[i:], protocol, before, after)
	}
	return protocol, payload
}

// replace overwrites the network bits of address if a mapping contains it.
func (m Mappings) replace(address []byte, fromLAN bool) {
	a, _ := netip.AddrFromSlice(address)
	for _, mapping := range m {
		from, to := mapping.Prefix, mapping.LAN
		if fromLAN {
			from, to = to, from
		}
		if !from.Contains(a) {
			continue
		}
		was, is := from.Addr().As16(), to.Addr().As16()
		for i := range address {
			address[i] ^= was[16-len(address)+i] ^ is[16-len(address)+i]
		}
		return
	}
}

// upperLayer returns the protocol of a packet, and what follows its IP headers; nil for a fragment that is not the first.
func upperLayer(packet []byte) (protocol byte, payload []byte) {
	if packet[0]>>4 == 4 {
		n := int(packet[0]&15) * 4
		if n < ipv4Header || n > len(packet) || be.Uint16(packet[6:])&0x1fff != 0 {
			return 0, nil
		}
		return packet[9], packet[n:]
	}
	const hopByHop, fragment, destinationOptions = 0, 44, 60
	protocol, payload = packet[6], packet[ipv6Header:]
	for protocol == hopByHop || protocol == fragment || protocol == destinationOptions {
		n := 8
		if len(payload) >= n && protocol != fragment {
			n += 8 * int(payload[1])
		}
		if n > len(payload) || protocol == fragment && be.Uint16(payload[2:])>>3 != 0 {
			return 0, nil
		}
		protocol, payload = payload[0], payload[n:]
	}
	return protocol, payload
}

const protocolDCCP, protocolUDPLite = 33, 136

// pseudoChecksumAt returns the offset of a protocol's checksum if it covers the IP addresses, or 0.
func pseudoChecksumAt(protocol byte, is4 bool) int {
	switch {
	case protocol == protocolTCP:
		return tcpChecksum
	case protocol == protocolUDP, protocol == protocolUDPLite, protocol == protocolDCCP:
		return udpChecksum
	case protocol == protocolICMPv6 && !is4:
		return 2
	}
	return 0
}

// adjustTransportChecksum is like adjustChecksum, but handles UDP's 0 for "no checksum" (RFC 768).
func adjustTransportChecksum(checksum []byte, protocol byte, old, now uint16) {
	udp := protocol == protocolUDP || protocol == protocolUDPLite
	if udp && be.Uint16(checksum) == 0 {
		return
	}
	if adjustChecksum(checksum, old, now); udp && be.Uint16(checksum) == 0 {
		be.PutUint16(checksum, 0xffff)
	}
}

// checksumWord returns the ones' complement sum of b, as adjustChecksum takes it.
func checksumWord(b []byte) uint16 {
	s := fold(sum(b, 0))
	return s<<8 | s>>8
}
