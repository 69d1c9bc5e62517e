package vip

import (
	"bytes"
	"context"
	"errors"
	"net"
	"net/netip"

	"gvisor.dev/gvisor/pkg/tcpip"
	"gvisor.dev/gvisor/pkg/tcpip/header"

	"gatemesh/internal/fault"
)

// ErrNoNetwork is wrapped by an error from [Follower.Prepare] if a retry may succeed once the host's network is up.
var ErrNoNetwork = errors.New("this host has no address of that IP version yet")

// errOutside completes a sentence about a virtual address.
var errOutside = errors.New("is outside the prefixes of this host's interfaces")

// Link is the network interface on which this host can hold one virtual address. It need not be closed.
type Link struct {
	Interface string
	MAC       MAC
	Host
	Segment
}

// Host assigns the address to an interface.
type Host interface {
	// Carrier returns an error while the interface is missing, down or unplugged.
	Carrier() error
	// Renew adds the address, or extends it, for one Lifetime from now.
	Renew() error
	// Remove removes the address if it is present.
	Remove() error
}

// Segment sends and receives frames about the address.
type Segment interface {
	// Listen calls the given function for each frame from another host, until ctx ends or the interface fails.
	Listen(ctx context.Context, hear func(Frame)) error
	// Send sends a Probe or an Announcement. It may fail unless Listen runs.
	Send(Kind) error
}

// OpenFunc returns the Link for an address. If routed is set, a cloud provider routes the address to the host, so an
// address with the full prefix length need not be within an interface's prefix.
type OpenFunc func(address netip.Prefix, routed bool) (Link, error)

func foreignError(addr netip.Addr, at MAC) *fault.Error {
	return fault.Hintf("choose a free address outside the DHCP range, or remove the address from that host",
		"virtual address %s is in use by the host with MAC %s", addr, at)
}

// offer sends unless the channel is full.
func offer[T any](c chan<- T, v T) {
	select {
	case c <- v:
	default:
	}
}

// MAC is an Ethernet address.
type MAC [6]byte

func (m MAC) String() string { return net.HardwareAddr(m[:]).String() }

// Frame is a message of ARP or neighbour discovery about a virtual address. Nothing authenticates it.
type Frame struct {
	Kind Kind
	From MAC
}

// Kind is the type of a Frame.
type Kind uint8

const (
	Probe Kind = iota + 1 // a gateway asks who has the address (RFC 5227 section 2.1.1)
	// a running holder announces the address (RFC 5227 section 2.3, RFC 4861 section 7.2.6)
	Announcement
	Question // a host resolves the address
	Answer   // a kernel replies that it has the address
)

// packetOf returns a Probe or an Announcement, and where to send it. source is the host's own address on the segment.
func packetOf(kind Kind, addr, source netip.Addr, from MAC) (p []byte, to MAC) {
	if addr.Is4() {
		return arpPacket(kind, addr, from)
	}
	return ndpPacket(kind, addr, source, from)
}

// kindOf classifies a packet. It returns zero if the packet is not about addr.
func kindOf(p []byte, addr netip.Addr) Kind {
	if addr.Is4() {
		return arpKind(p, addr)
	}
	return ndpKind(p, addr)
}

func arpPacket(kind Kind, addr netip.Addr, from MAC) ([]byte, MAC) {
	p := make(header.ARP, header.ARPSize)
	p.SetIPv4OverEthernet()
	p.SetOp(header.ARPRequest)
	copy(p.HardwareAddressSender(), from[:])
	copy(p.ProtocolAddressTarget(), addr.AsSlice())
	if kind == Announcement {
		copy(p.ProtocolAddressSender(), addr.AsSlice())
	}
	return p, MAC([]byte(header.EthernetBroadcastAddress))
}

func arpKind(p header.ARP, addr netip.Addr) Kind {
	if !p.IsValid() {
		return 0
	}
	sender := netip.AddrFrom4([4]byte(p.ProtocolAddressSender()))
	asks := p.Op() == header.ARPRequest && netip.AddrFrom4([4]byte(p.ProtocolAddressTarget())) == addr
	switch {
	case asks && sender == addr:
		return Announcement
	case asks && sender.IsUnspecified():
		return Probe
	case asks:
		return Question
	case sender == addr:
		return Answer
	}
	return 0
}

// ndpMark is a nonce option (RFC 3971 section 5.3.2) that distinguishes the messages of gateways from those of kernels.
// A duplicate address detection probe would need no mark, but is unsafe: a dead holder's kernel would multicast its
// reply, and all hosts would send to the dead holder again.
var ndpMark = header.NDPNonceOption("gmesh1")

func ndpPacket(kind Kind, addr, source netip.Addr, from MAC) ([]byte, MAC) {
	const size = header.ICMPv6NeighborSolicitMinimumSize + 2*8 // with two options
	p := make(header.IPv6, header.IPv6MinimumSize+size)
	icmp := header.ICMPv6(p[header.IPv6MinimumSize:])
	target := tcpip.AddrFrom16(addr.As16())
	src, dst := target, header.IPv6AllNodesMulticastAddress
	if kind == Announcement {
		icmp.SetType(header.ICMPv6NeighborAdvert)
		m := header.NDPNeighborAdvert(icmp.MessageBody())
		m.SetTargetAddress(target)
		m.SetOverrideFlag(true)
		m.SetRouterFlag(true) // otherwise hosts would stop using the address as their next hop (RFC 4861 section 7.2.5)
		m.Options().Serialize(header.NDPOptionsSerializer{header.NDPTargetLinkLayerAddressOption(from[:]), ndpMark})
	} else {
		src, dst = tcpip.AddrFrom16(source.As16()), header.SolicitedNodeAddr(target)
		icmp.SetType(header.ICMPv6NeighborSolicit)
		m := header.NDPNeighborSolicit(icmp.MessageBody())
		m.SetTargetAddress(target)
		m.Options().Serialize(header.NDPOptionsSerializer{header.NDPSourceLinkLayerAddressOption(from[:]), ndpMark})
	}
	icmp.SetChecksum(header.ICMPv6Checksum(header.ICMPv6ChecksumParams{Header: icmp, Src: src, Dst: dst}))
	p.Encode(&header.IPv6Fields{
		PayloadLength:     size,
		TransportProtocol: header.ICMPv6ProtocolNumber,
		HopLimit:          header.NDPHopLimit,
		SrcAddr:           src,
		DstAddr:           dst,
	})
	return p, MAC([]byte(header.EthernetAddressFromMulticastIPv6Address(dst)))
}

// ndpKind classifies a neighbour discovery packet. The hop limit proves that no router has forwarded it (RFC 4861
// section 7.1).
func ndpKind(p header.IPv6, addr netip.Addr) Kind {
	if !p.IsValid(len(p)) || p.NextHeader() != uint8(header.ICMPv6ProtocolNumber) ||
		p.HopLimit() != header.NDPHopLimit || p.PayloadLength() < header.ICMPv6NeighborSolicitMinimumSize {
		return 0
	}
	icmp := header.ICMPv6(p.Payload())
	// same offset in advertisements
	if header.NDPNeighborSolicit(icmp.MessageBody()).TargetAddress().As16() != addr.As16() {
		return 0
	}
	switch marked := bytes.HasSuffix(icmp, ndpMark); {
	case icmp.Type() == header.ICMPv6NeighborAdvert && marked:
		return Announcement
	case icmp.Type() == header.ICMPv6NeighborAdvert:
		return Answer
	case icmp.Type() == header.ICMPv6NeighborSolicit && marked:
		return Probe
	case icmp.Type() == header.ICMPv6NeighborSolicit:
		return Question
	}
	return 0
}
