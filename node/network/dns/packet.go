package dns

import (
	"net/netip"
	"slices"

	"gvisor.dev/gvisor/pkg/tcpip"
	"gvisor.dev/gvisor/pkg/tcpip/checksum"
	"gvisor.dev/gvisor/pkg/tcpip/header"
)

const hopLimit = 64

// datagram is a UDP packet.
type datagram struct {
	from, to netip.AddrPort
	payload  []byte
}

// parsePacket returns the protocol of an IP packet and, for UDP, the datagram. The protocol is 0 for malformed packets and for
// fragments, since a query fits any MTU. Checksums are not verified: WireGuard has authenticated the packet.
func parsePacket(b []byte) (protocol tcpip.TransportProtocolNumber, d datagram) {
	var ip header.Network
	switch v4, v6 := header.IPv4(b), header.IPv6(b); {
	case v4.IsValid(len(b)) && !v4.More() && v4.FragmentOffset() == 0:
		ip = v4
	case v6.IsValid(len(b)):
		ip = v6
	default:
		return 0, d
	}
	if ip.TransportProtocol() != header.UDPProtocolNumber {
		return ip.TransportProtocol(), d
	}
	udp := header.UDP(ip.Payload())
	if len(udp) < header.UDPMinimumSize || udp.Length() < header.UDPMinimumSize || int(udp.Length()) > len(udp) {
		return 0, d
	}
	return header.UDPProtocolNumber, datagram{
		from:    netip.AddrPortFrom(fromStack(ip.SourceAddress()), udp.SourcePort()),
		to:      netip.AddrPortFrom(fromStack(ip.DestinationAddress()), udp.DestinationPort()),
		payload: udp[header.UDPMinimumSize:udp.Length()],
	}
}

func fromStack(a tcpip.Address) netip.Addr {
	if a.Len() == header.IPv4AddressSize {
		return netip.AddrFrom4(a.As4())
	}
	return netip.AddrFrom16(a.As16())
}

func toStack(a netip.Addr) tcpip.Address {
	if a.Is4() {
		return tcpip.AddrFrom4(a.As4())
	}
	return tcpip.AddrFrom16(a.As16())
}

// appendTo appends the IP packet.
func (d datagram) appendTo(b []byte) []byte {
	src, dst := toStack(d.from.Addr()), toStack(d.to.Addr())
	length := uint16(header.UDPMinimumSize + len(d.payload))
	b = slices.Grow(b, header.IPv6MinimumSize+int(length))
	add := func(n int) []byte {
		b = append(b, make([]byte, n)...)
		return b[len(b)-n:]
	}
	if d.from.Addr().Is4() {
		ip := header.IPv4(add(header.IPv4MinimumSize))
		ip.Encode(&header.IPv4Fields{
			TotalLength: header.IPv4MinimumSize + length, Flags: header.IPv4FlagDontFragment, TTL: hopLimit,
			Protocol: uint8(header.UDPProtocolNumber), SrcAddr: src, DstAddr: dst,
		})
		ip.SetChecksum(^ip.CalculateChecksum())
	} else {
		header.IPv6(add(header.IPv6MinimumSize)).Encode(&header.IPv6Fields{
			PayloadLength: length, TransportProtocol: header.UDPProtocolNumber, HopLimit: hopLimit, SrcAddr: src, DstAddr: dst,
		})
	}
	udp := header.UDP(add(header.UDPMinimumSize))
	udp.Encode(&header.UDPFields{SrcPort: d.from.Port(), DstPort: d.to.Port(), Length: length})
	sum := udp.CalculateChecksum(checksum.Checksum(d.payload, header.PseudoHeaderChecksum(header.UDPProtocolNumber, src, dst, length)))
	if sum != 0xffff { // 0 would mean no checksum
		sum = ^sum
	}
	udp.SetChecksum(sum)
	return append(b, d.payload...)
}
