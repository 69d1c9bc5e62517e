package filter

import (
	"maps"
	"net/netip"
	"sync"
	"time"
)

// Connection is a pinned flow that a program would miss: an established TCP connection, or a flow of another protocol
// than ICMP and DNS by UDP. The ports are 0 unless the protocol is TCP or UDP.
type Connection struct {
	Device, Remote netip.AddrPort
	Protocol       uint8
	Pin
}

// ConnectionOf returns a packet's flow, without a pin. ok is false if such a flow is never a Connection, or if the
// packet does not identify its flow.
func ConnectionOf(p *Packet, d Direction) (c Connection, ok bool) {
	u, ok := tupleOf(p, d)
	return u.connection(Pin{}), ok
}

// Packet returns a packet of the connection from the device.
func (c Connection) Packet() Packet {
	p := Packet{Protocol: c.Protocol, kind: mayBeReply}
	p.Src, p.SrcPort = c.Device.Addr(), c.Device.Port()
	p.Dst, p.DstPort = c.Remote.Addr(), c.Remote.Port()
	return p
}

// activeFor is how long a flow other than TCP counts as a connection after its entry was refreshed.
const activeFor = 2 * refreshAfter

// Connections returns the open connections, in no particular order.
func (t *Flows) Connections(now time.Duration) (all []Connection) {
	set := t.tuples.Load()
	if set == nil {
		return nil
	}
	tab := t.table.Load()
	set.mu.Lock()
	defer set.mu.Unlock()
	for hash, tup := range set.byHash {
		_, e := tab.find(hash, now)
		active := tup.protocol() == TCP || e.age(now) < activeFor
		if tup.isOpen(e) && active {
			all = append(all, tup.connection(e.pin()))
		}
	}
	return all
}

// HasConnections is a cheap test that returns false if Connections would certainly return nothing.
func (t *Flows) HasConnections() bool { return t.tuples.Load() != nil }

// End records that the TCP connection of a packet has ended. The pin stays for the connection's last segments.
func (t *Flows) End(p *Packet, d Direction, now time.Duration) {
	if s, e := t.find(p, d, forPin, now); s != nil {
		t.refresh(s, e, e.pin().entry(closed, now))
	}
}

// tuple identifies a connection, which its hash in the table cannot do. IPv4 addresses are mapped into IPv6.
//
//	device's address 16 │ device's port 2 │ remote address 16 │ remote port 2 │ protocol 1
type tuple [tupleSize]byte

const (
	addrPortSize = 18
	tupleSize    = 2*addrPortSize + 1
)

// tupleOf returns the tuple of a packet's flow. ok is false if the flow cannot be a [Connection].
func tupleOf(p *Packet, d Direction) (u tuple, ok bool) {
	device, remote := netip.AddrPortFrom(p.Src, p.SrcPort), netip.AddrPortFrom(p.Dst, p.DstPort)
	if d == ToDevice {
		device, remote = remote, device
	}
	putAddrPort(u[:], device)
	putAddrPort(u[addrPortSize:], remote)
	u[tupleSize-1] = p.Protocol
	return u, p.kind == mayBeReply && p.Protocol != ICMP && (p.Protocol != UDP || remote.Port() != dnsPort)
}

func putAddrPort(b []byte, a netip.AddrPort) {
	*(*[16]byte)(b) = a.Addr().As16()
	be.PutUint16(b[16:], a.Port())
}

func addrPortAt(b []byte) netip.AddrPort {
	return netip.AddrPortFrom(netip.AddrFrom16([16]byte(b)).Unmap(), be.Uint16(b[16:]))
}

func (u tuple) protocol() uint8 { return u[tupleSize-1] }

func (u tuple) connection(pin Pin) Connection {
	return Connection{addrPortAt(u[:]), addrPortAt(u[addrPortSize:]), u.protocol(), pin}
}

// isOpen reports whether e, the pin of the tuple's flow, is that of an open connection.
func (u tuple) isOpen(e entry) bool {
	return e != 0 && (u.protocol() != TCP || e&stateBits == established)
}

// tupleSet holds the tuples of a device's connections, by the hash of their pins. The packet path writes to it once for
// each connection. The tuples of connections that have ended are removed in batches.
type tupleSet struct {
	mu         sync.Mutex // guards the fields below
	byHash     map[uint64]tuple
	untilPrune int // number of additions before the next prune
}

// noteConnection records the tuple of a packet's flow if the new pin e makes the flow a connection. It must be called
// before the pin is stored, so that Copies never finds the pin without the tuple.
func (t *Flows) noteConnection(p *Packet, d Direction, e entry) {
	if u, ok := tupleOf(p, d); ok && u.isOpen(e) {
		t.addTuple(t.ensureTable().key.hash(p, d, uint64(forPin)), u, e.time())
	}
}

// addTuple records a tuple, unless there are more tuples than the table has room for connections. The table must exist.
func (t *Flows) addTuple(hash uint64, u tuple, now time.Duration) {
	if t.tuples.Load() == nil {
		t.tuples.CompareAndSwap(nil, &tupleSet{byHash: map[uint64]tuple{}})
	}
	s := t.tuples.Load()
	tab := t.table.Load()
	s.mu.Lock()
	defer s.mu.Unlock()
	if _, known := s.byHash[hash]; known {
		return
	}
	s.untilPrune--
	if s.untilPrune < 0 {
		s.pruneLocked(tab, now)
	}
	if len(s.byHash) < max(len(tab.slots), ownSlots)/2 {
		s.byHash[hash] = u
	}
}

// pruneLocked removes the tuples of connections that have ended. It replaces the map, because maps do not shrink. s.mu is
// held.
func (s *tupleSet) pruneLocked(tab *table, now time.Duration) {
	open := map[uint64]tuple{}
	for hash, u := range s.byHash {
		if _, e := tab.find(hash, now); u.isOpen(e) {
			open[hash] = u
		}
	}
	s.byHash = open
	s.untilPrune = max(len(open)/2, 4)
}

// prune is like pruneLocked, but takes the lock. s may be nil.
func (s *tupleSet) prune(tab *table, now time.Duration) {
	if s != nil {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.pruneLocked(tab, now)
	}
}

// get returns the tuple of the pin with the given hash. s may be nil.
func (s *tupleSet) get(hash uint64) (u tuple, ok bool) {
	if s == nil {
		return u, false
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	u, ok = s.byHash[hash]
	return u, ok
}

// clone returns a copy of the tuples. s may be nil.
func (s *tupleSet) clone() map[uint64]tuple {
	if s == nil {
		return nil
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return maps.Clone(s.byHash)
}
