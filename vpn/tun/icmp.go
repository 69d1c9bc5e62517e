package tun

import (
	"net/netip"

	"gvisor.dev/gvisor/pkg/tcpip"
	"gvisor.dev/gvisor/pkg/tcpip/header"
)

const (
	protocolICMP   = 1
	protocolICMPv6 = 58

	maxErrorSize4 = 576  // size limit of an ICMP error packet (RFC 1812 §4.3.2.3)
	maxErrorSize6 = 1280 // size limit of an ICMPv6 error packet (RFC 4443 §2.4)
)

// Unreachable builds the ICMP error "host unreachable" (RFC 792) or "address unreachable" (RFC 4443 §3.1) for an IP packet. It
// returns a new slice in which the error packet starts at offset, or nil if no error may be sent (RFC 1122 §3.2.2, RFC 4443
// §2.4). The error's source is the unreachable address, because the kernel drops incoming packets whose source is one of the
// host's own addresses.
func Unreachable(packet []byte, offset int) []byte {
	packet, src, dst, ok := ParseIP(packet)
	if !ok || !answerable(src) || !answerable(dst) {
		return nil
	}
	if src.Is4() {
		return unreachable4(packet, offset)
	}
	return unreachable6(packet, offset)
}

// TooBig builds the ICMP error "fragmentation needed" (RFC 1191) or "packet too big" (RFC 4443 §3.2) for a packet that exceeds
// mtu bytes. It returns nil in three cases: [Unreachable] would return nil, the packet is IPv4 without the DF flag, or the
// packet is IPv6 and mtu is below the IPv6 minimum.
func TooBig(packet []byte, mtu int) []byte {
	const dontFragment = 0x40
	_, dst, src, ok := ParseIP(packet) // swapped, because the error travels in the opposite direction
	if !ok || (src.Is4() && packet[6]&dontFragment == 0) || (src.Is6() && mtu < maxErrorSize6) {
		return nil
	}
	b := Unreachable(packet, 0)
	if b == nil {
		return nil
	}
	icmp := b[byFamily(src, ipv4Header, ipv6Header):]
	icmp[0], icmp[1] = byFamily[byte](src, unreachableType4, packetTooBig), byFamily[byte](src, fragmentationNeeded, 0)
	be.PutUint32(icmp[4:], uint32(mtu))
	setICMPChecksum(src, dst, icmp)
	return b
}

// answerable reports whether an address belongs to a single host, so that ICMP errors may be sent to and about it.
func answerable(a netip.Addr) bool {
	return !a.IsUnspecified() && !a.IsMulticast() && !a.IsLoopback() && a != netip.AddrFrom4([4]byte{255, 255, 255, 255})
}

func unreachable4(packet []byte, offset int) []byte {
	header := int(packet[0]&15) * 4
	laterFragment := be.Uint16(packet[6:])&0x1fff != 0
	if header < ipv4Header || header >= len(packet) || laterFragment || (packet[9] == protocolICMP && isError4(packet[header])) {
		return nil
	}
	const quote = ipv4Header + 8 // offset of the quoted packet
	quoted := packet[:min(len(packet), maxErrorSize4-quote)]
	b := make([]byte, offset+quote+len(quoted))
	ip := b[offset:]
	ip[0], ip[1] = 0x45, 0xc0 // internetwork control (RFC 1812 §4.3.2.5)
	be.PutUint16(ip[2:], uint16(len(ip)))
	ip[8], ip[9] = 64, protocolICMP
	copy(ip[12:], packet[16:20])
	copy(ip[16:], packet[12:16])
	le.PutUint16(ip[10:], ^fold(sum(ip[:ipv4Header], 0)))
	icmp := ip[ipv4Header:]
	icmp[0], icmp[1] = 3, 1
	copy(icmp[8:], quoted)
	le.PutUint16(icmp[2:], ^fold(sum(icmp, 0)))
	return b
}

// isError4 reports whether an ICMP type is unknown or an error: destination unreachable, source quench, redirect, time exceeded
// or parameter problem.
func isError4(kind byte) bool {
	switch kind {
	case 3, 4, 5, 11, 12:
		return true
	}
	return kind > 18
}

func unreachable6(packet []byte, offset int) []byte {
	if !answerable6(packet) {
		return nil
	}
	const quote = ipv6Header + 8
	quoted := packet[:min(len(packet), maxErrorSize6-quote)]
	b := make([]byte, offset+quote+len(quoted))
	ip := b[offset:]
	ip[0] = 0x60
	be.PutUint16(ip[4:], uint16(len(ip)-ipv6Header))
	ip[6], ip[7] = protocolICMPv6, 64
	copy(ip[8:], packet[24:40])
	copy(ip[24:], packet[8:24])
	icmp := ip[ipv6Header:]
	icmp[0], icmp[1] = 1, 3
	copy(icmp[8:], quoted)
	le.PutUint16(icmp[2:], ^fold(sum(icmp, pseudoSum(ip[8:40], protocolICMPv6, len(icmp)))))
	return b
}

// answerable6 reports whether an ICMPv6 error may be sent for a packet, skipping its extension headers. It returns false for
// ICMPv6 errors, redirects, non-first fragments and packets with truncated headers.
func answerable6(packet []byte) bool {
	next, at := packet[6], ipv6Header
	for {
		if at+8 > len(packet) {
			return len(packet) > at && next != protocolICMPv6 && !isExtension(next)
		}
		switch next {
		case protocolICMPv6:
			return packet[at] >= 128 && packet[at] != 137
		case 44: // fragment
			if be.Uint16(packet[at+2:])&^7 != 0 {
				return false
			}
			next, at = packet[at], at+8
		case 51: // authentication
			next, at = packet[at], at+(int(packet[at+1])+2)*4
		case 0, 43, 60: // hop-by-hop, routing, destination options
			next, at = packet[at], at+(int(packet[at+1])+1)*8
		default:
			return true
		}
	}
}

func isExtension(next byte) bool {
	return next == 0 || next == 43 || next == 44 || next == 51 || next == 60
}

// ICMP types (RFC 792, RFC 4443).
const (
	unreachableType4    = 3
	fragmentationNeeded = 4 // a code of unreachableType4
	packetTooBig        = 2
)

// EchoRequest returns a new slice in which an ICMP echo request starts at offset. size includes the IP header and must be at
// least 48. An IPv4 packet has the DF flag set. id fills the identifier and sequence number fields. src and dst must be of the
// same family.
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

// EchoResponse parses a response to an [EchoRequest]. For an echo reply, mtu is 0. For an ICMP error that reports the request as
// too big, mtu is the reported limit in bytes. For any other input, ok is false.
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

// icmpIn returns the ICMP message and the source address of a packet, which may be truncated. It returns nil if the ICMP header
// is incomplete, if the packet has IP options or extension headers, or if it is not the first fragment.
func icmpIn(packet []byte) (icmp []byte, src netip.Addr) {
	switch {
	case len(packet) >= ipv4Header+icmpHeader && packet[0] == 0x45 && packet[9] == protocolICMP && be.Uint16(packet[6:])&0x1fff == 0:
		return packet[ipv4Header:], netip.AddrFrom4([4]byte(packet[12:]))
	case len(packet) >= ipv6Header+icmpHeader && packet[0]>>4 == 6 && packet[6] == protocolICMPv6:
		return packet[ipv6Header:], netip.AddrFrom16([16]byte(packet[8:]))
	}
	return nil, src
}

// Size and field offsets of the ICMP and ICMPv6 header.
const (
	icmpHeader   = 8
	icmpChecksum = 2 // offset
	echoID       = 4 // offset
)

// icmpError is an ICMP error. Type and code are those of the sender's address family.
type icmpError struct {
	from       netip.Addr // sender; zero means no error
	kind, code uint8
	mtu        uint32 // MTU in bytes, for a "packet too big" error
}

func hostUnreachable(from netip.Addr) icmpError {
	return icmpError{from: from, kind: byFamily[uint8](from, 3, 1), code: byFamily[uint8](from, 1, 3)}
}

func portUnreachable(from netip.Addr) icmpError {
	return icmpError{from: from, kind: byFamily[uint8](from, 3, 1), code: byFamily[uint8](from, 3, 4)}
}

func timeExceeded(from netip.Addr) icmpError {
	return icmpError{from: from, kind: byFamily[uint8](from, 11, 3)}
}

func icmpOf(a netip.Addr) uint8        { return byFamily[uint8](a, protocolICMP, protocolICMPv6) }
func echoRequestOf(a netip.Addr) uint8 { return byFamily[uint8](a, 8, 128) }
func echoReplyOf(a netip.Addr) uint8   { return byFamily[uint8](a, 0, 129) }

func byFamily[T any](a netip.Addr, ipv4, ipv6 T) T {
	if a.Is4() {
		return ipv4
	}
	return ipv6
}

// message builds the ICMP error message for a packet from src to dst, reconstructing the quoted IP header.
func (p icmpError) message(src, dst netip.Addr, protocol uint8, about []byte) []byte {
	ip := byFamily(src, ipv4Header, ipv6Header)
	quoted := about[:min(len(about), byFamily(src, maxErrorSize4, maxErrorSize6)-2*ip-icmpHeader)]
	b := append(make([]byte, icmpHeader+ip, icmpHeader+ip+len(quoted)), quoted...)
	b[0], b[1] = p.kind, p.code
	be.PutUint32(b[4:], p.mtu)
	if src.Is4() {
		h := header.IPv4(b[icmpHeader:])
		h.Encode(&header.IPv4Fields{
			TotalLength: uint16(ip + len(about)), TTL: 1, Protocol: protocol, SrcAddr: toStack(src), DstAddr: toStack(dst),
		})
		h.SetChecksum(^h.CalculateChecksum())
	} else {
		header.IPv6(b[icmpHeader:]).Encode(&header.IPv6Fields{
			PayloadLength: uint16(len(about)), HopLimit: 1, TransportProtocol: tcpip.TransportProtocolNumber(protocol),
			SrcAddr: toStack(src), DstAddr: toStack(dst),
		})
	}
	setICMPChecksum(p.from, src, b)
	return b
}

func udpMessage(src, dst netip.AddrPort, payload []byte) []byte {
	b := append(make([]byte, udpHeader, udpHeader+len(payload)), payload...)
	header.UDP(b).Encode(&header.UDPFields{SrcPort: src.Port(), DstPort: dst.Port(), Length: uint16(len(b))})
	checksum := ^messageSum(src.Addr(), dst.Addr(), protocolUDP, b)
	if checksum == 0 {
		checksum = 0xffff // 0 means no checksum (RFC 768)
	}
	le.PutUint16(b[udpChecksum:], checksum)
	return b
}

func setICMPChecksum(src, dst netip.Addr, message []byte) {
	le.PutUint16(message[icmpChecksum:], 0)
	le.PutUint16(message[icmpChecksum:], ^messageSum(src, dst, icmpOf(dst), message))
}

// messageSum returns the ones' complement sum of a message and, except for ICMPv4, its pseudo header. It is 0xffff for an intact
// message.
func messageSum(src, dst netip.Addr, protocol uint8, message []byte) uint16 {
	if protocol == protocolICMP {
		return fold(sum(message, 0))
	}
	addresses := append(append(make([]byte, 0, 32), src.AsSlice()...), dst.AsSlice()...)
	return fold(sum(message, pseudoSum(addresses, protocol, len(message))))
}
