package packet

import (
	"cmp"
	"net/netip"
	"slices"
)

// Reset builds the TCP reset that answers a segment of a connection that no longer exists (RFC 9293 §3.10.7.1). It
// returns nil unless the IP packet is a TCP segment with ACK and without RST.
func Reset(packet []byte) []byte {
	packet, src, dst, ok := ParseIP(packet)
	if !ok {
		return nil
	}
	protocol, tcp := upperLayer(packet)
	if protocol != ProtocolTCP || len(tcp) < tcpHeader || tcp[13]&(tcpACK|tcpRST) != tcpACK {
		return nil
	}
	from, to := netip.AddrPortFrom(dst, be.Uint16(tcp[2:])), netip.AddrPortFrom(src, be.Uint16(tcp))
	return emptySegment(from, to, be.Uint32(tcp[8:]), tcpRST, 0)
}

// Tickle builds an IP packet with an empty TCP segment that has the ACK flag. If seq is outside the receiver's window,
// the receiver answers with an ACK (RFC 9293 §3.10.7.4). src and dst must be of the same family.
func Tickle(src, dst netip.AddrPort, seq uint32) []byte {
	return emptySegment(src, dst, seq, tcpACK, 1024)
}

// SYN builds the IP packet that opens a TCP connection. src and dst must be of the same family.
func SYN(src, dst netip.AddrPort, seq uint32) []byte {
	return emptySegment(src, dst, seq, tcpSYN, 1024)
}

// Answer parses the answer to an [EchoRequest] or a [SYN], and returns its source and the id or seq of the request. The
// port is 0 for an echo reply. For any other input, including a refusal, ok is false.
func Answer(packet []byte) (from netip.AddrPort, id uint32, ok bool) {
	packet, src, _, ok := ParseIP(packet)
	if !ok {
		return from, 0, false
	}
	switch protocol, b := upperLayer(packet); {
	case protocol == ICMPOf(src) && len(b) >= ICMPHeader && b[0] == EchoReplyOf(src):
		return netip.AddrPortFrom(src, 0), be.Uint32(b[4:]), true
	case protocol == ProtocolTCP && len(b) >= tcpHeader && b[13]&(tcpSYN|tcpACK|tcpRST) == tcpSYN|tcpACK && be.Uint16(b) != 0:
		return netip.AddrPortFrom(src, be.Uint16(b)), be.Uint32(b[8:]) - 1, true
	}
	return from, 0, false
}

// Datagram builds an IP packet with a UDP datagram. src and dst must be of the same family, and the packet must fit
// 65,535 bytes.
func Datagram(src, dst netip.AddrPort, payload []byte) []byte {
	return AppendDatagram(nil, src, dst, 0, 0, payload)
}

// AppendDatagram appends the result of [Datagram] to b. id is the identification of an IPv4 packet, by which its
// fragments are reassembled (RFC 6864, section 4.3). class is the traffic class: DSCP and ECN.
func AppendDatagram(b []byte, src, dst netip.AddrPort, id uint16, class uint8, payload []byte) []byte {
	start := len(b)
	headers := ByFamily(src.Addr(), IPv4Header, IPv6Header) + UDPHeader
	b = slices.Grow(b, headers+len(payload))[:start+headers]
	clear(b[start:])
	b = append(b, payload...)
	ip := b[start:]
	if src.Addr().Is4() {
		ip[1] = class
		be.PutUint16(ip[4:], id)
	} else {
		be.PutUint16(ip, uint16(class)<<4)
	}
	udp := putHeader(ip, src.Addr(), dst.Addr(), ProtocolUDP, 0)
	be.PutUint16(udp, src.Port())
	be.PutUint16(udp[2:], dst.Port())
	be.PutUint16(udp[4:], uint16(len(udp)))
	be.PutUint16(udp[udpChecksum:], cmp.Or(^MessageSum(src.Addr(), dst.Addr(), ProtocolUDP, udp), 0xffff))
	return b
}

// Payload returns the payload of an IP packet with a UDP datagram, and nil for any other input.
func Payload(packet []byte) []byte {
	const header = 8
	if packet, _, _, ok := ParseIP(packet); ok {
		if protocol, udp := upperLayer(packet); protocol == ProtocolUDP && len(udp) >= header {
			return udp[header:]
		}
	}
	return nil
}

func emptySegment(src, dst netip.AddrPort, seq uint32, flags byte, window uint16) []byte {
	b := make([]byte, ByFamily(src.Addr(), IPv4Header, IPv6Header)+tcpHeader)
	tcp := putHeader(b, src.Addr(), dst.Addr(), ProtocolTCP, 0)
	be.PutUint16(tcp, src.Port())
	be.PutUint16(tcp[2:], dst.Port())
	be.PutUint32(tcp[4:], seq)
	tcp[12] = tcpHeader / 4 << 4
	tcp[13] = flags
	be.PutUint16(tcp[14:], window)
	be.PutUint16(tcp[tcpChecksum:], ^MessageSum(src.Addr(), dst.Addr(), ProtocolTCP, tcp))
	return b
}

// hopLimit is the TTL or hop limit of the packets that this package builds.
const hopLimit = 64

// putHeader writes the IP header of a packet that fills b, and returns the payload. It leaves the other fields of the
// header as they are, and the checksum must be zero. Only IPv4 has flags.
func putHeader(b []byte, src, dst netip.Addr, protocol, flags byte) (payload []byte) {
	if src.Is4() {
		b[0] = 0x45
		b[6] = flags
		b[8] = hopLimit
		b[9] = protocol
		be.PutUint16(b[2:], uint16(len(b)))
		copy(b[12:], src.AsSlice())
		copy(b[16:], dst.AsSlice())
		le.PutUint16(b[10:], ^fold(sum(b[:IPv4Header], 0)))
		return b[IPv4Header:]
	}
	b[0] |= 0x60
	b[6] = protocol
	b[7] = hopLimit
	be.PutUint16(b[4:], uint16(len(b)-IPv6Header))
	copy(b[8:], src.AsSlice())
	copy(b[24:], dst.AsSlice())
	return b[IPv6Header:]
}
