package tun

import (
	"net/netip"

	"gvisor.dev/gvisor/pkg/tcpip"
	"gvisor.dev/gvisor/pkg/tcpip/header"
)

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
	mtu        uint32 // bytes, if a packet was too big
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
