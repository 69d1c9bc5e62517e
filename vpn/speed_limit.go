package vpn

import (
	"context"
	"hash/maphash"
	"math"
	"net/netip"
	"sync"
	"sync/atomic"
	"time"

	"gatemesh/internal/loop"
	"gatemesh/vpn/filter"
	"gatemesh/vpn/tun"
)

// A device with a speed limit has a shaper for that direction. Packets within the limit take the ordinary path, without
// a copy. The other packets wait in a queue for each flow, and one goroutine releases them at the rate of the limit.
//
//	socket ─► open ─► upload shaper ─► filter, route ─► TUN, trunk or device
//	socket ◄─ seal ◄─ download shaper ◄─ filter, route ◄─ TUN, trunk or device

const (
	shaperBurst = 20 * time.Millisecond // unused time that a shaper saves up; makes up for late wake-ups
	shaperTick  = time.Millisecond      // minimum time between two releases of one shaper

	// A shaper holds the traffic of shaperDelay, but at least minShaperBytes and at most maxShaperBytes.
	shaperDelay    = 50 * time.Millisecond
	minShaperBytes = 16 * flowQuantum
	maxShaperBytes = 4 << 20
	maxShapedBytes = 64 << 20 // in all shapers together

	flowBuckets = 1024
	flowQuantum = 1500 // bytes that a flow may send in its turn
)

// shaper limits one direction of one device. It counts the bytes of WireGuard messages.
type shaper struct {
	peer     *peer
	upload   bool
	rate     atomic.Uint64 // bits per second; not 0
	deadline               // of the next release; guarded by shapers.mu

	mu      sync.Mutex    // guards the fields below
	free    time.Duration // when the next packet may pass, on the engine's clock
	waiting bool          // a release is scheduled or running, so no packet may overtake the queues
	queues  flowQueues
}

func (s *shaper) before(other *shaper) bool { return s.at < other.at }

// setLimit sets the limit of one direction in bits per second; 0: none. A shaper that is removed releases its packets
// at once. Called with p.mu held, or before p is published.
func (p *peer) setLimit(direction *atomic.Pointer[shaper], rate uint64) {
	switch s := direction.Load(); {
	case rate == 0 && s == nil:
	case rate == 0:
		s.rate.Store(math.MaxUint64)
		direction.Store(nil)
	case s == nil:
		s = &shaper{peer: p, upload: direction == &p.upload}
		s.rate.Store(rate)
		direction.Store(s)
	default:
		s.rate.Store(rate)
	}
}

// charge accounts for a packet of n bytes that passes now. Called with s.mu held.
func (s *shaper) charge(n int, now time.Duration) {
	s.free = max(s.free, now-shaperBurst) + time.Duration(uint64(n+keepaliveSize)*8*uint64(time.Second)/s.rate.Load())
}

// capacity returns how many bytes may wait.
func (s *shaper) capacity() int {
	return int(min(max(s.rate.Load()/8/uint64(time.Second/shaperDelay), minShaperBytes), maxShaperBytes))
}

// shapers schedules the shapers that have waiting packets.
type shapers struct {
	wake  chan struct{} // capacity 1: the first deadline has changed
	seed  maphash.Seed
	bytes atomic.Int64 // waiting in all shapers

	mu   sync.Mutex // guards the field below; lock order: after shaper.mu
	heap priorityQueue[*shaper]
}

func (all *shapers) schedule(s *shaper, at time.Duration) {
	all.mu.Lock()
	defer all.mu.Unlock()
	s.at = at
	all.heap.push(s)
	if all.heap[0] == s {
		wake(all.wake)
	}
}

// pop removes and returns a shaper that is due. If there is none, next is the earliest deadline, or 0.
func (all *shapers) pop(now time.Duration) (s *shaper, next time.Duration) {
	all.mu.Lock()
	defer all.mu.Unlock()
	switch {
	case len(all.heap) == 0:
		return nil, 0
	case all.heap[0].at > now:
		return nil, all.heap[0].at
	}
	return all.heap.pop(), 0
}

// bucketOf returns the number of the queue for a packet's flow.
func (all *shapers) bucketOf(pkt []byte) uint16 {
	var p filter.Packet
	p.Parse(pkt) // malformed packets share a queue
	if p.IsFragment() {
		// Only the first fragment has the ports, and the filter must see it before the others.
		p.SrcPort = 0
		p.DstPort = 0
		p.Protocol = 0
	}
	type flow struct {
		src, dst netip.AddrPort
		protocol uint8
	}
	f := flow{netip.AddrPortFrom(p.Src, p.SrcPort), netip.AddrPortFrom(p.Dst, p.DstPort), p.Protocol}
	return uint16(maphash.Comparable(all.seed, f) % flowBuckets)
}

// withinLimit reports whether a packet may pass now. Otherwise it queues a copy, and drops from the longest queue what
// exceeds the shaper's capacity.
func (e *Engine) withinLimit(s *shaper, pkt []byte, now time.Duration) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.waiting && s.free <= now {
		s.charge(len(pkt), now)
		return true
	}
	had := s.queues.bytes
	capacity := s.capacity()
	if e.shapers.bytes.Load() >= maxShapedBytes {
		capacity = min(capacity, had)
	}
	s.queues.push(e.shapers.bucketOf(pkt), withRoom(pkt), capacity, &e.count.limited)
	e.shapers.bytes.Add(int64(s.queues.bytes - had))
	if !s.waiting {
		s.waiting = true
		e.shapers.schedule(s, max(s.free, now+shaperTick))
	}
	return false
}

// limitRun sets the size of each packet that may not pass now to 0.
func (e *Engine) limitRun(s *shaper, buffers [][]byte, sizes []int, now time.Duration) {
	for i, b := range buffers {
		if sizes[i] > 0 && !e.withinLimit(s, b[headerSize:][:sizes[i]], now) {
			sizes[i] = 0
		}
	}
}

// runShapers releases waiting packets when they are due, until ctx ends. The writer may be nil; see receiver.super.
func (e *Engine) runShapers(ctx context.Context, out *tun.BatchWriter) error {
	r := &releaser{receiver: receiver{engine: e, super: out}, down: transmitter{engine: e}}
	timer := time.NewTimer(time.Hour)
	defer timer.Stop()
	for ctx.Err() == nil {
		now := e.now()
		switch s, next := e.shapers.pop(now); {
		case s != nil:
			r.release(s, now)
		case next == 0:
			loop.Wait(ctx, e.shapers.wake, nil)
		default:
			timer.Reset(next - now)
			loop.Wait(ctx, e.shapers.wake, timer.C)
		}
	}
	return nil
}

// releaser is the state of the goroutine that releases waiting packets.
type releaser struct {
	receiver
	down    transmitter
	buffers [][]byte
	sizes   []int
}

// release passes on the packets of s that are due, and schedules the next release.
func (r *releaser) release(s *shaper, now time.Duration) {
	r.takeDue(s, now)
	switch {
	case s.peer.dead.Load():
		r.engine.count.noSession.Add(uint64(len(r.buffers)))
	case s.upload:
		for _, m := range r.buffers {
			r.fromPeer(s.peer, m, now)
		}
		r.flush(now)
	default:
		r.down.sendRun(s.peer, r.buffers, r.sizes, now)
	}
	clear(r.buffers)
	r.buffers = r.buffers[:0]
	r.sizes = r.sizes[:0]

	s.mu.Lock()
	defer s.mu.Unlock()
	s.waiting = s.queues.bytes > 0
	if s.waiting {
		r.engine.shapers.schedule(s, max(s.free, now+shaperTick))
	} else {
		s.queues = flowQueues{}
	}
}

// takeDue moves the packets that are due to r.buffers; all packets if the session has ended or is paused.
func (r *releaser) takeDue(s *shaper, now time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	had := s.queues.bytes
	for s.queues.bytes > 0 && (s.free <= now || s.peer.dead.Load() || s.peer.paused.Load()) {
		b := s.queues.pop()
		n := len(b) - headerSize - paddingMultiple - tagSize
		s.charge(n, now)
		r.buffers = append(r.buffers, b)
		r.sizes = append(r.sizes, n)
	}
	r.engine.shapers.bytes.Add(int64(s.queues.bytes - had))
}

// flowQueues is the scheduler of RFC 8290, without CoDel. Flows take turns, and a flow that had no queue goes first. So
// a call or a ping does not wait behind a download. The zero value is empty.
type flowQueues struct {
	byBucket   map[uint16]*flowQueue // the queues in the two lists
	fresh, old []*flowQueue
	longest    *flowQueue // the longest queue at the time of its last push; may be nil
	bytes      int
}

type flowQueue struct {
	bucket  uint16
	packets [][]byte
	bytes   int
	credit  int // bytes left of its turn
}

// push appends a packet to the queue of a bucket. It then drops the oldest packets of the longest queue until at most
// capacity bytes wait, and counts them.
func (f *flowQueues) push(bucket uint16, b []byte, capacity int, dropped *atomic.Uint64) {
	q := f.byBucket[bucket]
	if q == nil {
		if f.byBucket == nil {
			f.byBucket = map[uint16]*flowQueue{}
		}
		q = &flowQueue{bucket: bucket, credit: flowQuantum}
		f.byBucket[bucket] = q
		f.fresh = append(f.fresh, q)
	}
	q.packets = append(q.packets, b)
	q.bytes += len(b)
	f.bytes += len(b)
	for {
		if f.longest == nil || q.bytes > f.longest.bytes {
			f.longest = q
		}
		if f.bytes <= capacity || f.longest.bytes == 0 { // the second happens after the capacity was lowered
			return
		}
		f.takeFirst(f.longest)
		dropped.Add(1)
	}
}

func (f *flowQueues) takeFirst(q *flowQueue) []byte {
	b := q.packets[0]
	q.packets[0] = nil
	q.packets = q.packets[1:]
	q.bytes -= len(b)
	f.bytes -= len(b)
	return b
}

// pop removes and returns the next packet. There must be one.
func (f *flowQueues) pop() []byte {
	for {
		list := &f.fresh
		if len(f.fresh) == 0 {
			list = &f.old
		}
		q := (*list)[0]
		if q.credit > 0 && q.bytes > 0 {
			b := f.takeFirst(q)
			q.credit -= len(b)
			return b
		}
		*list = (*list)[1:]
		// an empty fresh queue takes one turn in the old list, or its flow could always go first
		if q.bytes == 0 && list == &f.old {
			delete(f.byBucket, q.bucket)
			continue
		}
		if q.credit <= 0 {
			q.credit += flowQuantum
		}
		f.old = append(f.old, q)
	}
}
