package placement

import (
	"iter"
	"net/netip"
	"unique"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
)

// row is a session as one writer has recorded it. A writer's rows form a linked list, ordered by sequence number (seq).
//
// Every gateway has a row for each connected device, so a row stores the fields of a Session in about half the space.
type row struct {
	device        model.Key
	term          uint64
	since         int64 // Unix milliseconds; 0: none
	handshake     int64 // likewise
	silent        int64 // likewise
	endpoint      netip.AddrPort
	shared        unique.Handle[sharedFields]
	received      model.Received
	sent          [12]byte
	index         uint32
	previousIndex uint32
	claimed       bool
	resumed       bool
	released      bool
	roaming       Roaming

	writer   *writerRows
	seq      uint64
	previous *row // row with the next lower seq
	next     *row
	sibling  *row // next row of the same device, from another writer
}

// sharedFields holds the fields of a Session that have only a few combinations of values in a cluster.
type sharedFields struct {
	proxy  gateway.ID
	home   gateway.ID
	local  netip.Addr
	router Router
}

// set stores a session of the row's device. It ignores s.Gateway, which is always the row's writer, and truncates the
// times to milliseconds.
func (r *row) set(s Session) {
	r.term = s.Term
	r.since = millis(s.Since)
	r.handshake = millis(s.Handshake)
	r.silent = millis(s.Silent)
	r.endpoint = s.Endpoint
	r.shared = unique.Make(sharedFields{proxy: s.Proxy, home: s.Home, local: s.Local, router: s.Router})
	r.received = s.received()
	r.sent = s.Sent
	r.index = s.Index
	r.previousIndex = s.Previous
	r.claimed = s.Claimed
	r.resumed = s.Resumed
	r.released = s.Released
	r.roaming = s.Roaming
}

// session returns what set has stored.
func (r *row) session() Session {
	shared := r.shared.Value()
	return Session{
		Device:    r.device,
		Gateway:   r.writer.node,
		Term:      r.term,
		Claimed:   r.claimed,
		Resumed:   r.resumed,
		Released:  r.released,
		Index:     r.index,
		Previous:  r.previousIndex,
		Endpoint:  r.endpoint,
		Proxy:     shared.proxy,
		Local:     shared.local,
		Home:      shared.home,
		Roaming:   r.roaming,
		Since:     fromMillis(r.since),
		Handshake: fromMillis(r.handshake),
		Silent:    fromMillis(r.silent),
		Received:  r.received.Timestamp,
		Reset:     r.received.Reset,
		Sent:      r.sent,
		Router:    shared.router,
	}
}

func (r *row) router() Router { return r.shared.Value().router }

func (r *row) hasRouter() bool { return r.router() != (Router{}) }

// writerRows holds one writer's latest row for each device.
type writerRows struct {
	writer
	head  uint64 // all rows up to this seq were received
	first *row
	last  *row
}

// rows yields the rows in the order of seq. The caller may remove the row that it has just received.
func (c *writerRows) rows() iter.Seq[*row] {
	return func(yield func(*row) bool) {
		for r := c.first; r != nil; {
			next := r.next
			if !yield(r) {
				return
			}
			r = next
		}
	}
}

// link inserts a row by seq, nearly always at the end.
func (c *writerRows) link(r *row) {
	at := c.last
	for at != nil && at.seq > r.seq {
		at = at.previous
	}
	r.previous = at
	if at == nil {
		r.next = c.first
		c.first = r
	} else {
		r.next = at.next
		at.next = r
	}
	if r.next == nil {
		c.last = r
	} else {
		r.next.previous = r
	}
}

func (c *writerRows) unlink(r *row) {
	if r.previous == nil {
		c.first = r.next
	} else {
		r.previous.next = r.next
	}
	if r.next == nil {
		c.last = r.previous
	} else {
		r.next.previous = r.previous
	}
	r.previous, r.next = nil, nil
}

// rowsOf yields the rows of a device, one for each writer, in the order in which they were added. t.mu is held.
func (t *Table) rowsOf(k model.Key) iter.Seq[*row] {
	return func(yield func(*row) bool) {
		for r := t.devices.Get(k); r != nil; r = r.sibling {
			if !yield(r) {
				return
			}
		}
	}
}

// rowOf returns a writer's row of a device, nil if there is none. t.mu is held.
func (t *Table) rowOf(c *writerRows, k model.Key) *row {
	for r := range t.rowsOf(k) {
		if r.writer == c {
			return r
		}
	}
	return nil
}

// addToDevice appends a new row to the rows of its device. t.mu is held.
func (t *Table) addToDevice(r *row) {
	last := t.devices.Get(r.device)
	if last == nil {
		t.devices.Put(r)
		return
	}
	for last.sibling != nil {
		last = last.sibling
	}
	last.sibling = r
}

// removeFromDevice undoes addToDevice. t.mu is held.
func (t *Table) removeFromDevice(r *row) {
	switch before := t.devices.Get(r.device); {
	case before != r:
		for before.sibling != r {
			before = before.sibling
		}
		before.sibling = r.sibling
	case r.sibling != nil:
		t.devices.Put(r.sibling)
	default:
		t.devices.Delete(r.device)
	}
}

// addIndices records the receiver indices of r. t.mu is held.
func (t *Table) addIndices(r *row) {
	for _, i := range [2]uint32{r.index, r.previousIndex} {
		if i != 0 {
			t.indices.Put(i, r)
		}
	}
}

// removeIndices removes the receiver indices of r, except those that other rows of the device also have. t.mu is held.
func (t *Table) removeIndices(r *row) {
	for _, i := range [2]uint32{r.index, r.previousIndex} {
		if t.indices.Get(i) == r {
			t.indices.Delete(i)
		}
	}
	for other := range t.rowsOf(r.device) {
		if other != r {
			t.addIndices(other)
		}
	}
}
