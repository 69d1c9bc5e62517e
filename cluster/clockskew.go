package cluster

import (
	"time"

	"github.com/dgraph-io/badger/v4"
)

// A cell stamped more than maxClockLead ahead of the wall clock comes from a gateway with a wrong date; a wrong time
// zone is off by less. It is stored, counted and forwarded like any other, because what replicas agree on must not
// depend on their clocks. But it is held back: readers get a copy of the entity without such cells until their time
// has come. That copy is local to this disk. If a replica never had the cells that a future one replaced, it shows
// the field as not set.
//
// A local edit must win over a held cell without being stamped in the future itself. So it takes a greater rank
// instead of a later stamp, and later edits keep that rank. If the entity's generation is from the future, the entity
// as shown is written again in a new generation before the edit.
const maxClockLead = 24 * time.Hour

// futureLimit returns the hybrid time above which cells are held back.
func futureLimit(now time.Time) uint64 { return wallTime(now.Add(maxClockLead)) }

func heldKey(r ref) []byte { return keyAt(atHeld, r) }

// canHold reports whether cells from the future are held back. They are not where gateways describe themselves and
// each other: the mesh needs that at once.
func (r ref) canHold() bool { return r.isDevice() || r.kind() == kindSetting }

// hasFuture reports whether an entity has cells from the future.
func (e *entity) hasFuture(limit uint64) bool {
	for i := range e.cells {
		if e.cells[i].stamp.time > limit {
			return true
		}
	}
	return false
}

// release adds to shown the cells that are no longer from the future, and reports whether that changed it.
func (e *entity) release(shown *entity, limit uint64) (changed bool) {
	for _, c := range e.cells {
		if c.stamp.time <= limit {
			taken, _ := shown.merge(c)
			changed = changed || taken
		}
	}
	return changed
}

// readShown returns an entity without held cells.
func readShown(r reader, at ref) (*entity, error) {
	b, err := r.get(heldKey(at))
	if err != nil {
		return nil, err
	}
	if b != nil {
		return decodeEntity(b)
	}
	return readEntity(r, at)
}

// shown returns an entity without held cells, as this transaction will leave it. The transaction must have read it
// before.
func (t *tx) shown(r ref) *entity {
	if h := t.held[r]; h != nil {
		return h
	}
	return t.entities[r]
}

// holdBack updates the shown copy after a cell was applied. was is the entity before, needed only for a cell from the
// future.
func (t *tx) holdBack(r ref, was *entity, c cell, taken bool) {
	far := c.stamp.time > t.futureLimit
	switch h := t.held[r]; {
	case h == nil && far && taken:
		t.held[r] = was
	case h != nil && !far:
		if shown, _ := h.merge(c); shown {
			t.refs[r] = struct{}{}
		}
	}
}

// storeHeld writes the shown copy of an entity, or deletes it when nothing is held any more.
func (t *tx) storeHeld(r ref) {
	h := t.held[r]
	if h == nil {
		return
	}
	if !t.entities[r].hasFuture(t.futureLimit) {
		t.held[r] = nil
		t.delete(heldKey(r))
		return
	}
	t.set(heldKey(r), h.encode())
}

// restoreShown writes the shown entity in a new generation if the stored one is from the future.
func (t *tx) restoreShown(r ref) error {
	e, h := t.entities[r], t.held[r]
	if h == nil || e.generation() == h.generation() {
		return nil
	}
	fields := h.clone().cells
	if err := t.write(r, cell{generation: nextGeneration(e.generation(), t.time)}); err != nil {
		return err
	}
	return t.copyFields(r, fields)
}

// copyFields writes the fields of cells again, as local writes.
func (t *tx) copyFields(r ref, cells []cell) error {
	for i := range cells {
		c := &cells[i]
		if c.field == "" {
			continue
		}
		if err := t.write(r, cell{field: c.field, rank: c.rank, value: c.value, supersedes: c.history()}); err != nil {
			return err
		}
	}
	return nil
}

// releaseInterval is how often held cells are checked.
const releaseInterval = time.Minute

// releaseHeld shows cells whose time has come.
func (s *Store) releaseHeld(now time.Time) error {
	if s.held == 0 || now.Before(s.releaseAt) {
		return nil
	}
	s.releaseAt = now.Add(releaseInterval)
	h := futureLimit(s.clock.steady.now())
	var ripe []ref
	err := s.read(func(txn *badger.Txn) error {
		return eachHeld(txn, func(r ref, e, shown *entity) {
			if e.release(shown, h) || !e.hasFuture(h) {
				ripe = append(ripe, r)
			}
		})
	})
	if err != nil {
		return err
	}
	for _, r := range ripe {
		err := s.updateNow(func(t *tx) error {
			_, err := t.entity(r)
			t.refs[r] = struct{}{}
			return err
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// eachHeld calls fn with the stored and the shown form of each entity that has held cells.
func eachHeld(txn *badger.Txn, fn func(r ref, e, shown *entity)) error {
	it := txn.NewIterator(prefixed([]byte{atHeld}))
	defer it.Close()
	for it.Rewind(); it.Valid(); it.Next() {
		r, _, ok := cutRef(it.Item().KeyCopy(nil)[1:])
		if !ok {
			continue
		}
		b, err := it.Item().ValueCopy(nil)
		if err != nil {
			return err
		}
		shown, err := decodeEntity(b)
		if err != nil {
			return err
		}
		e, err := readEntity(snapshot{txn}, r)
		if err != nil {
			return err
		}
		fn(r, e, shown)
	}
	return nil
}
