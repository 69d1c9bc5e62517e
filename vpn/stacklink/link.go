// Package stacklink connects gVisor's TCP/IP stack to a tunnel, for the gateway's userspace data plane and for the
// client's proxy. It also makes up for the ways in which the stack's TCP differs from Linux's, and relays the stack's
// connections to sockets of the host ([Conn.Relay]).
//
// The stack's cost is per packet, so TCP passes it as super-packets of up to 64 KB. Data is copied once in each
// direction.
//
//	Link.Write ─► Coalescer ─ headers, payload ─► stack
//	Queue.Read ◄─ Splitter  ◄─ Config.Send ◄───── stack
package stacklink

import (
	"fmt"
	"sync"
	"time"

	"gvisor.dev/gvisor/pkg/buffer"
	"gvisor.dev/gvisor/pkg/tcpip"
	"gvisor.dev/gvisor/pkg/tcpip/header"
	"gvisor.dev/gvisor/pkg/tcpip/link/channel"
	"gvisor.dev/gvisor/pkg/tcpip/network/ipv4"
	"gvisor.dev/gvisor/pkg/tcpip/network/ipv6"
	"gvisor.dev/gvisor/pkg/tcpip/stack"
	"gvisor.dev/gvisor/pkg/tcpip/transport/tcp"

	"gatemesh/vpn/packet"
)

// NIC is the ID of the interface that [Attach] creates.
const NIC = tcpip.NICID(1)

// Config configures [Attach].
type Config struct {
	MTU int // in bytes

	// Send gets the stack's packets for the tunnel, usually to put them into a [Queue], and reports whether there was
	// room. It must not block. Several goroutines call it.
	Send func(*stack.PacketBuffer) bool

	// Intercept is offered the valid IP packets from the tunnel, in order, except the TCP segments that could be
	// merged. The stack does not get a packet for which it returns true. It must neither block nor retain the packet;
	// nil: none.
	Intercept func(ip []byte) bool
}

// Link is the tunnel's end of a stack's only interface. Its methods may be called concurrently.
type Link struct {
	stack     *stack.Stack
	endpoint  *endpoint
	ip4, ip6  stack.NetworkEndpoint // receive the packets from the tunnel
	reorder   reorderFilter
	timeouts  timeoutFloor
	intercept func(ip []byte) bool
}

// Attach gives s an interface with default routes, and chooses how TCP reacts to loss. s must have IPv4, IPv6 and TCP.
func Attach(s *stack.Stack, c Config) (*Link, error) {
	sack := tcpip.TCPSACKEnabled(true)
	cubic := tcpip.CongestionControlOption(congestionControl)
	// RACK is off. After reordering, it overlooks a loss inside the last super-packet in flight.
	// reorderFilter does its work for late packets.
	recovery := tcpip.TCPRecovery(0)
	// The stack only relays data, so it cannot know whether a response will follow. A sender that uses Nagle's
	// algorithm would wait 40 ms for a delayed ACK.
	delayedACK := tcpip.TCPDelayedACKEnabled(false)
	for _, option := range []tcpip.SettableTransportProtocolOption{&sack, &cubic, &recovery, &delayedACK} {
		if err := s.SetTransportProtocolOption(tcp.ProtocolNumber, option); err != nil {
			return nil, fmt.Errorf("set TCP option %T: %s", option, err)
		}
	}
	l := &Link{stack: s, intercept: c.Intercept}
	l.timeouts.stack = s
	l.endpoint = &endpoint{Endpoint: channel.New(0, uint32(c.MTU), ""), send: c.Send, timeouts: &l.timeouts}
	l.reorder.clock = s.Clock()
	l.reorder.deliver = l.inject
	l.reorder.window = func(id stack.TransportEndpointID) time.Duration { return reorderWindow(s, id) }
	l.endpoint.SupportedGSOKind = stack.HostGSOSupported
	if err := s.CreateNIC(NIC, l.endpoint); err != nil {
		return nil, fmt.Errorf("create interface: %s", err)
	}
	l.ip4, _ = s.GetNetworkEndpoint(NIC, ipv4.ProtocolNumber) // fails only for an unknown interface
	l.ip6, _ = s.GetNetworkEndpoint(NIC, ipv6.ProtocolNumber)
	s.SetRouteTable([]tcpip.Route{
		{Destination: header.IPv4EmptySubnet, NIC: NIC}, {Destination: header.IPv6EmptySubnet, NIC: NIC},
	})
	return l, nil
}

// MTU returns the MTU in bytes.
func (l *Link) MTU() int { return int(l.endpoint.MTU()) }

// SetMTU changes the MTU. It also applies to open TCP connections.
func (l *Link) SetMTU(mtu int) { l.endpoint.SetMTU(uint32(mtu)) }

// endpoint is the stack's end of a Link. It offers TCP segmentation offload.
type endpoint struct {
	*channel.Endpoint // its own queue is not used
	send              func(*stack.PacketBuffer) bool
	timeouts          *timeoutFloor
}

// GSOMaxSize implements stack.GSOEndpoint.
func (*endpoint) GSOMaxSize() uint32 { return 1<<16 - 1 }

// WritePackets implements stack.LinkWriter.
func (l *endpoint) WritePackets(packets stack.PacketBufferList) (int, tcpip.Error) {
	for i, p := range packets.AsSlice() {
		if gso := &p.GSOOptions; gso.NeedsCsum { // the MTU may have shrunk since the handshake
			gso.MSS = min(gso.MSS, uint16(int(l.MTU())-p.HeaderSize()))
		} else if p.TransportProtocolNumber == tcp.ProtocolNumber { // a SYN or a reset
			l.timeouts.noteSent(p.TransportHeader().Slice())
		}
		if !l.send(p) {
			return i, nil
		}
	}
	return packets.Len(), nil
}

var coalescers = sync.Pool{New: func() any { return new(packet.Coalescer) }}

// Write copies packets from the tunnel into the stack, and merges consecutive TCP segments. It drops invalid IP
// packets, and never blocks.
func (l *Link) Write(bufs [][]byte, offset int) {
	c := coalescers.Get().(*packet.Coalescer)
	defer coalescers.Put(c)
	defer c.Reset()
	for _, b := range bufs {
		if pkt, _, _, ok := packet.ParseIP(b[offset:]); ok && !corrupted(pkt) && !l.holds(pkt) {
			c.Add(pkt)
		}
	}
	supers := c.Supers()
	for i := range supers {
		if s := &supers[i]; s.IsTCP() {
			l.injectSuper(s)
		} else if ip := s.Pieces()[0]; l.intercept == nil || !l.intercept(ip) {
			l.inject(ip)
		}
	}
}

// holds shows a valid IP packet to the parts that watch TCP, and reports whether it must not be delivered now.
func (l *Link) holds(ip []byte) bool {
	id, segment := ParseTCP(ip)
	if segment == nil || !segment.Flags().Contains(header.TCPFlagAck) {
		return false
	}
	l.timeouts.noteReceived(id, segment)
	return l.reorder.holds(ip, id, segment)
}

// corrupted reports whether p is a TCP segment that the coalescer accepts, has passed a router, and has a wrong
// checksum.
//
// The tunnel authenticates a packet only from its other end on. A segment that the peer has created itself needs no
// checksum. But a segment that the peer has forwarded may have been damaged before, and nobody else can notice, because
// the connection ends here. Such a segment no longer has one of the usual initial TTLs, even if the peer has translated
// the source address.
func corrupted(p []byte) bool {
	ttl := p[8]
	if p[0]>>4 == 6 {
		ttl = p[7]
	}
	return ttl != 64 && ttl != 128 && ttl != 255 && packet.HidesBadChecksum(p)
}

// inject copies one packet into the stack, which verifies its checksums.
func (l *Link) inject(ip []byte) { l.deliver(buffer.MakeWithData(ip), ip[0]>>4 == 4, false) }

// injectSuper passes merged TCP segments to the stack, which does not verify their checksums. The headers get a buffer
// of their own, because the stack copies the buffer that holds the headers several times.
func (l *Link) injectSuper(s *packet.Super) {
	pieces := s.Pieces()
	first := pieces[0]
	headerSize, payloadSize := s.Sizes()
	headers := buffer.NewViewWithData(first[:headerSize])
	payload := buffer.NewView(payloadSize)
	_, _ = payload.Write(first[headerSize:]) // cannot fail
	for _, piece := range pieces[1:] {
		_, _ = payload.Write(piece)
	}
	pieces[0] = headers.AsSlice() // Finish must not modify the caller's packet
	s.Finish(new([packet.VnetSize]byte))
	whole := buffer.MakeWithView(headers)
	rest := buffer.MakeWithView(payload)
	whole.Merge(&rest)
	l.deliver(whole, first[0]>>4 == 4, true)
}

// deliver takes ownership of packet. It bypasses the endpoint, which could declare checksums valid only for all packets
// or for none.
func (l *Link) deliver(packet buffer.Buffer, is4, validChecksums bool) {
	p := stack.NewPacketBuffer(stack.PacketBufferOptions{Payload: packet})
	defer p.DecRef()
	p.RXChecksumValidated = validChecksums
	if is4 {
		l.ip4.HandlePacket(p)
	} else {
		l.ip6.HandlePacket(p)
	}
}
