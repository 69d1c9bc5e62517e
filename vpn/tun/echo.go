package tun

import "net/netip"

// ICMP types (RFC 792, RFC 4443).
const (
	unreachableType4    = 3
	fragmentationNeeded = 4 // a code of unreachableType4
	packetTooBig        = 2
)

// EchoRequest returns a new slice with an ICMP echo request at offset. size includes the IP header and must be at least 48. The
// packet must not be fragmented (DF). id fills the identifier and sequence number. src and dst must be of the same family.
func EchoRequest(src, dst netip.Addr, id uint32, size, offset int) []byte {
	b := make([]byte, offset+size)
	ip := b[offset:]
	if src.Is4() {
		const dontFragment = 0x40
		ip[0], ip[6], ip[8], ip[9] = 0x45, dontFragment, 64, protocolICMP
		be.PutUint16(ip[2:], uint16(size))
		copy(ip[12:], src.AsSlice())
		copy(ip[16:], dst.AsSlice())
		le.PutUint16(ip[10:], ^fold(sum(ip[:ipv4Header], 0)))
		icmp := ip[ipv4Header:]
		icmp[0] = echoRequestOf(src)
		be.PutUint32(icmp[4:], id)
		le.PutUint16(icmp[2:], ^fold(sum(icmp, 0)))
		return b
	}
	ip[0], ip[6], ip[7] = 0x60, protocolICMPv6, 64
	be.PutUint16(ip[4:], uint16(size-ipv6Header))
	copy(ip[8:], src.AsSlice())
	copy(ip[24:], dst.AsSlice())
	icmp := ip[ipv6Header:]
	icmp[0] = echoRequestOf(src)
	be.PutUint32(icmp[4:], id)
	le.PutUint16(icmp[2:], ^fold(sum(icmp, pseudoSum(ip[8:40], protocolICMPv6, len(icmp)))))
	return b
}

// EchoResponse parses a response to an [EchoRequest]: an echo reply (mtu is 0), or an ICMP error saying that the request exceeds
// mtu bytes. ok is false for any other input.
func EchoResponse(packet []byte) (id uint32, mtu int, ok bool) {
	icmp, src := icmpIn(packet)
	switch {
	case icmp == nil:
		return 0, 0, false
	case icmp[0] == echoReplyOf(src):
		return be.Uint32(icmp[4:]), 0, true
	case src.Is4() && icmp[0] == unreachableType4 && icmp[1] == fragmentationNeeded, src.Is6() && icmp[0] == packetTooBig:
		mtu = int(be.Uint16(icmp[6:]))
	}
	request, _ := icmpIn(icmp[icmpHeader:])
	if mtu == 0 || request == nil || request[0] != echoRequestOf(src) {
		return 0, 0, false
	}
	return be.Uint32(request[4:]), mtu, true
}

// icmpIn returns the ICMP message and source address of a possibly truncated packet. It returns nil if the ICMP header is
// incomplete, or for packets with IP options or extension headers and for non-first fragments.
func icmpIn(packet []byte) (icmp []byte, src netip.Addr) {
	switch {
	case len(packet) >= ipv4Header+icmpHeader && packet[0] == 0x45 && packet[9] == protocolICMP && be.Uint16(packet[6:])&0x1fff == 0:
		return packet[ipv4Header:], netip.AddrFrom4([4]byte(packet[12:]))
	case len(packet) >= ipv6Header+icmpHeader && packet[0]>>4 == 6 && packet[6] == protocolICMPv6:
		return packet[ipv6Header:], netip.AddrFrom16([16]byte(packet[8:]))
	}
	return nil, src
}
