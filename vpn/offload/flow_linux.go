package offload

import (
	"hash/maphash"
	"sync/atomic"
	"time"

	"golang.zx2c4.com/wireguard/conn"
)

const (
	maxFlows = 1 << 16 // further flows stay in the kernel

	// A flow is worth the system calls of a lease if it has minPackets within one countPeriod.
	minPackets  = 8
	countPeriod = 8 * time.Second
	maxWaiting  = 4096 // flows that wait for the next tick
)

// flowID identifies a flow by the packets that the engine sends.
type flowID struct {
	tuple
	outer bool
}

// flow is an inner or outer flow. The packet path reads it without a lock.
//
//	engine ─ id ────────────► NAT ─ reversed wire ─► card
//	engine ◄─ reversed id ─── NAT ◄─ wire ────────── card
type flow struct {
	id        flowID
	outbound  atomic.Pointer[outbound] // nil: no lease
	noticed   atomic.Bool              // a packet has gone through the kernel since the last check
	active    [2]atomic.Bool           // by direction: there has been a packet, on either path
	delivered atomic.Bool              // a ring has received a packet
	foreign   atomic.Bool              // a ring has received a packet that it cannot handle; see frame.foreign
	lastID    atomic.Uint32            // IPv4 identification of the last datagram

	// nil until conntrack has supplied the translation; only for the goroutine of Run, like the field below
	inbound *inbound
	lease   leaseState
}

// The directions of a flow.
const (
	fromEngine = iota
	toEngine
)

// raise sets a flag. It seldom writes, because other processors read the flow.
func raise(flag *atomic.Bool) {
	if !flag.Load() {
		flag.Store(true)
	}
}

// outbound is the lease for the packets that the engine sends. It is immutable.
type outbound struct {
	until    time.Duration
	size     int // of the largest IP packet
	card     int32
	ethernet [ethernetHeader]byte

	class       class // of an inner packet, before forwarding
	translation translation
	envelope    envelope // of an outer flow
}

// inbound is what a ring needs for the packets of a flow. It is immutable. The lease itself is in the gate's map.
type inbound struct {
	wire        tuple
	outer       bool
	translation translation
	from        conn.Endpoint // of an outer flow; nil before its first lease
	flow        *flow
}

// flowTable finds the flows for the packet path, and collects the flows that are not in it yet.
type flowTable struct {
	seed     maphash.Seed
	byID     index[flow]
	byWire   index[inbound]
	counters [4 * maxFlows]atomic.Uint32 // see count
	waiting  chan flowID
}

func newFlowTable() *flowTable {
	return &flowTable{seed: maphash.MakeSeed(), waiting: make(chan flowID, maxWaiting)}
}

func (t *flowTable) hash(k *tuple) uint64 { return maphash.Comparable(t.seed, *k) }

// find returns the flow, or nil.
func (t *flowTable) find(id *flowID) *flow {
	for n := t.byID.bucket(t.hash(&id.tuple)).Load(); n != nil; n = n.next.Load() {
		if n.value.id == *id {
			return &n.value
		}
	}
	return nil
}

// findInbound returns the latest entry for packets that arrive with the tuple, or nil.
func (t *flowTable) findInbound(wire *tuple) *inbound {
	for n := t.byWire.bucket(t.hash(wire)).Load(); n != nil; n = n.next.Load() {
		if n.value.wire == *wire {
			return &n.value
		}
	}
	return nil
}

// tookKernel records that a packet of a flow has gone through the kernel. f is the result of find.
func (t *flowTable) tookKernel(f *flow, id *flowID, direction int, now time.Duration) {
	if f == nil {
		t.count(id, now)
		return
	}
	raise(&f.active[direction])
	raise(&f.noticed)
}

// count counts a packet of a flow that is not in the table, and queues the flow at its minPackets-th packet. Short
// flows thus allocate nothing. A counter holds 16 bits of its flow's hash, the period, and the count. The packets of
// other flows with the same counter count down, so that the busiest flow wins. Concurrent calls may lose a count.
func (t *flowTable) count(id *flowID, now time.Duration) {
	const countBits, periodBits = 0xff, 0xff00
	hash := t.hash(&id.tuple)
	counter := &t.counters[hash%uint64(len(t.counters))]
	own := uint32(hash>>48)<<16 | uint32(now/countPeriod)<<8&periodBits
	switch c := counter.Load(); {
	case c&periodBits != own&periodBits || c&countBits == 0:
		counter.Store(own + 1)
	case c&^countBits != own:
		counter.Store(c - 1)
	case c&countBits < minPackets-1:
		counter.Store(c + 1)
	case c&countBits == minPackets-1:
		select {
		case t.waiting <- *id:
			counter.Store(c + 1)
		default:
		}
	}
}

// nextWaiting takes a flow from the queue, and restarts its count.
func (t *flowTable) nextWaiting() (id flowID, ok bool) {
	select {
	case id = <-t.waiting:
		t.counters[t.hash(&id.tuple)%uint64(len(t.counters))].Store(0)
		return id, true
	default:
		return id, false
	}
}

// index is a hash table that one goroutine writes, and that any goroutine reads without a lock. Unlike sync.Map, it
// finds a value with two reads of memory.
type index[T any] [maxFlows]atomic.Pointer[node[T]]

type node[T any] struct {
	next  atomic.Pointer[node[T]]
	value T
}

func (x *index[T]) bucket(hash uint64) *atomic.Pointer[node[T]] { return &x[hash%maxFlows] }

// add adds a value before all others with that hash. init fills the value in before readers can see it.
func (x *index[T]) add(hash uint64, init func(*T)) *T {
	n := new(node[T])
	init(&n.value)
	n.next.Store(x.bucket(hash).Load())
	x.bucket(hash).Store(n)
	return &n.value
}

// remove removes a value that add has returned.
func (x *index[T]) remove(hash uint64, value *T) {
	for link := x.bucket(hash); link.Load() != nil; link = &link.Load().next {
		if n := link.Load(); &n.value == value {
			link.Store(n.next.Load())
			return
		}
	}
}
