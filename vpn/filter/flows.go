package filter

import (
	"sync/atomic"
	"time"
)

// Exit identifies the gateway at which a flow leaves the mesh. All gateways compute the same value, which is never 0.
type Exit uint16

// ExitOf returns the Exit of a gateway's ID.
func ExitOf(id [16]byte) Exit { return max(1, Exit(id[0])<<8|Exit(id[1])) }

// Flows tracks the recent flows of one device: the initiator of each flow, and the exit to which it is pinned. The zero value is
// empty and has the size of two pointers. Flows is safe for concurrent use.
//
// A flow expires after 150 to 180 s of silence, an established TCP connection after a day. When the table is full, new flows
// evict the device's least recently used flows.
type Flows struct {
	table   atomic.Pointer[table] // nil: empty
	changed atomic.Bool           // see Changed
}

// purpose separates the two kinds of entries, so that an exit pin never admits a packet.
type purpose uint8

const (
	forAnswers purpose = iota
	forPin
)

// open records the initiator of a packet's flow. Another SYN from the same initiator does not shorten an established
// connection's lifetime.
func (t *Flows) open(p *Packet, d Direction, initiator directions, now time.Duration) {
	switch s, e := t.find(p, d, forAnswers, now); {
	case s == nil:
		t.put(p, d, forAnswers, newEntry(now, Exit(initiator), 0))
	case e.initiator() == initiator && e&stateBits == established:
		t.refresh(s, e, newEntry(now, Exit(initiator), established))
	default:
		t.refresh(s, e, newEntry(now, Exit(initiator), 0))
	}
}

// admit reports whether a packet that may belong to an existing flow passes, and refreshes that flow. allowed holds the
// directions in which the current rules let such a flow start.
func (t *Flows) admit(p *Packet, d Direction, allowed directions, now time.Duration) bool {
	s, e := t.find(p, d, forAnswers, now)
	segment, mayBegin := p.Protocol == TCP && p.kind == following, only(d).within(allowed)
	switch {
	case e.initiator().within(allowed):
		var state entry
		if segment {
			state = e.stateAfter(p, d, allowed)
		}
		t.refresh(s, e, newEntry(now, e.exit(), state))
		return true
	case s != nil && segment: // the rule was removed: the entry must outlast the retransmissions
		t.refresh(s, e, newEntry(now, e.exit(), established))
		return false
	case segment:
		return t.admitUnknown(p, d, allowed, now)
	case mayBegin && s == nil && p.kind == following && p.Protocol != ICMP:
		t.open(p, d, only(d), now)
	}
	return mayBegin
}

// admitUnknown handles a TCP segment without an entry. It passes if either side may initiate the connection: an idle connection
// must survive a restart, and a half-closed one must get its reply. All such sides are recorded as initiators. A host that may
// not connect to the device cannot add entries.
func (t *Flows) admitUnknown(p *Packet, d Direction, allowed directions, now time.Duration) bool {
	if allowed != 0 && p.flags&closing == 0 && (only(d).within(allowed) || d == FromDevice) {
		t.put(p, d, forAnswers, newEntry(now, Exit(allowed), 0))
	}
	return allowed != 0
}

// stateAfter returns the state of a TCP connection after a segment. The initiator alone cannot establish a connection. If the
// other side may connect too, the initiator cannot close it either: without an entry, the connection could pass as initiated by
// the other side.
func (e entry) stateAfter(p *Packet, d Direction, allowed directions) entry {
	state, closes := e&stateBits, p.flags&closing != 0
	fromInitiator := only(FromDevice).within(e.initiator()) == (d == FromDevice) // if both sides are recorded, the device counts as initiator
	switch {
	case closes && fromInitiator && only(d.opposite()).within(allowed):
		return state
	case closes || state == closed:
		return closed
	case state == established, fromInitiator && (state == 0 || p.SYN):
		return state
	case p.SYN:
		return answered
	}
	return established
}

// Exit returns the exit to which the flow of a device's packet is pinned, or 0, and refreshes the pin. An ICMP error uses the
// exit of the quoted flow, and a later fragment uses the exit of the most recent first fragment.
func (t *Flows) Exit(p *Packet, now time.Duration) Exit {
	if p.kind == icmpError {
		q := p.quoted()
		_, e := t.find(&q, ToDevice, forPin, now)
		return e.exit()
	}
	s, e := t.find(p, FromDevice, forPin, now)
	if s != nil {
		t.keepPin(s, e, p, FromDevice, e.exit(), now)
	} else if p.flags&firstFragment != 0 { // the later fragments must not follow another flow's pin
		rest := p.laterFragments()
		if s, other := t.find(&rest, FromDevice, forPin, now); other.exit() != 0 {
			t.update(s, other, newEntry(now, 0, 0))
		}
	}
	return e.exit()
}

// Pin pins a packet's flow to an exit. An ICMP error pins nothing, because any router on the path may have sent it.
func (t *Flows) Pin(p *Packet, d Direction, to Exit, now time.Duration) {
	if p.kind == icmpError {
		return
	}
	if s, e := t.find(p, d, forPin, now); s != nil {
		t.keepPin(s, e, p, d, to, now)
		return
	}
	t.put(p, d, forPin, newEntry(now, to, nextState(0, p)))
	t.pinFragments(p, d, to, now)
}

func (t *Flows) keepPin(s *slot, e entry, p *Packet, d Direction, to Exit, now time.Duration) {
	t.refresh(s, e, newEntry(now, to, nextState(e&stateBits, p)))
	t.pinFragments(p, d, to, now)
}

func (t *Flows) pinFragments(p *Packet, d Direction, to Exit, now time.Duration) {
	if p.flags&firstFragment != 0 {
		rest := p.laterFragments()
		t.Pin(&rest, d, to, now)
	}
}

// nextState tracks the TCP state of a pin, possibly from one direction only. It tracks just enough that SYN scans and closed
// connections leave no long-lived entries.
func nextState(state entry, p *Packet) entry {
	switch {
	case p.Protocol != TCP || p.kind != following || p.SYN:
		return 0
	case p.flags&closing != 0 || state == closed:
		return closed
	}
	return established
}

// find returns the unexpired entry of a packet's flow, or nil and 0.
func (t *Flows) find(p *Packet, d Direction, why purpose, now time.Duration) (*slot, entry) {
	tab := t.table.Load()
	if tab == nil {
		return nil, 0
	}
	return tab.find(tab.key.hash(p, d, uint64(why)), now)
}

// refresh calls update if the state or exit has changed, or if the old entry is at least refreshAfter old.
func (t *Flows) refresh(s *slot, old, e entry) {
	if e&stateBits != old&stateBits || e.exit() != old.exit() || old.age(e.time()) >= refreshAfter {
		t.update(s, old, e)
	}
}

// update replaces an entry, unless another goroutine has changed it first.
func (t *Flows) update(s *slot, old, e entry) {
	s.entry.CompareAndSwap(uint64(old), uint64(e|old&checkBits))
	t.changed.Store(true)
}

func (t *Flows) put(p *Packet, d Direction, why purpose, e entry) {
	for stored := false; !stored; {
		tab := t.table.Load()
		if tab == nil {
			t.table.CompareAndSwap(nil, newTable(newHashKey(), minSlots))
			continue
		}
		stored = t.store(tab, tab.key.hash(p, d, uint64(why)), e, e.time())
	}
	t.changed.Store(true)
}

// store puts an entry into tab, or makes room for it. It reports whether the entry is in the current table.
func (t *Flows) store(tab *table, hash uint64, e entry, now time.Duration) bool {
	if !tab.put(hash, e, now, false) {
		if mayGrow(len(tab.slots)) {
			t.resize(tab, 2*len(tab.slots), now)
			return false
		}
		tab.put(hash, e, now, true)
	}
	return t.table.Load() == tab
}

// resize replaces old with a table of n slots. No entry is lost: entries stored before the swap are copied after it, and store
// retries entries stored later.
func (t *Flows) resize(old *table, n int, now time.Duration) {
	tab := newTable(old.key, n)
	tab.tidied.Store(int64(now))
	tab.putAll(old, now)
	if !t.table.CompareAndSwap(old, tab) {
		return
	}
	for hash, e := range old.all(now) {
		// Other goroutines may have filled or replaced the new table by now.
		for tab != nil && tab.key == old.key && !t.store(tab, hash, e, now) {
			tab = t.table.Load()
		}
	}
	t.changed.Store(true) // Copies may have missed entries between the two passes
}

// Tidy releases the memory of expired flows. It does so at most once a minute, however often it is called.
func (t *Flows) Tidy(now time.Duration) {
	tab := t.table.Load()
	if tab == nil || len(tab.slots) == minSlots || now-time.Duration(tab.tidied.Load()) < time.Minute {
		return
	}
	tab.tidied.Store(int64(now))
	living := 0
	for range tab.all(now) {
		living++
	}
	n := len(tab.slots)
	for n > minSlots && n >= 8*living {
		n /= 2
	}
	if n < len(tab.slots) {
		t.resize(tab, n, now)
	}
}
