package mesh

import (
	"cmp"
	"context"
	"net"
	"net/netip"
	"regexp"
	"slices"
	"time"
)

// Network opens sockets. [System] uses the operating system; package meshtest has an in-memory implementation. Methods may be
// called concurrently.
type Network interface {
	// ListenPacket opens a UDP socket at addr, [host]:port.
	ListenPacket(addr string) (net.PacketConn, error)
	// Listen opens a TCP listener at addr, [host]:port.
	Listen(addr string) (net.Listener, error)
	// Dial opens a TCP connection, or fails when ctx ends. A link-local address may lack its zone, here and as the destination
	// of a packet.
	Dial(ctx context.Context, addr netip.AddrPort) (net.Conn, error)
	// Source returns the local address that the system uses to reach to; the zero Addr if there is
	// no route.
	Source(to netip.Addr) netip.Addr
	// Addrs returns the addresses at which other hosts may reach this host, with their prefix lengths, the most likely address
	// first. Loopback and container bridge addresses are omitted.
	Addrs() []netip.Prefix
	// Local reports whether a is an address of this host.
	Local(a netip.Addr) bool
}

// System is the network of the operating system.
var System Network = system{}

type system struct{}

// maxPayload is the maximum payload of a TCP segment or a datagram, in bytes. With headers it fits the minimum IPv6 MTU of
// 1,280. Tunnels between gateways often drop larger packets without an ICMP error.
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
	// The keepalive is for joins and logins. On links, heartbeats detect a dead peer much earlier.
	d := net.Dialer{KeepAlive: 15 * time.Second, Control: limitSegments}
	return dialAny(ctx, d, onLinks(addr))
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

// Source implements [Network]. It connects a UDP socket, which sends nothing, to let the routing
// table choose.
func (system) Source(to netip.Addr) netip.Addr {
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

// Addrs implements [Network]. The source address of the default route comes first, regardless of its interface's name.
func (s system) Addrs() []netip.Prefix {
	all := rankedAddrs()
	// Documentation addresses (RFC 5737, RFC 3849) are reached by the default route.
	for _, anywhere := range []string{"192.0.2.1", "2001:db8::1"} {
		a := s.Source(netip.MustParseAddr(anywhere))
		if !a.IsGlobalUnicast() {
			continue
		}
		first := netip.PrefixFrom(a, a.BitLen())
		if i := indexAddr(all, a); i >= 0 {
			first = all[i]
			all = slices.Delete(all, i, i+1)
		}
		return slices.Insert(all, 0, first)
	}
	return all
}

// indexAddr returns the index of a in a result of Addrs, or -1.
func indexAddr(addrs []netip.Prefix, a netip.Addr) int {
	return slices.IndexFunc(addrs, func(p netip.Prefix) bool { return p.Addr() == a })
}

// rankedAddrs returns the usable addresses of the interfaces that are up, by descending addrRank.
func rankedAddrs() (all []netip.Prefix) {
	cards, _ := net.Interfaces() // on error there are no addresses
	rank := map[netip.Prefix]int{}
	for _, c := range cards {
		if c.Flags&net.FlagUp == 0 || innerInterface.MatchString(c.Name) {
			continue
		}
		addrs, _ := c.Addrs()
		for _, a := range addrs {
			p, _ := netip.ParsePrefix(a.String())
			if r := addrRank(c.Name, c.Flags, p.Addr()); r > 0 {
				all, rank[p] = append(all, p), r
			}
		}
	}
	slices.SortStableFunc(all, func(a, b netip.Prefix) int { return cmp.Compare(rank[b], rank[a]) })
	return all
}

var (
	// innerInterface matches the names of interfaces that lead to containers, virtual machines and devices. Their addresses are
	// not unique: other hosts use the same ones.
	innerInterface = regexp.MustCompile(
		`^(docker|br-[0-9a-f]{12}$|veth|virbr|vmnet|vboxnet|cni|podman|lxc|lxd|incus|flannel|cali|cilium|kube-|gatemesh)`)
	tunnelInterface = regexp.MustCompile(`^(tun|tap|wg|utun)`)
)

// addrRank ranks an address by how likely it is reachable from the LAN: IPv4 before IPv6, physical interfaces before tunnels. 0
// means unusable.
func addrRank(name string, flags net.Flags, ip netip.Addr) int {
	within := flags&(net.FlagPointToPoint|net.FlagLoopback) != 0 || tunnelInterface.MatchString(name)
	r := 0
	switch {
	case within && !ip.IsGlobalUnicast():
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
