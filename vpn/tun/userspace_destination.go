package tun

import (
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"

	"gvisor.dev/gvisor/pkg/tcpip/header"
)

// nat64 is the well-known NAT64 prefix (RFC 6052 §2.1).
var nat64 = netip.MustParsePrefix("64:ff9b::/96")

// permits reports whether a packet may leave through the host. The gateway's filter has already accepted it. permits checks
// again for link-local destinations, where a mistake would expose the host's credentials, and for the IPv4 address inside a
// NAT64 destination.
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

// forwardable reports whether any access rule could let devices reach dst through the host. It is false for loopback in any
// notation, multicast and broadcast, the gateway's tunnel addresses, and link-local IPv6.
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

// Refuses reports whether a valid IPv6 packet is a TCP SYN or ICMPv6 message to an address without a route. UDP skips this
// lookup: the stack sends the same ICMP error when the socket finds no route.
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

// routeCache caches the results of UserspaceConfig.Routed, because each call may open a socket.
type routeCache struct {
	mu      sync.Mutex
	expires time.Time // for all entries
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
