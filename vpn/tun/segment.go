package tun

import (
	"net/netip"

	"gvisor.dev/gvisor/pkg/tcpip/header"
)

// Reset builds the TCP reset that answers a segment of a connection that no longer exists (RFC 9293 §3.10.7.1). It returns nil
// unless the IP packet is a TCP segment with ACK and without RST.
func Reset(packet []byte) []byte {
	packet, src, dst, ok := ParseIP(packet)
	if !ok {
		return nil
	}
	protocol, payload := upperLayer(packet)
	if protocol != protocolTCP || len(payload) < header.TCPMinimumSize {
		return nil
	}
	h := header.TCP(payload)
	if h.Flags()&(header.TCPFlagAck|header.TCPFlagRst) != header.TCPFlagAck {
		return nil
	}
	return emptySegment(dst, src, &header.TCPFields{
		SrcPort: h.DestinationPort(), DstPort: h.SourcePort(), SeqNum: h.AckNumber(), Flags: header.TCPFlagRst,
	})
}

// Tickle builds an IP packet with an empty TCP segment that has the ACK flag. If seq is outside the receiver's window, the
// receiver answers with an ACK (RFC 9293 §3.10.7.4). src and dst must be of the same family.
func Tickle(src, dst netip.AddrPort, seq uint32) []byte {
	return emptySegment(src.Addr(), dst.Addr(), &header.TCPFields{
		SrcPort: src.Port(), DstPort: dst.Port(), SeqNum: seq, Flags: header.TCPFlagAck, WindowSize: 1024,
	})
}

func emptySegment(src, dst netip.Addr, fields *header.TCPFields) []byte {
	const hopLimit = 64
	ip := byFamily(src, ipv4Header, ipv6Header)
	b := make([]byte, ip+header.TCPMinimumSize)
	if src.Is4() {
		h := header.IPv4(b)
		h.Encode(&header.IPv4Fields{
			TotalLength: uint16(len(b)), TTL: hopLimit, Protocol: protocolTCP, SrcAddr: toStack(src), DstAddr: toStack(dst),
		})
		h.SetChecksum(^h.CalculateChecksum())
	} else {
		header.IPv6(b).Encode(&header.IPv6Fields{
			PayloadLength: header.TCPMinimumSize, HopLimit: hopLimit, TransportProtocol: header.TCPProtocolNumber,
			SrcAddr: toStack(src), DstAddr: toStack(dst),
		})
	}
	fields.DataOffset = header.TCPMinimumSize
	header.TCP(b[ip:]).Encode(fields)
	le.PutUint16(b[ip+header.TCPChecksumOffset:], ^messageSum(src, dst, protocolTCP, b[ip:]))
	return b
}
