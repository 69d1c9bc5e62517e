package proxy

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"sync"

	"golang.zx2c4.com/wireguard/tun"
	"gvisor.dev/gvisor/pkg/buffer"
	"gvisor.dev/gvisor/pkg/tcpip"
	"gvisor.dev/gvisor/pkg/tcpip/adapters/gonet"
	"gvisor.dev/gvisor/pkg/tcpip/header"
	"gvisor.dev/gvisor/pkg/tcpip/link/channel"
	"gvisor.dev/gvisor/pkg/tcpip/network/ipv4"
	"gvisor.dev/gvisor/pkg/tcpip/network/ipv6"
	"gvisor.dev/gvisor/pkg/tcpip/stack"
	"gvisor.dev/gvisor/pkg/tcpip/transport/tcp"
	"gvisor.dev/gvisor/pkg/tcpip/transport/udp"

	"gatemesh/vpn/agent/host"
)

const (
	nicID       = 1
	queueLength = 2048 // packets on their way to the tunnel
)

// netStack is gVisor's TCP/IP stack as a tun.Device. Unlike wireguard-go's netstack, it can change its addresses and MTU.
type netStack struct {
	stack  *stack.Stack
	link   *channel.Endpoint
	events chan tun.Event

	mu        sync.Mutex // guards the rest, and sending on events
	closed    bool
	addresses []netip.Prefix
}

var _ tun.Device = (*netStack)(nil)

func newNetStack() (*netStack, error) {
	s := &netStack{
		stack: stack.New(stack.Options{
			NetworkProtocols:   []stack.NetworkProtocolFactory{ipv4.NewProtocol, ipv6.NewProtocol},
			TransportProtocols: []stack.TransportProtocolFactory{tcp.NewProtocolCUBIC, udp.NewProtocol},
		}),
		link:   channel.New(queueLength, host.DefaultMTU, ""),
		events: make(chan tun.Event, 2),
	}
	sack := tcpip.TCPSACKEnabled(true)
	err := s.stack.SetTransportProtocolOption(tcp.ProtocolNumber, &sack)
	if err == nil {
		err = s.stack.CreateNIC(nicID, s.link)
	}
	if err != nil {
		s.stack.Destroy()
		return nil, fmt.Errorf("create the network stack: %s", err)
	}
	s.stack.SetRouteTable([]tcpip.Route{{Destination: header.IPv4EmptySubnet, NIC: nicID}, {Destination: header.IPv6EmptySubnet, NIC: nicID}})
	s.events <- tun.EventUp
	return s, nil
}

// configure sets the addresses and the MTU. Connections from unchanged addresses survive.
func (s *netStack) configure(addresses []netip.Prefix, mtu int) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed {
		return os.ErrClosed
	}
	for _, p := range addresses {
		if slices.Contains(s.addresses, p) {
			continue
		}
		full, protocol := fullAddress(netip.AddrPortFrom(p.Addr(), 0))
		address := tcpip.ProtocolAddress{Protocol: protocol, AddressWithPrefix: full.Addr.WithPrefix()}
		if err := s.stack.AddProtocolAddress(nicID, address, stack.AddressProperties{}); err != nil {
			return fmt.Errorf("add address %s: %s", p.Addr(), err)
		}
		s.addresses = append(s.addresses, p)
	}
	for _, p := range s.addresses {
		if !slices.Contains(addresses, p) {
			_ = s.stack.RemoveAddress(nicID, tcpip.AddrFromSlice(p.Addr().AsSlice())) // fails only if it is gone
		}
	}
	s.addresses = slices.Clone(addresses)
	if s.link.MTU() != uint32(mtu) {
		s.link.SetMTU(uint32(mtu))
		select {
		case s.events <- tun.EventMTUUpdate:
		default: // an update is waiting already
		}
	}
	return nil
}

func fullAddress(a netip.AddrPort) (tcpip.FullAddress, tcpip.NetworkProtocolNumber) {
	full := tcpip.FullAddress{NIC: nicID, Addr: tcpip.AddrFromSlice(a.Addr().AsSlice()), Port: a.Port()}
	if a.Addr().Is4() {
		return full, ipv4.ProtocolNumber
	}
	return full, ipv6.ProtocolNumber
}

// dial connects through the tunnel. The network is "tcp" or "udp".
func (s *netStack) dial(ctx context.Context, network string, to netip.AddrPort) (net.Conn, error) {
	full, protocol := fullAddress(to)
	if network == "udp" {
		conn, err := gonet.DialUDP(s.stack, nil, &full, protocol)
		if err != nil {
			return nil, err
		}
		return conn, nil
	}
	conn, err := gonet.DialContextTCP(ctx, s.stack, full, protocol)
	if err != nil {
		return nil, err
	}
	server := serverConn{TCPConn: conn}
	if local, ok := conn.LocalAddr().(*net.TCPAddr); ok { // gonet does not reveal its endpoint
		server.endpoint = s.stack.FindTransportEndpoint(protocol, tcp.ProtocolNumber, stack.TransportEndpointID{
			LocalAddress: tcpip.AddrFromSlice(local.IP), LocalPort: uint16(local.Port), RemoteAddress: full.Addr, RemotePort: full.Port,
		}, nicID)
	}
	return server, nil
}

// serverConn is a TCP connection through the tunnel.
type serverConn struct {
	*gonet.TCPConn
	endpoint stack.TransportEndpoint // nil if the connection closed immediately
}

// reset sends a TCP reset, so that the server does not mistake a failure for EOF.
func (c serverConn) reset() {
	if c.endpoint != nil {
		c.endpoint.Abort()
	}
}

// Read waits for packets to the tunnel. It returns os.ErrClosed after Close.
func (s *netStack) Read(bufs [][]byte, sizes []int, offset int) (int, error) {
	packet := s.link.ReadContext(context.Background()) // ends when the link is closed
	if packet == nil {
		return 0, os.ErrClosed
	}
	n := 0
	for ; packet != nil; packet = s.link.Read() {
		sizes[n] = 0
		for _, part := range packet.AsSlices() {
			sizes[n] += copy(bufs[n][offset+sizes[n]:], part)
		}
		packet.DecRef()
		if n++; n == len(bufs) {
			break
		}
	}
	return n, nil
}

// Write hands packets from the tunnel to the stack. It drops what is not IP.
func (s *netStack) Write(bufs [][]byte, offset int) (int, error) {
	for _, buf := range bufs {
		protocol := ipv4.ProtocolNumber
		if header.IPVersion(buf[offset:]) == header.IPv6Version {
			protocol = ipv6.ProtocolNumber
		}
		packet := stack.NewPacketBuffer(stack.PacketBufferOptions{Payload: buffer.MakeWithData(buf[offset:])})
		s.link.InjectInbound(protocol, packet)
		packet.DecRef()
	}
	return len(bufs), nil
}

// Close ends all connections. Further calls do nothing.
func (s *netStack) Close() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.closed {
		s.closed = true
		s.stack.Destroy()
		s.link.Close()
		close(s.events)
	}
	return nil
}

func (s *netStack) MTU() (int, error)        { return int(s.link.MTU()), nil }
func (s *netStack) Events() <-chan tun.Event { return s.events }
func (*netStack) Name() (string, error)      { return "proxy", nil }
func (*netStack) File() *os.File             { return nil }
func (*netStack) BatchSize() int             { return 1 }
