package mesh

import (
	"context"
	"net"
	"net/netip"
	"slices"
	"strings"
	"time"
)

// Network opens sockets. [System] is the operating system's; package meshtest has one in memory.
// Methods may be called from several goroutines.
type Network interface {
	// ListenPacket opens a UDP socket at addr, [host]:port.
	ListenPacket(addr string) (net.PacketConn, error)
	// Listen opens a TCP listener at addr, [host]:port.
	Listen(addr string) (net.Listener, error)
	// Dial opens a TCP connection, or fails when ctx ends. Here and for sent packets, a link-local
	// address may lack its zone.
	Dial(ctx context.Context, addr netip.AddrPort) (net.Conn, error)
	// Source returns the local address that the system uses to reach to. For the zero Addr it
	// returns the address at which other hosts most likely reach this one. It returns the zero Addr
	// if there is none.
	Source(to netip.Addr) netip.Addr
	// Local reports whether a is an address of this host.
	Local(a netip.Addr) bool
}

// System is the network of the operating system.
var System Network = system{}

type system struct{}

// maxPayload is the most bytes in a TCP segment or a datagram. With headers they fit the 1,280 that
// every IPv6 path carries: tunnels between gateways often drop larger packets without an ICMP error.
const maxPayload = 1200

func (system) ListenPacket(addr string) (net.PacketConn, error) {
	conn, err := net.ListenPacket("udp", addr)
	if u, ok := conn.(*net.UDPConn); ok {
		return linkConn{u}, nil
	}
	return conn, err
}

func (system) Listen(addr string) (net.Listener, error) {
	c := net.ListenConfig{Control: limitSegments}
	c.SetMultipathTCP(false) // Go's default for listeners, on which most kernels refuse TCP_MAXSEG
	return c.Listen(context.Background(), "tcp", addr)
}

func (system) Dial(ctx context.Context, addr netip.AddrPort) (net.Conn, error) {
	// For joins and logins. On links, heartbeats detect a dead peer much earlier.
	d := net.Dialer{KeepAlive: 15 * time.Second, Control: limitSegments}
	return dialAny(ctx, d, onLinks(addr))
}

// Source implements [Network]. It connects a UDP socket, which sends nothing, to let the routing
// table choose.
func (s system) Source(to netip.Addr) netip.Addr {
	if to.IsValid() {
		return routeTo(to)
	}
	// Documentation addresses (RFC 5737, RFC 3849) are reached by the default route.
	for _, anywhere := range []string{"192.0.2.1", "2001:db8::1"} {
		if a := routeTo(netip.MustParseAddr(anywhere)); a.IsValid() && !a.IsLoopback() {
			return a
		}
	}
	return firstPrivate()
}

// Local implements [Network].
func (system) Local(a netip.Addr) bool {
	addrs, err := net.InterfaceAddrs()
	if err != nil {
		return true // unknown: assume no change
	}
	for _, n := range addrs {
		if n, ok := n.(*net.IPNet); ok {
			if ip, _ := netip.AddrFromSlice(n.IP); ip.Unmap() == a {
				return true
			}
		}
	}
	return false
}

func routeTo(to netip.Addr) netip.Addr {
	conn, err := net.DialUDP("udp", nil, net.UDPAddrFromAddrPort(netip.AddrPortFrom(to, 9)))
	if err != nil {
		return netip.Addr{}
	}
	defer conn.Close()
	local, ok := conn.LocalAddr().(*net.UDPAddr)
	if !ok {
		return netip.Addr{}
	}
	return local.AddrPort().Addr().Unmap().WithZone("")
}

// firstPrivate returns the address of an interface with the highest addrRank.
func firstPrivate() netip.Addr {
	cards, err := net.Interfaces()
	if err != nil {
		return netip.Addr{}
	}
	var best netip.Addr
	rank := 0
	for _, c := range cards {
		addrs, err := c.Addrs()
		if err != nil || c.Flags&net.FlagUp == 0 {
			continue
		}
		for _, a := range addrs {
			n, ok := a.(*net.IPNet)
			if !ok {
				continue
			}
			if ip, ok := netip.AddrFromSlice(n.IP); ok {
				if r := addrRank(c.Name, c.Flags, ip.Unmap()); r > rank {
					best, rank = ip.Unmap(), r
				}
			}
		}
	}
	return best
}

// virtualInterfaces are prefixes of interface names that lead to containers, virtual machines and
// tunnels, not to other hosts.
var virtualInterfaces = []string{
	"docker", "br-", "veth", "virbr", "vmnet", "vboxnet", "cni", "podman", "lxc", "lxd", "flannel", "cali", "tun", "tap",
	"wg", "utun", "gatemesh",
}

// addrRank ranks an address for being reached from the LAN: IPv4 before IPv6, real interfaces
// before virtual ones and loopback. 0 means useless.
func addrRank(name string, flags net.Flags, ip netip.Addr) int {
	within := flags&net.FlagPointToPoint != 0 ||
		slices.ContainsFunc(virtualInterfaces, func(s string) bool { return strings.HasPrefix(name, s) })
	r := 0
	switch {
	case ip.IsLoopback():
		within = true
		if r = 1; ip.Is4() {
			r = 2
		}
	case ip.IsLinkLocalUnicast() && ip.Is6():
		r = 3
	case ip.IsLinkLocalUnicast():
		r = 4
	case ip.IsGlobalUnicast() && ip.Is6():
		r = 5
	case ip.IsGlobalUnicast():
		r = 6
	}
	if r > 0 && !within {
		r += 6
	}
	return r
}
