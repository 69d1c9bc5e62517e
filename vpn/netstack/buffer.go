package netstack

import (
	"maps"
	"math/bits"
	"net"
	"net/netip"
	"reflect"
	"slices"
	"sync"
	"time"

	"gvisor.dev/gvisor/pkg/atomicbitops"
	"gvisor.dev/gvisor/pkg/tcpip"

	"gatemesh/vpn/stacklink"
)

// A stream needs a buffer of its rate times its round trip time, but thousands of such buffers do not fit into memory.
// So each direction of a connection has a small base size, and borrows the rest from a pool as it copies data.
const (
	bufferUnit  = 32 << 10  // bytes that are borrowed at a time
	maxPool     = 128 << 20 // bytes
	poolDivisor = 8         // the pool is at most the memory limit divided by this
	connMemory  = 192 << 10 // bytes of the memory limit for each connection that is allowed

	maxSendBuffer = stacklink.MaxSendBuffer // the stack refills the buffer when it is half empty
	minCopy       = 4 << 10
	maxCopy       = 60_000  // its segments fit one UDP_SEGMENT call after encryption
	minHostBuffer = 8 << 10 // for the host's socket

	reclaimInterval = time.Second
)

// bufferSizes are the sizes of one direction's buffer, in bytes.
type bufferSizes struct {
	base    int // needs nothing from the pool
	initial int // for a new or resumed transfer, if the pool has room
	most    int
}

var (
	sendSizes = bufferSizes{base: 8 << 10, initial: 72 << 10, most: maxSendBuffer}
	// the stack offers half of it as the window
	receiveSizes = bufferSizes{base: 16 << 10, initial: 144 << 10, most: 8 << 20}
)

// bufferPool bounds the total size of the stack's TCP buffers, and shares it among devices.
type bufferPool struct {
	units *Quota

	mu        sync.Mutex // guards the fields below
	buffers   map[*tcpBuffer]struct{}
	reclaimed time.Time
}

func newBufferPool(size int, branch func(netip.Addr) string) *bufferPool {
	units := size / bufferUnit
	return &bufferPool{units: NewQuota(units, units/2, branch), buffers: map[*tcpBuffer]struct{}{}}
}

// open adds one direction of a device's connection. The caller must call close on the result.
func (p *bufferPool) open(device netip.Addr, sizes bufferSizes, queue tcpQueue) *tcpBuffer {
	b := &tcpBuffer{pool: p, device: device, branch: p.units.branchOf(device), sizes: sizes, queue: queue, target: -1}
	b.beginCopy()
	b.endCopy(0)
	p.mu.Lock()
	defer p.mu.Unlock()
	p.buffers[b] = struct{}{}
	return b
}

// reclaim shrinks each buffer to what its traffic since the previous call justifies. It does nothing if that call was
// less than reclaimInterval ago.
func (p *bufferPool) reclaim(now time.Time) {
	var buffers []*tcpBuffer
	p.mu.Lock()
	if now.Sub(p.reclaimed) >= reclaimInterval {
		p.reclaimed = now
		buffers = slices.Collect(maps.Keys(p.buffers))
	}
	p.mu.Unlock()
	for _, b := range buffers {
		b.mu.Lock()
		if needed := b.unitsFor(b.justified()); needed < len(b.units) {
			b.resize(needed)
		}
		b.copied = 0
		b.mu.Unlock()
	}
}

// tcpQueue is the stack's send or receive queue of one connection.
type tcpQueue interface {
	// resize asks the queue to hold at most size bytes, and reports whether its present content is within that size.
	resize(size int) bool
	// useful returns the size in bytes above which the connection would not be faster at present.
	useful() int
	// resizeHost sets the size of the kernel's buffer for the same direction, which turns off the kernel's automatic
	// tuning.
	resizeHost(size int)
}

// tcpBuffer sizes a tcpQueue. It returns units to the pool only after the queue has stopped using them.
type tcpBuffer struct {
	pool   *bufferPool
	device netip.Addr
	branch string // of device, when the connection began
	sizes  bufferSizes
	queue  tcpQueue

	mu       sync.Mutex // guards the fields below
	units    []func()   // each releases one unit of the pool
	target   int        // the units that the queue was last asked to use; -1: ask again
	draining bool       // the content did not fit target, so units has not been reduced yet
	copying  int        // size of the copy buffer in use; 0: none
	copied   int64      // bytes since the last reclaim
	starved  bool       // the pool once had no unit to give, so the kernel's buffer is limited too
}

func (b *tcpBuffer) bytes(units int) int { return b.sizes.base + units*bufferUnit }

func (b *tcpBuffer) unitsFor(size int) int { return max(0, size-b.sizes.base) / bufferUnit }

// justified returns the size that the recent traffic justifies. It grows faster than a sender's window in slow start.
func (b *tcpBuffer) justified() int { return int(min(4*b.copied, int64(b.sizes.most))) }

// copySize returns the size of the copy buffer: about a quarter of the queue's size.
func (b *tcpBuffer) copySize(units int) int {
	return min(max(1<<bits.Len(uint(b.bytes(units)))/8, minCopy), maxCopy)
}

// beginCopy grows or shrinks the queue before data is copied, and returns how many bytes to copy at most.
//
// A buffer grows only while it holds less than the room that its device has left, and shrinks if it holds more than
// twice as much. Busy connections thus converge to similar sizes, and leave room for a new connection.
func (b *tcpBuffer) beginCopy() int {
	b.mu.Lock()
	held := len(b.units)
	room := b.pool.units.room(b.device, b.branch)
	wanted := b.unitsFor(max(b.sizes.initial, b.justified()))
	if wanted > held {
		wanted = min(wanted, b.unitsFor(max(b.sizes.initial, b.queue.useful())))
	}
	for range min(wanted-held, (room-held+1)/2) {
		if release := b.pool.units.take(b.device, b.branch); release != nil {
			b.units = append(b.units, release)
		}
	}
	target := len(b.units)
	if held > 2*room+2 {
		target = held * 3 / 4
	}
	if target == 0 && !b.starved {
		b.starved = true
		b.target = -1
	}
	if target != b.target || b.draining {
		b.resize(target)
	}
	size := b.copySize(target)
	b.copying = size
	b.mu.Unlock()
	if target < wanted {
		b.pool.reclaim(time.Now())
	}
	return size
}

// endCopy records that n bytes were copied, and that the copy buffer is free.
func (b *tcpBuffer) endCopy(n int) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.copying = 0
	b.copied += int64(n)
}

// resize asks the queue to use target units, and releases the other units if they are unused. b.mu must be held.
func (b *tcpBuffer) resize(target int) {
	if b.starved && target != b.target {
		b.queue.resizeHost(max(b.bytes(target)/2, minHostBuffer)) // Linux doubles the value
	}
	b.target = target
	b.draining = !b.queue.resize(b.bytes(target)) || b.copying > b.copySize(target)
	if !b.draining {
		b.release(target)
	}
}

// release returns all but keep units to the pool. b.mu must be held.
func (b *tcpBuffer) release(keep int) {
	for _, release := range b.units[keep:] {
		release()
	}
	b.units = slices.Delete(b.units, keep, len(b.units))
}

func (b *tcpBuffer) close() {
	b.pool.mu.Lock()
	delete(b.pool.buffers, b)
	b.pool.mu.Unlock()
	b.mu.Lock()
	defer b.mu.Unlock()
	b.release(0)
}

// sendQueue is the tcpQueue of the data for a device.
type sendQueue struct {
	device *stacklink.Conn
	host   net.Conn
	mtu    int
}

// resize keeps the new size even if the content exceeds it, so that the queue drains.
func (q *sendQueue) resize(size int) bool { return q.device.SetSendBuffer(size) }

// useful leaves more than a congestion window in the half-empty queue.
func (q *sendQueue) useful() int {
	var info tcpip.TCPInfoOption
	_ = q.device.Endpoint().GetSockOpt(&info) // cannot fail for TCP
	return int(min(3*int64(info.SndCwnd)*int64(q.mtu), maxSendBuffer))
}

func (q *sendQueue) resizeHost(size int) {
	if c, ok := q.host.(*net.TCPConn); ok {
		_ = c.SetReadBuffer(size) // best effort
	}
}

// receiveQueue is the tcpQueue of the data from a device.
type receiveQueue struct {
	endpoint tcpip.Endpoint
	host     net.Conn
	used     *atomicbitops.Int64 // the bytes that the endpoint holds, including segments that are out of order
}

// newReceiveQueue reads a private field, because the stack has no option that counts the segments that are out of
// order. If an update of gVisor changes the name or the type of the field, every test with a TCP connection panics.
func newReceiveQueue(e tcpip.Endpoint, host net.Conn) *receiveQueue {
	field := reflect.ValueOf(e).Elem().FieldByName("rcvMemUsed")
	used := reflect.NewAt(field.Type(), field.Addr().UnsafePointer()).Interface()
	return &receiveQueue{endpoint: e, host: host, used: used.(*atomicbitops.Int64)}
}

// resize keeps the old size if the content nearly fills the new size. The stack would otherwise drop the retransmission
// that the segments out of order are waiting for, and the connection would hang.
func (q *receiveQueue) resize(size int) bool {
	options := q.endpoint.SocketOptions()
	old := options.GetReceiveBufferSize()
	fits := func() bool { return int64(size) >= old || int(q.used.Load()) <= size/4*3 }
	if !fits() {
		return false
	}
	options.SetReceiveBufferSize(int64(size), true)
	if !fits() { // segments have arrived meanwhile
		options.SetReceiveBufferSize(old, true)
		return false
	}
	return true
}

func (*receiveQueue) useful() int { return receiveSizes.most }

func (q *receiveQueue) resizeHost(size int) {
	if c, ok := q.host.(*net.TCPConn); ok {
		_ = c.SetWriteBuffer(size) // best effort
	}
}
