package stacklink

import (
	"sync"

	"gvisor.dev/gvisor/pkg/tcpip/header"
	"gvisor.dev/gvisor/pkg/tcpip/stack"

	"gatemesh/vpn/packet"
)

// MaxSendBuffer is the largest TCP send buffer, in bytes, that cannot overflow a Queue.
const MaxSendBuffer = 8 << 20

// Limits of a Queue. The excess is dropped.
const (
	queuePackets = 2048
	queueBytes   = MaxSendBuffer + 1<<20 // one connection alone cannot overflow the queue

	minSegmentCost = 512 // bytes; see queueCost
)

// Queue holds the stack's packets until the tunnel reads them. Only one goroutine at a time may call Read and IsEmpty.
// The other methods may be called concurrently. The zero value is an empty queue.
type Queue struct {
	reader segmentReader

	mu      sync.Mutex // guards the fields below
	packets [queuePackets]*stack.PacketBuffer
	first   int // index of the oldest packet in the ring
	n       int
	cost    int // sum of queueCost
	closed  bool
}

// Put appends a reference to p, and reports whether there was room.
func (q *Queue) Put(p *stack.PacketBuffer) bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.closed || q.n == queuePackets || q.cost >= queueBytes {
		return false
	}
	q.packets[(q.first+q.n)%queuePackets] = p.IncRef()
	q.n++
	q.cost += queueCost(p)
	return true
}

// take removes and returns the oldest packet, or nil.
func (q *Queue) take() *stack.PacketBuffer {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.n == 0 {
		return nil
	}
	p := q.packets[q.first]
	q.packets[q.first] = nil
	q.first = (q.first + 1) % queuePackets
	q.n--
	q.cost -= queueCost(p)
	return p
}

// IsEmpty reports whether Read would return no packet.
func (q *Queue) IsEmpty() bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.n == 0 && q.reader.packet == nil
}

// Close drops the queued packets, and all further packets.
func (q *Queue) Close() {
	q.mu.Lock()
	q.closed = true
	q.mu.Unlock()
	for p := q.take(); p != nil; p = q.take() {
		p.DecRef()
	}
}

// queueCost returns how many bytes p counts against queueBytes. Small segments count as minSegmentCost each. Otherwise
// a device with a tiny MSS could queue millions of segments, and the packets of other devices would wait behind them.
func queueCost(p *stack.PacketBuffer) int {
	return max(p.Size(), (segmentsOf(p)-1)*minSegmentCost)
}

// segmentsOf returns the number of packets that p is split into.
func segmentsOf(p *stack.PacketBuffer) int {
	if mss := int(p.GSOOptions.MSS); mss > 0 {
		return max(1, (p.Data().Size()+mss-1)/mss)
	}
	return 1
}

// Read is like the Read method of a tun.Device, but returns 0 instead of waiting. The packets fit the link's MTU and
// have complete checksums.
func (q *Queue) Read(bufs [][]byte, sizes []int, offset int) (n int) {
	r := &q.reader
	for ; n < len(bufs); n++ {
		if r.packet == nil {
			p := q.take()
			if p == nil {
				break
			}
			r.begin(p)
			// keep the segments together, so that one system call can send them
			if n > 0 && n+segmentsOf(p) > len(bufs) {
				break
			}
		}
		sizes[n] = r.next(bufs[n][offset:])
	}
	return n
}

// segmentReader is the state of Queue.Read between calls.
type segmentReader struct {
	packet   *stack.PacketBuffer // the super-packet that is being split; nil: none
	splitter packet.Splitter
	pieces   [][]byte
	headers  [header.TCPTotalHeaderMaximumSize]byte
}

// begin takes ownership of p.
func (r *segmentReader) begin(p *stack.PacketBuffer) {
	r.packet = p
	r.pieces = r.pieces[:0]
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
func (r *segmentReader) next(b []byte) (n int) {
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
