package control

import "net/netip"

const (
	ipv4Header  = 20
	ipv6Header  = 40
	udpHeader   = 8
	protocolUDP = 17
	hopLimit    = 255 // proves that no router has forwarded the packet (RFC 5082)
)

// headersOf returns the size of the IP and UDP headers in the IP family of an address.
func headersOf(a netip.Addr) int {
	if a.Is4() {
		return ipv4Header + udpHeader
	}
	return ipv6Header + udpHeader
}

// addresses returns the source and the destination of an IP packet; both are zero if it has no IP header.
func addresses(packet []byte) (src, dst netip.Addr) {
	switch {
	case len(packet) >= ipv4Header && packet[0]>>4 == 4:
		return netip.AddrFrom4([4]byte(packet[12:])), netip.AddrFrom4([4]byte(packet[16:]))
	case len(packet) >= ipv6Header && packet[0]>>4 == 6:
		return netip.AddrFrom16([16]byte(packet[8:])), netip.AddrFrom16([16]byte(packet[24:]))
	}
	return src, dst
}

// parsePacket returns the message in a packet, and the packet's size. addresses must have accepted the packet. It accepts only
// what putHeaders writes: no options, extension headers or fragments, and the full hop limit, which excludes hosts behind a
// masquerading device. It ignores checksums, because WireGuard has authenticated the packet.
func parsePacket(packet []byte) (m message, size int, ok bool) {
	header := ipv6Header
	if packet[0]>>4 == 4 {
		const fragmentBits = 0x3fff
		header, size = ipv4Header, int(be.Uint16(packet[2:]))
		ok = packet[0]&0xf == ipv4Header/4 && be.Uint16(packet[6:])&fragmentBits == 0 && packet[8] == hopLimit && packet[9] == protocolUDP
	} else {
		size, ok = ipv6Header+int(be.Uint16(packet[4:])), packet[6] == protocolUDP && packet[7] == hopLimit
	}
	if !ok || size < header+udpHeader || size > min(len(packet), MaxPacket) {
		return m, 0, false
	}
	udp := packet[header:size]
	if be.Uint16(udp) != Port || be.Uint16(udp[2:]) != Port || int(be.Uint16(udp[4:])) != len(udp) {
		return m, 0, false
	}
	m, ok = parseMessage(udp[udpHeader:])
	return m, size, ok
}

// putHeaders writes the IP and UDP headers (RFC 791, RFC 8200, RFC 768). packet must hold the payload, preceded by zeroed
// headers.
func putHeaders(packet []byte, src, dst netip.Addr) {
	udp := packet[headersOf(src)-udpHeader:]
	var both []byte // source and destination address
	if src.Is4() {
		const dontFragment = 0x40
		packet[0], packet[6], packet[8], packet[9] = 4<<4|ipv4Header/4, dontFragment, hopLimit, protocolUDP
		be.PutUint16(packet[2:], uint16(len(packet)))
		both = packet[12:ipv4Header]
		*(*[4]byte)(both), *(*[4]byte)(both[4:]) = src.As4(), dst.As4()
		be.PutUint16(packet[10:], checksum(sum(packet[:ipv4Header])))
	} else {
		packet[0], packet[6], packet[7] = 6<<4, protocolUDP, hopLimit
		be.PutUint16(packet[4:], uint16(len(udp)))
		both = packet[8:ipv6Header]
		*(*[16]byte)(both), *(*[16]byte)(both[16:]) = src.As16(), dst.As16()
	}
	be.PutUint16(udp, Port)
	be.PutUint16(udp[2:], Port)
	be.PutUint16(udp[4:], uint16(len(udp)))
	be.PutUint16(udp[6:], checksum(sum(both)+protocolUDP+uint32(len(udp))+sum(udp)))
}

// sum adds up b as 16-bit words.
func sum(b []byte) (s uint32) {
	for i, c := range b {
		s += uint32(c) << (8 * (1 - i%2))
	}
	return s
}

// checksum folds a sum into an internet checksum (RFC 1071). It is never 0, which in UDP means that there is none.
func checksum(s uint32) uint16 {
	return ^uint16(s % 0xffff)
}
