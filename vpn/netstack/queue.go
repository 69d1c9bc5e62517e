package netstack

import (
	"net/netip"
	"sync"
	"sync/atomic"

	"gvisor.dev/gvisor/pkg/tcpip/header"
	"gvisor.dev/gvisor/pkg/tcpip/stack"

	"gatemesh/vpn/packet"
	"gatemesh/vpn/stacklink"
	"gatemesh/vpn/tun"
)

// maxDatagramBytes limits the UDP packets of a queue. The excess is dropped.
const maxDatagramBytes = 2 << 20

// queue holds the packets for a part of the devices. One goroutine reads it. On Linux that goroutine also receives from
// the UDP sockets of these devices, but only when it has read all earlier datagrams. So a flood waits in its own
// socket, and displaces no other packet.
//
//	stack ─ TCP, ICMP ────────────────► segments ──┐
//	stack ─ fragments of UDP ─────────► datagrams ─┴─► Read
//	host sockets ─ datagrams that fit ──┘
type queue struct {
	segments stacklink.Queue
	poller   *poller
	sleeps   atomic.Bool // the reader waits in the poller, or is about to

	reading []byte // datagrams that the reader has taken over
	read    int    // bytes of reading that it has returned

	mu        sync.Mutex // guards the field below
	datagrams []byte     // IP packets, back to back
}

// newQueue returns a queue for a stack with the given Config.Resolve. If that is set, each socket has its own goroutine,
// and newQueue cannot fail.
func newQueue(resolve ResolveFunc) (*queue, error) {
	p, err := newPoller(resolve == nil)
	if err != nil {
		return nil, err
	}
	return &queue{poller: p}, nil
}

// close drops the queued segments, and unblocks Read.
func (q *queue) close() {
	q.segments.Close()
	q.poller.close()
}

// put adds a packet of the stack, and reports whether there was room.
func (q *queue) put(p *stack.PacketBuffer) bool {
	defer q.wake()
	if !isUDP(p.NetworkHeader().Slice()) {
		return q.segments.Put(p)
	}
	q.mu.Lock()
	defer q.mu.Unlock()
	if len(q.datagrams) >= maxDatagramBytes {
		return false
	}
	for _, piece := range p.AsSlices() {
		q.datagrams = append(q.datagrams, piece...)
	}
	return true
}

// isUDP reports whether an IP header of the stack belongs to a UDP datagram, or to a fragment of one.
func isUDP(ip []byte) bool {
	if header.IPVersion(ip) == header.IPv4Version {
		return header.IPv4(ip).Protocol() == packet.ProtocolUDP
	}
	next := header.IPv6(ip).NextHeader()
	if next == header.IPv6FragmentHeader && len(ip) > packet.IPv6Header {
		next = header.IPv6Fragment(ip[packet.IPv6Header:]).NextHeader()
	}
	return next == packet.ProtocolUDP
}

// putDatagram adds a UDP datagram if there is room. For the arguments, see [packet.AppendDatagram].
func (q *queue) putDatagram(src, dst netip.AddrPort, id uint16, class uint8, payload []byte) {
	defer q.wake()
	q.mu.Lock()
	defer q.mu.Unlock()
	if len(q.datagrams) < maxDatagramBytes {
		q.datagrams = packet.AppendDatagram(q.datagrams, src, dst, id, class, payload)
	}
}

// wake ends the reader's wait. Call it after adding a packet.
func (q *queue) wake() {
	if q.sleeps.Load() && q.sleeps.Swap(false) {
		q.poller.interrupt()
	}
}

// Read implements tun.Reader. Datagrams get at most half of the buffers, so that neither they nor TCP can starve.
func (q *queue) Read(bufs [][]byte, sizes []int, offset int) (int, error) {
	for {
		if err := q.poll(); err != nil {
			return 0, err
		}
		n := q.readDatagrams(bufs[:(len(bufs)+1)/2], sizes, offset)
		n += q.segments.Read(bufs[n:], sizes[n:], offset)
		if n > 0 {
			return n, nil
		}
	}
}

// poll looks for readable sockets. If no packet is queued, it waits for such a socket or a packet.
func (q *queue) poll() error {
	q.sleeps.Store(true) // first, so that a packet which the next line misses ends the wait
	if q.hasDatagram() || !q.segments.IsEmpty() {
		q.sleeps.Store(false)
		return q.poller.poll()
	}
	defer q.sleeps.Store(false)
	return q.poller.wait()
}

// readDatagrams fills buffers with the queued datagrams, and then with those of the readable sockets. It limits the
// sockets' turns, because the datagrams of strangers fill no buffer.
func (q *queue) readDatagrams(bufs [][]byte, sizes []int, offset int) (n int) {
	for turns := len(bufs); n < len(bufs); {
		if !q.hasDatagram() {
			if turns == 0 || !q.poller.receive() {
				break
			}
			turns--
			continue
		}
		ip := q.reading[q.read:]
		size := lengthOf(ip)
		sizes[n] = copy(bufs[n][offset:], ip[:size])
		q.read += size
		n++
	}
	return n
}

// hasDatagram reports whether q.reading has an unread packet, if necessary after taking over the queued packets.
func (q *queue) hasDatagram() bool {
	if q.read < len(q.reading) {
		return true
	}
	q.mu.Lock()
	defer q.mu.Unlock()
	q.reading, q.datagrams = q.datagrams, q.reading[:0]
	q.read = 0
	return len(q.reading) > 0
}

// lengthOf returns the length of the valid IP packet at the start of b.
func lengthOf(b []byte) int {
	if header.IPVersion(b) == header.IPv4Version {
		return int(header.IPv4(b).TotalLength())
	}
	return packet.IPv6Header + int(header.IPv6(b).PayloadLength())
}

// Readers implements tun.MultiReader. All packets for one address come from the same reader.
func (u *Stack) Readers(n int) (readers []tun.Reader) {
	u.mu.Lock()
	defer u.mu.Unlock()
	queues := *u.queues.Load()
	for len(queues) < n && !u.closed {
		q, err := newQueue(u.resolve)
		if err != nil {
			u.log.Debug("userspace data plane has fewer queues than processors", "error", err)
			break
		}
		queues = append(queues, q)
	}
	u.queues.Store(&queues)
	for _, q := range queues {
		readers = append(readers, q)
	}
	return readers
}

// queueOf returns the queue of the packets for an address. Consecutive addresses and consecutive subnets get different
// queues.
func (u *Stack) queueOf(device netip.Addr) *queue {
	sum := 0
	for _, b := range device.As16() {
		sum += int(b)
	}
	queues := *u.queues.Load()
	return queues[sum%len(queues)]
}

// enqueue implements stacklink.Config.Send.
func (u *Stack) enqueue(p *stack.PacketBuffer) bool {
	return u.queueOf(fromStack(p.Network().DestinationAddress())).put(p)
}
