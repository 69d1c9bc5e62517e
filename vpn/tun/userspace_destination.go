package tun

import (
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"

	"gvisor.dev/gvisor/pkg/tcpip/header"
)

// nat64 is the prefix under which translators offer the public addresses of IPv4 (RFC 6052 §2.1).
var nat64 = netip.MustParsePrefix("64:ff9b::/96")

// permits reports whether a packet may leave through the host. The gateway's filter has seen it already. It is asked again
// where a mistake would hand out the host's credentials, and about the address that a translator would make of it.
func (u *Userspace) permits(protocol uint8, src netip.Addr, dst netip.AddrPort) bool {
	if !answerable(src) || !forwardable(dst.Addr(), *u.own.Load()) {
		return false
	}
	if nat64.Contains(dst.Addr()) {
		dst = netip.AddrPortFrom(embedded(dst.Addr()), dst.Port())
	} else if !dst.Addr().IsLinkLocalUnicast() {
		return true
	}
	if u.guards == nil {
		return !dst.Addr().IsLinkLocalUnicast()
	}
	return !u.guards(protocol, src, dst)
}

// forwardable reports whether any rule can let devices reach dst through the host. None opens its loopback, in whatever
// notation, groups of hosts, the gateway's inner addresses, or link-local IPv6, which no router forwards.
func forwardable(dst netip.Addr, own []netip.Addr) bool {
	switch {
	case !dst.IsValid(), !answerable(dst), slices.Contains(own, dst):
		return false
	case dst.Is4():
		return dst.As4()[0] != 0 // RFC 1122 §3.2.1.3
	case nat64.Contains(dst):
		ipv4 := embedded(dst)
		return forwardable(ipv4, own) && !ipv4.IsPrivate() && !ipv4.IsLinkLocalUnicast() // RFC 6052 §3.1
	}
	b := dst.As16()
	return !dst.Is4In6() && !dst.IsLinkLocalUnicast() && [12]byte(b[:12]) != [12]byte{} // ::/96, RFC 4291 §2.5.5.1
}

func embedded(a netip.Addr) netip.Addr { return netip.AddrFrom4([4]byte(a.AsSlice()[12:])) }

// Refuses reports whether a valid IPv6 packet is a SYN or ICMPv6 to an address without a route. UDP is not looked up for
// each datagram: when its socket finds no route, the stack sends the same answer.
func (u *Userspace) Refuses(packet []byte) bool {
	ip, segment := header.IPv6(packet), header.TCP(packet[header.IPv6MinimumSize:])
	syn := ip.TransportProtocol() == header.TCPProtocolNumber && len(segment) >= header.TCPMinimumSize &&
		segment.Flags().Contains(header.TCPFlagSyn)
	if u.routed == nil || !syn && ip.TransportProtocol() != header.ICMPv6ProtocolNumber {
		return false
	}
	dst := fromStack(ip.DestinationAddress())
	return forwardable(dst, *u.own.Load()) && !u.routes.lookup(dst, u.routed)
}

const (
	routeCacheTime = time.Second
	routeCacheSize = 4096 // destinations
)

// routeCache keeps the answers of UserspaceConfig.Routed, each of which may cost a socket.
type routeCache struct {
	mu      sync.Mutex
	expires time.Time // of all answers
	answers map[netip.Addr]bool
}

func (c *routeCache) lookup(dst netip.Addr, routed func(netip.Addr) bool) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if now := time.Now(); !now.Before(c.expires) || len(c.answers) >= routeCacheSize {
		c.expires, c.answers = now.Add(routeCacheTime), map[netip.Addr]bool{}
	}
	answer, ok := c.answers[dst]
	if !ok {
		answer = routed(dst)
		c.answers[dst] = answer
	}
	return answer
}

// HostRoutes reports whether this host has a route and a source address for a destination. It sends nothing.
func HostRoutes(dst netip.Addr) bool {
	c, err := net.DialUDP("udp", nil, net.UDPAddrFromAddrPort(netip.AddrPortFrom(dst, 9)))
	if err == nil {
		c.Close()
	}
	return err == nil
}
