package vpn

import "net/netip"

// fairQueue is a bounded queue of handshake messages that serves sources round-robin. A source is an IPv4 address or an IPv6
// /64. When the queue is full, it drops the oldest message of the source with the most messages. It is not safe for concurrent
// use.
//
//	sources  203.0.113.7   │ 1 2 3 4 5 │ ◄─ loses 1 when there is no room
//	         2001:db8::/64 │ 1 │
//	         198.51.100.9  │ 1 2 │     turns: one message each, round and round
type fairQueue struct {
	limit   int // messages; set once
	size    int
	grown   bool                         // the maps are large: replace them once empty, since maps never shrink
	sources map[netip.Addr]*source       // sources with waiting messages
	longest priorityQueue[*source]       // the same sources, longest queue first
	turns   []*source                    // the same sources, in round-robin order
	newest  map[sender]*handshakeMessage // latest waiting message of each sender
}

// sender identifies the messages of one type from one address and port.
type sender struct {
	addr       netip.AddrPort
	kind       uint32
	backupPeer bool // a device initiates to the cluster key and the gateway key at once
}

type source struct {
	addr    netip.Addr
	waiting []*handshakeMessage // oldest first
	index   int                 // in longest
}

// before and position implement ordered for fairQueue.longest.
func (s *source) before(other *source) bool { return len(s.waiting) > len(other.waiting) }
func (s *source) position() *int            { return &s.index }

func newFairQueue(limit int) fairQueue {
	return fairQueue{limit: limit, sources: make(map[netip.Addr]*source), newest: make(map[sender]*handshakeMessage)}
}

// sourceOf returns the source of an address: the address itself for IPv4, its /64 for IPv6.
func sourceOf(a netip.Addr) netip.Addr {
	if a.Is4() {
		return a
	}
	p, err := a.Prefix(64)
	if err != nil { // not an address
		return netip.Addr{}
	}
	return p.Addr()
}

// push adds a message and reports whether there was room. If not, it drops this or another message.
func (q *fairQueue) push(d *handshakeMessage) bool {
	addr := sourceOf(d.addr.Addr())
	s := q.sources[addr]
	full := q.size >= q.limit
	if full && s == nil && len(q.longest[0].waiting) == 1 {
		return false // no source has two messages
	}
	if s == nil {
		s = &source{addr: addr}
		q.sources[addr] = s
		q.longest.push(s)
		q.turns = append(q.turns, s)
	}
	s.waiting = append(s.waiting, d)
	q.longest.fix(s)
	q.newest[d.sender()] = d
	q.size++
	q.grown = q.grown || q.size > 256
	if full {
		q.shift(q.longest[0]) // that source has at least two messages
	}
	return !full
}

// replace overwrites the sender's waiting message with d, and reports whether there was one.
func (q *fairQueue) replace(d *handshakeMessage) bool {
	waiting := q.newest[d.sender()]
	if waiting != nil {
		*waiting = *d
	}
	return waiting != nil
}

// pop returns the next message, or nil if the queue is empty.
func (q *fairQueue) pop() *handshakeMessage {
	if len(q.turns) == 0 {
		return nil
	}
	s := q.turns[0]
	q.turns[0] = nil
	q.turns = q.turns[1:]
	d := q.shift(s)
	if len(s.waiting) > 0 {
		q.turns = append(q.turns, s)
	} else {
		q.longest.remove(s)
		delete(q.sources, s.addr)
	}
	if q.size == 0 && q.grown {
		*q = newFairQueue(q.limit)
	}
	return d
}

// shift removes the oldest message of a source.
func (q *fairQueue) shift(s *source) *handshakeMessage {
	d := s.waiting[0]
	s.waiting[0] = nil
	s.waiting = s.waiting[1:]
	q.longest.fix(s)
	if q.newest[d.sender()] == d {
		delete(q.newest, d.sender())
	}
	q.size--
	return d
}
