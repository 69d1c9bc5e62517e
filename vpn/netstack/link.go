package netstack

import (
	"os"
	"sync"
	"sync/atomic"

	"gvisor.dev/gvisor/pkg/buffer"
	"gvisor.dev/gvisor/pkg/tcpip"
	"gvisor.dev/gvisor/pkg/tcpip/header"
	"gvisor.dev/gvisor/pkg/tcpip/link/channel"
	"gvisor.dev/gvisor/pkg/tcpip/stack"

	"gatemesh/vpn/packet"
)

// The stack's cost is per packet, so TCP passes it as super-packets of up to 64 KB. Data is copied once in each direction.
//
//	Write ─► coalescer ─ headers, payload ─► stack
//	Read  ◄─ Splitter  ◄─ stackLink ◄─────── stack

// Limits of the queue of packets for devices. The excess is dropped.
const (
	linkPackets = 2048
	linkBytes   = maxSendBuffer + 1<<20 // one connection alone cannot overflow the queue

	minSegmentCost = 512 // bytes; see queueCost
)

// stackLink is the stack's network interface. It queues the packets for devices, and offers TCP segmentation offload.
type stackLink struct {
	*channel.Endpoint
	queued atomic.Int64 // sum of queueCost
}

func newStackLink(mtu int) *stackLink {
	l := &stackLink{Endpoint: channel.New(linkPackets, uint32(mtu), "")}
	l.SupportedGSOKind = stack.HostGSOSupported
	return l
}

// GSOMaxSize implements stack.GSOEndpoint.
func (*stackLink) GSOMaxSize() uint32 { return 1<<16 - 1 }

// WritePackets implements stack.LinkWriter.
func (l *stackLink) WritePackets(packets stack.PacketBufferList) (n int, err tcpip.Error) {
	if l.queued.Load() < linkBytes {
		n, err = l.Endpoint.WritePackets(packets)
	}
	for _, p := range packets.AsSlice()[:n] {
		l.queued.Add(queueCost(p))
	}
	return n, err
}

// queueCost returns how many bytes p counts against linkBytes. Small segments count as minSegmentCost each. Otherwise a device
// with a tiny MSS could queue millions of segments, and the packets of all other devices would wait behind them.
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

// linkReader is the state of Stack.Read between calls.
type linkReader struct {
	packet   *stack.PacketBuffer // the super-packet that is being split; nil: none
	splitter packet.Splitter
	pieces   [][]byte
	headers  [header.TCPTotalHeaderMaximumSize]byte
}

// Read waits for packets to devices. They fit the MTU and have complete checksums. It returns os.ErrClosed after Close.
func (u *Stack) Read(bufs [][]byte, sizes []int, offset int) (n int, err error) {
	r := &u.reader
	for ; n < len(bufs); n++ {
		if r.packet == nil {
			p := u.link.Read()
			if p == nil && n > 0 {
				break
			}
			if p == nil {
				if p = u.link.ReadContext(u.ctx); p == nil {
					return 0, os.ErrClosed
				}
			}
			u.link.queued.Add(-queueCost(p))
			r.begin(p)
			if n > 0 && n+segmentsOf(p) > len(bufs) { // keep the segments together, so that one system call can send them
				break
			}
		}
		sizes[n] = r.next(bufs[n][offset:])
	}
	return n, nil
}

// begin takes ownership of p.
func (r *linkReader) begin(p *stack.PacketBuffer) {
	r.packet, r.pieces = p, r.pieces[:0]
	views, skip := p.AsViewList()
	for v := views.Front(); v != nil; v = v.Next() {
		if skip < v.Size() {
			r.pieces = append(r.pieces, v.AsSlice()[skip:])
		}
		skip = max(0, skip-v.Size())
	}
	if gso := p.GSOOptions; gso.NeedsCsum { // set on nearly all TCP packets, whatever their size
		r.splitter.BeginTCP(r.pieces, p.Size(), r.headers[:p.HeaderSize()], int(gso.L3HdrLen), max(1, int(gso.MSS)))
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

// Write copies device packets into the stack, and merges consecutive TCP segments. It drops invalid IP packets.
func (u *Stack) Write(bufs [][]byte, offset int) (int, error) {
	if u.ctx.Err() != nil {
		return 0, os.ErrClosed
	}
	c := coalescers.Get().(*packet.Coalescer)
	defer coalescers.Put(c)
	defer c.Reset()
	for _, b := range bufs {
		if pkt, _, _, ok := packet.ParseIP(b[offset:]); ok && !corrupted(pkt) {
			c.Add(pkt)
		}
	}
	supers := c.Supers()
	for i := range supers {
		if s := &supers[i]; s.IsTCP() {
			u.injectSuper(s)
		} else {
			pkt := s.Pieces()[0]
			u.deliver(buffer.MakeWithData(pkt), pkt[0]>>4 == 4, false)
		}
	}
	return len(bufs), nil
}

// corrupted reports whether p is a TCP segment that the coalescer accepts, has passed a router, and has a wrong checksum.
//
// The tunnel authenticates a packet only from the device on. A segment that the device has created itself needs no checksum. But
// a segment that the device has forwarded may have been damaged before, and nobody else can notice, because the connection ends
// here. Such a segment no longer has one of the usual initial TTLs, even if the device has translated the source address.
func corrupted(p []byte) bool {
	ttl := p[8]
	if p[0]>>4 == 6 {
		ttl = p[7]
	}
	return ttl != 64 && ttl != 128 && ttl != 255 && packet.HidesBadChecksum(p)
}

// injectSuper passes merged TCP segments to the stack, which does not verify their checksums. The headers get a buffer of their
// own, because the stack copies the buffer that holds the headers several times.
func (u *Stack) injectSuper(s *packet.Super) {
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
	u.deliver(whole, first[0]>>4 == 4, true)
}

// deliver takes ownership of packet. It bypasses stackLink, which could declare checksums valid only for all packets or for none.
func (u *Stack) deliver(packet buffer.Buffer, is4, validChecksums bool) {
	p := stack.NewPacketBuffer(stack.PacketBufferOptions{Payload: packet})
	defer p.DecRef()
	p.RXChecksumValidated = validChecksums
	if is4 {
		u.ip4.HandlePacket(p)
	} else {
		u.ip6.HandlePacket(p)
	}
}
