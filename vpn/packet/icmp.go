package packet

import (
	"math/bits"
	"net/netip"
)

// Size limits in bytes.
const (
	MaxErrorSize4 = 576  // size limit of an ICMP error packet (RFC 1812 §4.3.2.3)
	MaxErrorSize6 = 1280 // size limit of an ICMPv6 error packet (RFC 4443 §2.4)
)

// NoRoute6 is the code of the ICMPv6 error "no route to destination" (RFC 4443 §3.1). It is sent for every unreachable
// address, because gVisor's TCP ignores the code "address unreachable" and keeps connecting.
const NoRoute6 = 0

// Unreachable builds the ICMP error "host unreachable" (RFC 792) or [NoRoute6] for an IP packet. It returns a new slice
// in which the error packet starts at offset, or nil if no error may be sent (RFC 1122 §3.2.2, RFC 4443 §2.4). The
// error's source is the unreachable address, because the kernel drops incoming packets whose source is one of the
// host's own addresses.
func Unreachable(packet []byte, offset int) []byte {
	packet, src, dst, ok := ParseIP(packet)
	if !ok || !Answerable(src) || !Answerable(dst) {
		return nil
	}
	if src.Is4() {
		return unreachable4(packet, offset)
	}
	return unreachable6(packet, offset)
}

// TooBig builds the ICMP error "fragmentation needed" (RFC 1191) or "packet too big" (RFC 4443 §3.2) for a packet that
// exceeds mtu bytes. It returns nil in three cases: [Unreachable] would return nil, the packet is IPv4 without the DF
// flag, or the packet is IPv6 and mtu is below the IPv6 minimum.
func TooBig(packet []byte, mtu int) []byte {
	const dontFragment = 0x40
	_, dst, src, ok := ParseIP(packet) // swapped, because the error travels in the opposite direction
	if !ok || (src.Is4() && packet[6]&dontFragment == 0) || (src.Is6() && mtu < MaxErrorSize6) {
		return nil
	}
	b := Unreachable(packet, 0)
	if b == nil {
		return nil
	}
	icmp := b[ByFamily(src, IPv4Header, IPv6Header):]
	icmp[0] = ByFamily[byte](src, unreachableType4, packetTooBig)
	icmp[1] = ByFamily[byte](src, fragmentationNeeded, 0)
	be.PutUint32(icmp[4:], uint32(mtu))
	SetICMPChecksum(src, dst, icmp)
	return b
}

// Answerable reports whether an address belongs to a single host, so that ICMP errors may be sent to and about it.
func Answerable(a netip.Addr) bool {
	return !a.IsUnspecified() && !a.IsMulticast() && !a.IsLoopback() &&
		a != netip.AddrFrom4([4]byte{255, 255, 255, 255})
}

func unreachable4(packet []byte, offset int) []byte {
	header := int(packet[0]&15) * 4
	laterFragment := be.Uint16(packet[6:])&0x1fff != 0
	if header < IPv4Header || header >= len(packet) || laterFragment ||
		(packet[9] == ProtocolICMP && isError4(packet[header])) {
		return nil
	}
	const quote = IPv4Header + 8 // offset of the quoted packet
	quoted := packet[:min(len(packet), MaxErrorSize4-quote)]
	b := make([]byte, offset+quote+len(quoted))
	ip := b[offset:]
	ip[0] = 0x45
	ip[1] = 0xc0 // internetwork control (RFC 1812 §4.3.2.5)
	be.PutUint16(ip[2:], uint16(len(ip)))
	ip[8] = hopLimit
	ip[9] = ProtocolICMP
	copy(ip[12:], packet[16:20])
	copy(ip[16:], packet[12:16])
	le.PutUint16(ip[10:], ^fold(sum(ip[:IPv4Header], 0)))
	icmp := ip[IPv4Header:]
	icmp[0], icmp[1] = unreachableType4, hostUnreachable4
	copy(icmp[8:], quoted)
	le.PutUint16(icmp[2:], ^fold(sum(icmp, 0)))
	return b
}

// isError4 reports whether an ICMP type is unknown or an error: destination unreachable, source quench, redirect, time
// exceeded or parameter problem.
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
	const quote = IPv6Header + 8
	quoted := packet[:min(len(packet), MaxErrorSize6-quote)]
	b := make([]byte, offset+quote+len(quoted))
	ip := b[offset:]
	ip[0] = 0x60
	be.PutUint16(ip[4:], uint16(len(ip)-IPv6Header))
	ip[6] = ProtocolICMPv6
	ip[7] = hopLimit
	copy(ip[8:], packet[24:40])
	copy(ip[24:], packet[8:24])
	icmp := ip[IPv6Header:]
	icmp[0], icmp[1] = unreachableType6, NoRoute6
	copy(icmp[8:], quoted)
	le.PutUint16(icmp[2:], ^fold(sum(icmp, pseudoSum(ip[8:40], ProtocolICMPv6, len(icmp)))))
	return b
}

// answerable6 reports whether an ICMPv6 error may be sent for a packet, skipping its extension headers. It returns
// false for ICMPv6 errors, redirects, non-first fragments and packets with truncated headers.
func answerable6(packet []byte) bool {
	next, at := packet[6], IPv6Header
	for {
		if at+8 > len(packet) {
			return len(packet) > at && next != ProtocolICMPv6 && !IsExtension(next)
		}
		switch next {
		case ProtocolICMPv6:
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

// IsExtension reports whether an IPv6 "next header" value names an extension header that can be skipped.
func IsExtension(next byte) bool {
	return next == 0 || next == 43 || next == 44 || next == 51 || next == 60
}

// ICMP types (RFC 792, RFC 4443).
const (
	unreachableType4    = 3
	hostUnreachable4    = 1 // a code of unreachableType4
	fragmentationNeeded = 4 // a code of unreachableType4
	unreachableType6    = 1
	portUnreachable6    = 4 // a code of unreachableType6
	packetTooBig        = 2
)

// ToNoRoute6 changes the code of an ICMPv6 error "destination unreachable" to [NoRoute6], unless the error is about a
// port. It leaves all other packets as they are.
func ToNoRoute6(packet []byte) {
	icmp, src := icmpIn(packet)
	if icmp == nil || src.Is4() || icmp[0] != unreachableType6 || icmp[1] == portUnreachable6 {
		return
	}
	icmp[1] = NoRoute6
	SetICMPChecksum(src, netip.AddrFrom16([16]byte(packet[24:])), icmp)
}

// EchoRequest returns a new slice in which an ICMP echo request starts at offset. size includes the IP header and must
// be at least 48. An IPv4 packet has the DF flag set. id fills the identifier and sequence number fields. src and dst
// must be of the same family.
func EchoRequest(src, dst netip.Addr, id uint32, size, offset int) []byte {
	const dontFragment = 0x40
	b := make([]byte, offset+size)
	icmp := putHeader(b[offset:], src, dst, ICMPOf(src), dontFragment)
	icmp[0] = EchoRequestOf(src)
	be.PutUint32(icmp[4:], id)
	SetICMPChecksum(src, dst, icmp)
	return b
}

// EchoResponse parses a response to an [EchoRequest]. For an echo reply, mtu is 0. For an ICMP error that reports the
// request as too big, mtu is the reported limit in bytes. For any other input, ok is false.
func EchoResponse(packet []byte) (id uint32, mtu int, ok bool) {
	icmp, src := icmpIn(packet)
	switch {
	case icmp == nil:
		return 0, 0, false
	case icmp[0] == EchoReplyOf(src):
		return be.Uint32(icmp[4:]), 0, true
	case src.Is4() && icmp[0] == unreachableType4 && icmp[1] == fragmentationNeeded,
		src.Is6() && icmp[0] == packetTooBig:
		mtu = int(be.Uint16(icmp[6:]))
	}
	request, _ := icmpIn(icmp[ICMPHeader:])
	if mtu == 0 || request == nil || request[0] != EchoRequestOf(src) {
		return 0, 0, false
	}
	return be.Uint32(request[4:]), mtu, true
}

// icmpIn returns the ICMP message and the source address of a packet, which may be truncated. It returns nil if the
// ICMP header is incomplete, if the packet has IP options or extension headers, or if it is not the first fragment.
func icmpIn(packet []byte) (icmp []byte, src netip.Addr) {
	switch {
	case len(packet) >= IPv4Header+ICMPHeader && packet[0] == 0x45 && packet[9] == ProtocolICMP &&
		be.Uint16(packet[6:])&0x1fff == 0:
		return packet[IPv4Header:], netip.AddrFrom4([4]byte(packet[12:]))
	case len(packet) >= IPv6Header+ICMPHeader && packet[0]>>4 == 6 && packet[6] == ProtocolICMPv6:
		return packet[IPv6Header:], netip.AddrFrom16([16]byte(packet[8:]))
	}
	return nil, src
}

// Size and field offsets of the ICMP and ICMPv6 header.
const (
	ICMPHeader   = 8
	icmpChecksum = 2 // offset
	EchoID       = 4 // offset
)

// ICMPOf returns the protocol number of ICMP in the family of a.
func ICMPOf(a netip.Addr) uint8 { return ByFamily[uint8](a, ProtocolICMP, ProtocolICMPv6) }

// EchoRequestOf returns the ICMP type of an echo request in the family of a.
func EchoRequestOf(a netip.Addr) uint8 { return ByFamily[uint8](a, 8, 128) }

// EchoReplyOf returns the ICMP type of an echo reply in the family of a.
func EchoReplyOf(a netip.Addr) uint8 { return ByFamily[uint8](a, 0, 129) }

// ByFamily returns the value for the family of a.
func ByFamily[T any](a netip.Addr, ipv4, ipv6 T) T {
	if a.Is4() {
		return ipv4
	}
	return ipv6
}

// SetICMPChecksum computes and stores the checksum of an ICMP or ICMPv6 message.
func SetICMPChecksum(src, dst netip.Addr, message []byte) {
	le.PutUint16(message[icmpChecksum:], 0)
	be.PutUint16(message[icmpChecksum:], ^MessageSum(src, dst, ICMPOf(dst), message))
}

// MessageSum returns the ones' complement sum of a message and, except for ICMPv4, its pseudo header. It is 0xffff for
// an intact message.
func MessageSum(src, dst netip.Addr, protocol uint8, message []byte) uint16 {
	if protocol == ProtocolICMP {
		return checksumWord(message)
	}
	addresses := append(append(make([]byte, 0, 32), src.AsSlice()...), dst.AsSlice()...)
	return bits.ReverseBytes16(fold(sum(message, pseudoSum(addresses, protocol, len(message)))))
}
