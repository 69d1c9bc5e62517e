package tun

import (
	"errors"
	"net/netip"
	"slices"

	"gvisor.dev/gvisor/pkg/buffer"
	"gvisor.dev/gvisor/pkg/tcpip"
	"gvisor.dev/gvisor/pkg/tcpip/header"
	"gvisor.dev/gvisor/pkg/tcpip/header/parse"
	"gvisor.dev/gvisor/pkg/tcpip/stack"
	"gvisor.dev/gvisor/pkg/tcpip/transport/icmp"
)

// EchoHint says what to do about an error of [CheckEcho].
const EchoHint = "on Linux run `sysctl -w net.ipv4.ping_group_range='0 2147483647'`; for a container use " +
	"`--sysctl net.ipv4.ping_group_range='0 65535'`; elsewhere run the gateway as root"

var errNoEcho = errors.New("this user may not send echo requests")

// CheckEcho returns why this process cannot send echo requests, or nil.
func CheckEcho() error {
	s, err := openEcho(netip.AddrPortFrom(netip.IPv4Unspecified(), 0))
	if err == nil {
		s.close()
	}
	return err
}

// handleUDP handles a reassembled UDP datagram from a device. If it returns false, the stack replies "port unreachable".
func (u *Userspace) handleUDP(id stack.TransportEndpointID, p *stack.PacketBuffer) bool {
	device := netip.AddrPortFrom(fromStack(id.RemoteAddress), id.RemotePort)
	peer := netip.AddrPortFrom(fromStack(id.LocalAddress), id.LocalPort)
	if peer.Port() == 0 || !u.permits(protocolUDP, device.Addr(), peer) {
		u.refused.Add(1)
		return false
	}
	view := stack.PayloadSince(p.TransportHeader())
	defer view.Release()
	message := view.AsSlice()
	length := int(header.UDP(message).Length())
	if length < udpHeader || length > len(message) {
		return true
	}
	unchecked := device.Addr().Is4() && header.UDP(message).Checksum() == 0
	if unchecked || messageSum(device.Addr(), peer.Addr(), protocolUDP, message[:length]) == 0xffff {
		u.forward(u.udp, device, peer, message[udpHeader:length], p)
	}
	return true
}

// handleEcho handles a reassembled ICMP message from a device. The stack itself answers echo requests to the gateway's
// addresses.
func (u *Userspace) handleEcho(id stack.TransportEndpointID, p *stack.PacketBuffer) bool {
	src, peer := fromStack(id.RemoteAddress), netip.AddrPortFrom(fromStack(id.LocalAddress), 0)
	view := stack.PayloadSince(p.TransportHeader())
	defer view.Release()
	message := view.AsSlice()
	if len(message) >= icmpHeader && message[0] == echoRequestOf(src) && message[1] == 0 &&
		messageSum(src, peer.Addr(), icmpOf(src), message) == 0xffff && u.permits(protocolICMP, src, peer) {
		u.forward(u.echo, netip.AddrPortFrom(src, be.Uint16(message[echoID:])), peer, message, p)
	}
	return true
}

// forward sends data to peer and decrements the TTL, like a router.
func (u *Userspace) forward(n *translator, device, peer netip.AddrPort, data []byte, p *stack.PacketBuffer) {
	ttl := p.NetworkHeader().Slice()[byFamily(device.Addr(), 8, 7)]
	if ttl <= 1 {
		own := *u.own.Load()
		if i := slices.IndexFunc(own, func(a netip.Addr) bool { return a.Is4() == device.Addr().Is4() }); i >= 0 {
			n.report(device, peer, data, timeExceeded(own[i]))
		}
		return
	}
	switch err := n.forward(device, peer, data, ttl-1); {
	case err == nil:
	case err == errQuota:
		u.refused.Add(1)
	case errors.Is(err, errNoEcho):
		u.warnOfEcho.Do(func() { u.log.Warn("cannot forward pings from devices", "err", err, "hint", EchoHint) })
	default:
		u.failed.Add(1)
		u.log.Debug("datagram not sent", "device", device, "destination", peer, "error", err)
	}
}

// toDevice sends a copy of message to a device in an IP packet, fragmenting it if necessary.
func (u *Userspace) toDevice(src, dst netip.Addr, protocol uint8, message []byte) {
	network := byFamily(dst, header.IPv4ProtocolNumber, header.IPv6ProtocolNumber)
	r, err := u.stack.FindRoute(userspaceNIC, toStack(src), toStack(dst), network, false)
	if err != nil {
		return
	}
	defer r.Release()
	p := stack.NewPacketBuffer(stack.PacketBufferOptions{
		ReserveHeaderBytes: int(r.MaxHeaderLength()), Payload: buffer.MakeWithData(message),
	})
	defer p.DecRef()
	// The packet is dropped if the queue is full.
	_ = r.WritePacket(stack.NetworkHeaderParams{Protocol: tcpip.TransportProtocolNumber(protocol), TTL: r.DefaultTTL()}, p)
}

// The stack answers IPv6 echo requests to every address itself, and has no hook after reassembly. So echo requests to other
// hosts are relabelled with an unassigned protocol number, which handleEcho handles.
const (
	protocolEcho6      = 252
	protocolExperiment = 253 // the stack treats it as an extension header
)

type echo6Protocol struct{ stack.TransportProtocol }

func newEcho6Protocol(s *stack.Stack) stack.TransportProtocol {
	return echo6Protocol{icmp.NewProtocol6(s)}
}

func (echo6Protocol) Number() tcpip.TransportProtocolNumber { return protocolEcho6 }
func (echo6Protocol) Parse(p *stack.PacketBuffer) bool      { return parse.ICMPv6(p) }

// relabelEcho6 sets the protocol of an IPv6 echo request, or of its first fragment, to protocolEcho6. It returns false if the
// packet could hide an echo request: if its headers are truncated (RFC 7112), or it uses protocolEcho6 or protocolExperiment.
func relabelEcho6(packet []byte) bool {
	for next, at := 6, ipv6Header; ; {
		switch protocol := packet[next]; {
		case protocol == protocolExperiment || protocol == protocolEcho6:
			return false
		case protocol != protocolICMPv6 && !isExtension(protocol) || protocol == 51: // the stack stops parsing at an authentication header
			return true
		case at+8 > len(packet):
			return false
		case protocol == protocolICMPv6:
			if header.ICMPv6Type(packet[at]) == header.ICMPv6EchoRequest {
				packet[next] = protocolEcho6
			}
			return true
		case protocol != 44:
			next, at = at, at+(int(packet[at+1])+1)*8
		case be.Uint16(packet[at+2:])&^7 != 0: // a later fragment; the first names the protocol (RFC 8200 §4.5)
			return true
		default:
			next, at = at, at+8
		}
	}
}
