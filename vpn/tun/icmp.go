package tun

import "net/netip"

const (
	protocolICMP   = 1
	protocolICMPv6 = 58

	maxErrorSize4 = 576  // size limit of an ICMP error packet (RFC 1812 §4.3.2.3)
	maxErrorSize6 = 1280 // size limit of an ICMPv6 error packet (RFC 4443 §2.4)
)

// Unreachable builds the ICMP error "host unreachable" (RFC 792) or "address unreachable" (RFC 4443 §3.1) for an IP packet, at
// offset in a new slice. It returns nil if no error may be sent (RFC 1122 §3.2.2, RFC 4443 §2.4). The error's source is the
// unreachable address, because the kernel drops incoming packets with one of the host's own addresses as source.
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
// mtu bytes. It returns nil where [Unreachable] does, for an IPv4 packet without DF, and if mtu is below the IPv6 minimum.
func TooBig(packet []byte, mtu int) []byte {
	const dontFragment = 0x40
	_, dst, src, ok := ParseIP(packet) // swapped: the addresses of the ICMP error
	if !ok || src.Is4() && packet[6]&dontFragment == 0 || src.Is6() && mtu < maxErrorSize6 {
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
	if header < ipv4Header || header >= len(packet) || laterFragment || packet[9] == protocolICMP && isError4(packet[header]) {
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
