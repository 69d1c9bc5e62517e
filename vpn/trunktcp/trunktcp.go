// Package trunktcp runs TCP connections between gateways inside their trunks.
//
// The connections end in a gVisor stack of their own, which has no interface to the host or to devices. Only TCP
// segments cross a trunk. The receiver adds the IP header, and derives the source address from the trunk on which the
// segment came. So a gateway cannot pose as another gateway, and the stack sees no other protocol.
package trunktcp

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"sync"
	"time"

	"gvisor.dev/gvisor/pkg/buffer"
	"gvisor.dev/gvisor/pkg/tcpip"
	"gvisor.dev/gvisor/pkg/tcpip/adapters/gonet"
	"gvisor.dev/gvisor/pkg/tcpip/header"
	"gvisor.dev/gvisor/pkg/tcpip/link/channel"
	"gvisor.dev/gvisor/pkg/tcpip/network/ipv4"
	"gvisor.dev/gvisor/pkg/tcpip/stack"
	"gvisor.dev/gvisor/pkg/tcpip/transport/tcp"

	"gatemesh/internal/gateway"
)

const (
	nic  = 1
	port = 1

	// The addresses never leave the stack, so each stack numbers the gateways in its own way.
	ownAddr       = 10<<24 | 1
	firstPeerAddr = ownAddr + 1

	// maxRTO makes a connection resume soon after a gap. A closed connection to a dead gateway ends after half a minute.
	maxRTO = 2 * time.Second
)

// Config configures a Stack. All fields are required.
type Config struct {
	MaxSegment int // in bytes, with the TCP header

	// Send passes a segment to [Stack.Receive] at another gateway, or loses the segment. The segment has no checksum, so
	// the path must protect it. Send must neither block nor retain the segment. Several goroutines call it.
	Send func(to gateway.ID, segment []byte)
}

// Stack is one gateway's end of all connections. It has no goroutines and no buffers until the first segment is sent
// or received, which in most clusters never happens. Its methods may be called concurrently.
type Stack struct {
	cfg     Config
	started chan struct{} // closed when tcp is set

	mu     sync.Mutex // guards the fields below
	tcp    *tcpStack  // nil before the first use
	closed bool
	addrs  map[gateway.ID]tcpip.Address
	ids    map[tcpip.Address]gateway.ID
}

// tcpStack is the part of a Stack that is created at the first use.
type tcpStack struct {
	*stack.Stack
	link     *link
	listener *gonet.TCPListener
}

// New returns a Stack, which the caller must close.
func New(cfg Config) *Stack {
	return &Stack{
		cfg:     cfg,
		started: make(chan struct{}),
		addrs:   map[gateway.ID]tcpip.Address{},
		ids:     map[tcpip.Address]gateway.ID{},
	}
}

// Close ends all connections and frees the stack.
func (s *Stack) Close() error {
	s.mu.Lock()
	t := s.tcp
	wasClosed := s.closed
	s.closed = true
	s.mu.Unlock()
	if t != nil && !wasClosed {
		t.Destroy()
	}
	return nil
}

// Dial opens a connection to another gateway, or fails when ctx ends. A lost SYN is repeated only after a second.
func (s *Stack) Dial(ctx context.Context, to gateway.ID) (net.Conn, error) {
	t, addr, err := s.open(to)
	if err != nil {
		return nil, err
	}
	conn, err := gonet.DialContextTCP(ctx, t.Stack, tcpip.FullAddress{Addr: addr, Port: port}, ipv4.ProtocolNumber)
	if err != nil {
		return nil, fmt.Errorf("connect through the trunk: %w", err)
	}
	return conn, nil
}

// Accept returns the next connection, and the gateway that has opened it. If ctx ends during a call, Accept returns
// an error, and the stack accepts no further connections.
func (s *Stack) Accept(ctx context.Context) (net.Conn, gateway.ID, error) {
	select {
	case <-s.started:
	case <-ctx.Done():
		return nil, gateway.ID{}, ctx.Err()
	}
	defer context.AfterFunc(ctx, s.tcp.listener.Shutdown)()
	conn, err := s.tcp.listener.Accept()
	if err != nil {
		return nil, gateway.ID{}, fmt.Errorf("accept from a trunk: %w", err)
	}
	remote, ok := conn.RemoteAddr().(*net.TCPAddr)
	if !ok {
		conn.Close()
		return nil, gateway.ID{}, errors.New("accept from a trunk: the connection was reset")
	}
	return conn, s.gatewayAt(tcpip.AddrFromSlice(remote.IP)), nil
}

// Receive takes a segment from another gateway, which the caller must have authenticated. It copies the segment, and
// does not block.
func (s *Stack) Receive(from gateway.ID, segment []byte) {
	if len(segment) < header.TCPMinimumSize || len(segment) > s.cfg.MaxSegment {
		return
	}
	t, addr, err := s.open(from)
	if err != nil {
		return // the sender's connection times out
	}
	ip := header.IPv4(make([]byte, header.IPv4MinimumSize+len(segment)))
	ip.Encode(&header.IPv4Fields{
		TotalLength: uint16(len(ip)),
		TTL:         ipv4.DefaultTTL,
		Protocol:    uint8(tcp.ProtocolNumber),
		SrcAddr:     addr,
		DstAddr:     address(ownAddr),
	})
	copy(ip[header.IPv4MinimumSize:], segment)
	p := stack.NewPacketBuffer(stack.PacketBufferOptions{Payload: buffer.MakeWithData(ip)})
	defer p.DecRef()
	t.link.InjectInbound(ipv4.ProtocolNumber, p)
}

// open starts the stack if necessary, and returns it with the address of another gateway.
func (s *Stack) open(id gateway.ID) (*tcpStack, tcpip.Address, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed {
		return nil, tcpip.Address{}, net.ErrClosed
	}
	if s.tcp == nil {
		t, err := newTCPStack(s)
		if err != nil {
			return nil, tcpip.Address{}, err
		}
		s.tcp = t
		close(s.started)
	}
	addr, known := s.addrs[id]
	if !known {
		addr = address(firstPeerAddr + uint32(len(s.addrs)))
		s.addrs[id] = addr
		s.ids[addr] = id
	}
	return s.tcp, addr, nil
}

func (s *Stack) gatewayAt(addr tcpip.Address) gateway.ID {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.ids[addr]
}

func address(n uint32) tcpip.Address {
	return tcpip.AddrFrom4Slice(binary.BigEndian.AppendUint32(nil, n))
}

func newTCPStack(parent *Stack) (*tcpStack, error) {
	t := &tcpStack{
		Stack: stack.New(stack.Options{
			NetworkProtocols:   []stack.NetworkProtocolFactory{ipv4.NewProtocol},
			TransportProtocols: []stack.TransportProtocolFactory{tcp.NewProtocolCUBIC},
		}),
		link: &link{
			Endpoint: channel.New(0, uint32(header.IPv4MinimumSize+parent.cfg.MaxSegment), ""),
			parent:   parent,
		},
	}
	t.link.LinkEPCapabilities = stack.CapabilityRXChecksumOffload | stack.CapabilityTXChecksumOffload
	if err := t.listen(); err != nil {
		t.Destroy()
		return nil, fmt.Errorf("start TCP for trunks: %w", err)
	}
	return t, nil
}

// listen gives the stack its interface and opens its port.
func (t *tcpStack) listen() (err error) {
	if err := t.SetTransportProtocolOption(tcp.ProtocolNumber, new(tcpip.TCPMaxRTOOption(maxRTO))); err != nil {
		return fmt.Errorf("limit the retransmission timeout: %s", err)
	}
	// RACK is off. After a loss, its tail loss probe can leave a FIN without a timer, and the reader waits forever.
	if err := t.SetTransportProtocolOption(tcp.ProtocolNumber, new(tcpip.TCPRecovery(0))); err != nil {
		return fmt.Errorf("choose the loss detection: %s", err)
	}
	if err := t.CreateNIC(nic, t.link); err != nil {
		return fmt.Errorf("create interface: %s", err)
	}
	own := tcpip.ProtocolAddress{Protocol: ipv4.ProtocolNumber, AddressWithPrefix: address(ownAddr).WithPrefix()}
	if err := t.AddProtocolAddress(nic, own, stack.AddressProperties{}); err != nil {
		return fmt.Errorf("add address: %s", err)
	}
	t.SetRouteTable([]tcpip.Route{{Destination: header.IPv4EmptySubnet, NIC: nic}})
	t.listener, err = gonet.ListenTCP(t.Stack, tcpip.FullAddress{Port: port}, ipv4.ProtocolNumber)
	return err
}

// link is the stack's only interface.
type link struct {
	*channel.Endpoint // its queue is not used
	parent            *Stack
}

// WritePackets implements [stack.LinkWriter].
func (l *link) WritePackets(packets stack.PacketBufferList) (int, tcpip.Error) {
	for _, p := range packets.AsSlice() {
		view := p.ToView()
		if ip := header.IPv4(view.AsSlice()); ip.TransportProtocol() == tcp.ProtocolNumber {
			l.parent.cfg.Send(l.parent.gatewayAt(ip.DestinationAddress()), ip.Payload())
		}
		view.Release()
	}
	return packets.Len(), nil
}
