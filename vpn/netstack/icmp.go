package netstack

import (
	"cmp"
	"encoding/binary"
	"net/netip"

	"gvisor.dev/gvisor/pkg/tcpip"
	"gvisor.dev/gvisor/pkg/tcpip/header"

	"gatemesh/vpn/packet"
)

var be = binary.BigEndian

// icmpError is an ICMP error. Type and code are those of the sender's address family.
type icmpError struct {
	from       netip.Addr // sender; zero means no error
	kind, code uint8
	mtu        uint32 // MTU in bytes, for a "packet too big" error
}

// destinationUnreachable returns that error with the code for the family of from (RFC 792, RFC 4443 §3.1).
func destinationUnreachable(from netip.Addr, code4, code6 uint8) icmpError {
	return icmpError{from: from, kind: packet.ByFamily[uint8](from, 3, 1), code: packet.ByFamily(from, code4, code6)}
}

func hostUnreachable(from netip.Addr) icmpError {
	return destinationUnreachable(from, 1, packet.NoRoute6)
}

func portUnreachable(from netip.Addr) icmpError { return destinationUnreachable(from, 3, 4) }

func timeExceeded(from netip.Addr) icmpError {
	return icmpError{from: from, kind: packet.ByFamily[uint8](from, 11, 3)}
}

// message builds the ICMP error message for a packet from src to dst, reconstructing the quoted IP header. about is
// that packet's IP payload.
func (p icmpError) message(src, dst netip.Addr, protocol uint8, about []byte) []byte {
	ip := packet.ByFamily(src, packet.IPv4Header, packet.IPv6Header)
	quoted := about[:min(len(about),
		packet.ByFamily(src, packet.MaxErrorSize4, packet.MaxErrorSize6)-2*ip-packet.ICMPHeader)]
	b := append(make([]byte, packet.ICMPHeader+ip, packet.ICMPHeader+ip+len(quoted)), quoted...)
	b[0], b[1] = p.kind, p.code
	be.PutUint32(b[4:], p.mtu)
	if src.Is4() {
		h := header.IPv4(b[packet.ICMPHeader:])
		h.Encode(&header.IPv4Fields{
			TotalLength: uint16(ip + len(about)),
			TTL:         1,
			Protocol:    protocol,
			SrcAddr:     toStack(src),
			DstAddr:     toStack(dst),
		})
		h.SetChecksum(^h.CalculateChecksum())
	} else {
		header.IPv6(b[packet.ICMPHeader:]).Encode(&header.IPv6Fields{
			PayloadLength:     uint16(len(about)),
			HopLimit:          1,
			TransportProtocol: tcpip.TransportProtocolNumber(protocol),
			SrcAddr:           toStack(src),
			DstAddr:           toStack(dst),
		})
	}
	packet.SetICMPChecksum(p.from, src, b)
	return b
}

func udpMessage(src, dst netip.AddrPort, payload []byte) []byte {
	b := append(make([]byte, packet.UDPHeader, packet.UDPHeader+len(payload)), payload...)
	header.UDP(b).Encode(&header.UDPFields{SrcPort: src.Port(), DstPort: dst.Port(), Length: uint16(len(b))})
	sum := ^packet.MessageSum(src.Addr(), dst.Addr(), packet.ProtocolUDP, b)
	header.UDP(b).SetChecksum(cmp.Or(sum, 0xffff)) // 0 means no checksum (RFC 768)
	return b
}
