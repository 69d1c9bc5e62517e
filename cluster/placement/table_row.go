package placement

import (
	"iter"

	"gatemesh/cluster/model"
)

// row is a session as one writer has recorded it. A writer's rows form a linked list, ordered by sequence number (seq).
type row struct {
	Session
	writer   *writerRows
	seq      uint64
	previous *row // row with the next lower seq
	next     *row
	sibling  *row // next row of the same device, from another writer
}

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
	last := t.devices.Get(r.Device)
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
	switch before := t.devices.Get(r.Device); {
	case before != r:
		for before.sibling != r {
			before = before.sibling
		}
		before.sibling = r.sibling
	case r.sibling != nil:
		t.devices.Put(r.sibling)
	default:
		t.devices.Delete(r.Device)
	}
}

// addIndices records the receiver indices of r. t.mu is held.
func (t *Table) addIndices(r *row) {
	for _, i := range [2]uint32{r.Index, r.Previous} {
		if i != 0 {
			t.indices[i] = r
		}
	}
}

// removeIndices removes the receiver indices of r, except those that other rows of the device also have. t.mu is held.
func (t *Table) removeIndices(r *row) {
	for _, i := range [2]uint32{r.Index, r.Previous} {
		if t.indices[i] == r {
			delete(t.indices, i)
		}
	}
	for other := range t.rowsOf(r.Device) {
		if other != r {
			t.addIndices(other)
		}
	}
}
