// Package stacklink connects gVisor's TCP/IP stack to a tunnel, for the gateway's userspace data plane and for the
// client's proxy.
//
// The stack's cost is per packet, so TCP passes it as super-packets of up to 64 KB. Data is copied once in each
// direction.
//
//	Write ─► Coalescer ─ headers, payload ─► stack
//	Read  ◄─ Splitter  ◄─ endpoint ◄──────── stack
package stacklink

import (
	"context"
	"fmt"
	"os"
	"sync"
	"sync/atomic"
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

// MaxSendBuffer is the largest TCP send buffer, in bytes, that cannot overflow a link's queue.
const MaxSendBuffer = 8 << 20

// Limits of the queue of packets for the tunnel. The excess is dropped.
const (
	linkPackets = 2048
	linkBytes   = MaxSendBuffer + 1<<20 // one connection alone cannot overflow the queue

	minSegmentCost = 512 // bytes; see queueCost
)

// Link is the tunnel's end of a stack's only interface. Only one goroutine at a time may call Read. The other methods
// may be called concurrently.
type Link struct {
	endpoint *endpoint
	ip4, ip6 stack.NetworkEndpoint // receive the packets from the tunnel
	reader   linkReader
	reorder  reorderFilter
}

// Attach gives s an interface with default routes and an MTU in bytes, and chooses how TCP reacts to loss. s must have
// IPv4, IPv6 and TCP.
func Attach(s *stack.Stack, mtu int) (*Link, error) {
	sack := tcpip.TCPSACKEnabled(true)
	cubic := tcpip.CongestionControlOption("cubic")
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
	l := &Link{endpoint: &endpoint{Endpoint: channel.New(linkPackets, uint32(mtu), "")}}
	l.reorder.clock, l.reorder.deliver = s.Clock(), l.inject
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

// Close drops the queued packets, and unblocks Read.
func (l *Link) Close() { l.endpoint.Close() }

// endpoint is the stack's end of a Link. It queues the packets for the tunnel, and offers TCP segmentation offload.
type endpoint struct {
	*channel.Endpoint
	queued atomic.Int64 // sum of queueCost
}

// GSOMaxSize implements stack.GSOEndpoint.
func (*endpoint) GSOMaxSize() uint32 { return 1<<16 - 1 }

// WritePackets implements stack.LinkWriter.
func (l *endpoint) WritePackets(packets stack.PacketBufferList) (n int, err tcpip.Error) {
	if l.queued.Load() < linkBytes {
		n, err = l.Endpoint.WritePackets(packets)
	}
	for _, p := range packets.AsSlice()[:n] {
		l.queued.Add(queueCost(p))
	}
	return n, err
}

// queueCost returns how many bytes p counts against linkBytes. Small segments count as minSegmentCost each. Otherwise a
// device with a tiny MSS could queue millions of segments, and the packets of all other devices would wait behind them.
func queueCost(p *stack.PacketBuffer) int64 {
	return int64(max(p.Size(), (segmentsOf(p)-1)*minSegmentCost))
}

// segmentsOf returns the number of packets that p is split into.
func segmentsOf(p *stack.PacketBuffer) int {
	if mss := int(p.GSOOptions.MSS); mss > 0 {
		return max(1, (p.Data().Size()+mss-1)/mss)
	}
	return 1
}

// linkReader is the state of Link.Read between calls.
type linkReader struct {
	packet   *stack.PacketBuffer // the super-packet that is being split; nil: none
	splitter packet.Splitter
	pieces   [][]byte
	headers  [header.TCPTotalHeaderMaximumSize]byte
}

// Read waits for packets for the tunnel. They fit the MTU and have complete checksums. It returns os.ErrClosed after
// Close.
func (l *Link) Read(bufs [][]byte, sizes []int, offset int) (n int, err error) {
	r := &l.reader
	for ; n < len(bufs); n++ {
		if r.packet == nil {
			p := l.endpoint.Read()
			if p == nil && n > 0 {
				break
			}
			if p == nil {
				if p = l.endpoint.ReadContext(context.Background()); p == nil {
					return 0, os.ErrClosed
				}
			}
			l.endpoint.queued.Add(-queueCost(p))
			r.begin(p, l.MTU())
			// keep the segments together, so that one system call can send them
			if n > 0 && n+segmentsOf(p) > len(bufs) {
				break
			}
		}
		sizes[n] = r.next(bufs[n][offset:])
	}
	return n, nil
}

// begin takes ownership of p.
func (r *linkReader) begin(p *stack.PacketBuffer, mtu int) {
	r.packet, r.pieces = p, r.pieces[:0]
	views, skip := p.AsViewList()
	for v := views.Front(); v != nil; v = v.Next() {
		if skip < v.Size() {
			r.pieces = append(r.pieces, v.AsSlice()[skip:])
		}
		skip = max(0, skip-v.Size())
	}
	if gso := p.GSOOptions; gso.NeedsCsum { // set on nearly all TCP packets, whatever their size
		mss := min(int(gso.MSS), mtu-p.HeaderSize()) // the MTU may have shrunk since the handshake
		r.splitter.BeginTCP(r.pieces, p.Size(), r.headers[:p.HeaderSize()], int(gso.L3HdrLen), max(1, mss))
	}
}

// next writes the next packet to b and returns its length.
func (r *linkReader) next(b []byte) (n int) {
	if r.packet.GSOOptions.NeedsCsum {
		n = r.splitter.Size()
		r.splitter.Next(b[:n])
		if r.splitter.Size() > 0 {
			return n
		}
	} else {
		for _, piece := range r.pieces {
			n += copy(b[n:], piece)
		}
	}
	r.packet.DecRef()
	r.packet = nil
	return n
}

var coalescers = sync.Pool{New: func() any { return new(packet.Coalescer) }}

// Write copies packets from the tunnel into the stack, and merges consecutive TCP segments. It drops invalid IP
// packets, and never blocks.
func (l *Link) Write(bufs [][]byte, offset int) {
	c := coalescers.Get().(*packet.Coalescer)
	defer coalescers.Put(c)
	defer c.Reset()
	for _, b := range bufs {
		if pkt, _, _, ok := packet.ParseIP(b[offset:]); ok && !corrupted(pkt) && !l.reorder.holds(pkt) {
			c.Add(pkt)
		}
	}
	supers := c.Supers()
	for i := range supers {
		if s := &supers[i]; s.IsTCP() {
			l.injectSuper(s)
		} else {
			l.inject(s.Pieces()[0])
		}
	}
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
	headers, payload := buffer.NewViewWithData(first[:headerSize]), buffer.NewView(payloadSize)
	_, _ = payload.Write(first[headerSize:]) // cannot fail
	for _, piece := range pieces[1:] {
		_, _ = payload.Write(piece)
	}
	pieces[0] = headers.AsSlice() // Finish must not modify the caller's packet
	s.Finish(new([packet.VnetSize]byte))
	whole, rest := buffer.MakeWithView(headers), buffer.MakeWithView(payload)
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
