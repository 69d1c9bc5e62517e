package discovery

import (
	"errors"
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"

	"golang.org/x/net/bpf"
	"golang.org/x/net/ipv4"
	"golang.org/x/net/ipv6"
)

const (
	mdnsPort    = 5353
	sendTimeout = 100 * time.Millisecond // how long to wait while the send buffer is full
)

var mdnsGroups = [2]netip.Addr{netip.MustParseAddr("224.0.0.251"), netip.MustParseAddr("ff02::fb")}

var errNoInterface = errors.New("no interface for multicast DNS")

// socket is a UDP socket of one IP family. Its hop limit is 1, so a query from beyond a router gets no answer (RFC
// 6762, section 5.5).
type socket struct {
	*net.UDPConn
	group   netip.Addr
	links   []link
	options socketOptions
	mu      sync.Mutex // held from choosing the multicast interface until the datagram is sent
}

// socketOptions is an [ipv4.PacketConn] or an [ipv6.PacketConn].
type socketOptions interface {
	bpf.Setter
	JoinGroup(*net.Interface, net.Addr) error
	SetMulticastInterface(*net.Interface) error
}

// openSocket opens a socket for the family of a multicast group. Unless the port is 0, the socket shares the port with
// other programs and joins the group on the links.
func openSocket(group netip.Addr, port uint16, links []link) (*socket, error) {
	var conn net.PacketConn
	var err error
	if port == 0 {
		conn, err = net.ListenPacket(networkOf(group), "")
	} else {
		conn, err = listenGroup(group, port, links)
	}
	if err != nil {
		return nil, err
	}
	s := &socket{UDPConn: conn.(*net.UDPConn), group: group, links: links}
	if group.Is4() {
		p := ipv4.NewPacketConn(conn)
		_ = p.SetControlMessage(ipv4.FlagInterface|ipv4.FlagDst, true) // not on all systems, see datagram
		s.options = p
		err = p.SetTTL(1)
	} else {
		p := ipv6.NewPacketConn(conn)
		_ = p.SetControlMessage(ipv6.FlagInterface|ipv6.FlagDst, true)
		s.options = p
		err = p.SetHopLimit(1)
	}
	if err == nil {
		err = restrictTo(s.options, links)
	}
	if err == nil && port != 0 {
		err = s.join()
	}
	if err != nil {
		conn.Close()
		return nil, err
	}
	return s, nil
}

func networkOf(group netip.Addr) string {
	if group.Is4() {
		return "udp4"
	}
	return "udp6"
}

// join joins the multicast group. It fails only if that works on none of the links.
func (s *socket) join() error {
	joined := false
	last := errNoInterface
	for _, l := range s.links {
		if s.worksOn(l) {
			last = s.options.JoinGroup(&l.Interface, &net.UDPAddr{IP: s.group.AsSlice()})
			joined = joined || last == nil
		}
	}
	if joined {
		return nil
	}
	return last
}

// worksOn reports whether the link is one of the socket's, and has an address of the socket's family.
func (s *socket) worksOn(l link) bool {
	isOwn := slices.ContainsFunc(s.links, func(own link) bool { return own.Index == l.Index })
	return isOwn && slices.ContainsFunc(l.addrs, func(a netip.Addr) bool { return a.Is4() == s.group.Is4() })
}

// datagram is a received message. Some systems, such as Windows, report neither index nor direct.
type datagram struct {
	message []byte
	from    netip.AddrPort
	index   int  // of the interface; 0 if unknown
	direct  bool // sent to an address of this host, and not to the group
}

// read reads a datagram into buf.
func (s *socket) read(buf []byte) (d datagram, err error) {
	var n int
	var source net.Addr
	switch p := s.options.(type) {
	case *ipv4.PacketConn:
		var m *ipv4.ControlMessage
		if n, m, source, err = p.ReadFrom(buf); m != nil {
			d.index = m.IfIndex
			d.direct = !m.Dst.IsMulticast()
		}
	case *ipv6.PacketConn:
		var m *ipv6.ControlMessage
		if n, m, source, err = p.ReadFrom(buf); m != nil {
			d.index = m.IfIndex
			d.direct = !m.Dst.IsMulticast()
		}
	}
	if a, ok := source.(*net.UDPAddr); ok && err == nil {
		d.message = buf[:n]
		d.from = netip.AddrPortFrom(a.AddrPort().Addr().Unmap(), uint16(a.Port))
	}
	return d, err
}

// multicast sends a message to the group on one link.
func (s *socket) multicast(message []byte, l link) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.worksOn(l) && s.options.SetMulticastInterface(&l.Interface) == nil {
		s.send(message, netip.AddrPortFrom(s.group, mdnsPort))
	}
}

// send sends a message. An error counts as a lost datagram: the link may just have gone down, and queries and beacons
// are repeated.
func (s *socket) send(message []byte, to netip.AddrPort) {
	_ = s.SetWriteDeadline(time.Now().Add(sendTimeout))
	_, _ = s.WriteToUDPAddrPort(message, to)
}
