package crdt

import "time"

// A cell stamped more than maxClockLead ahead of the wall clock comes from a gateway with a wrong date (a wrong time zone is off
// by less). The cell is stored, counted and forwarded as usual, because convergence must not depend on clocks. But it is held
// back: until the clock catches up, readers get a local copy of the entity without it, the shown copy. If a replica never had
// the cell that the held cell replaced, the field reads as unset.
//
// A local edit must win over a held cell without a future stamp of its own. So it takes a greater rank instead, and later edits
// keep that rank. If the entity's generation is held, the shown copy is first rewritten in a new generation.
const maxClockLead = 24 * time.Hour

// futureLimit returns the hybrid time above which cells are held back.
func futureLimit(now time.Time) uint64 { return WallTime(now.Add(maxClockLead)) }

func HeldKey(r Ref) []byte { return KeyAt(AtHeld, r) }

// hasFuture reports whether an entity has cells from the future.
func (e *Entity) hasFuture(limit uint64) bool {
	for i := range e.Cells {
		if e.Cells[i].Stamp.Time > limit {
			return true
		}
	}
	return false
}

// release adds to shown the cells that are no longer from the future, and reports whether that changed it.
func (e *Entity) release(shown *Entity, limit uint64) (changed bool) {
	for _, c := range e.Cells {
		if c.Stamp.Time <= limit {
			taken, _ := shown.Merge(c)
			changed = changed || taken
		}
	}
	return changed
}

// ReadShown returns an entity without held cells.
func ReadShown(r Reader, at Ref) (*Entity, error) {
	b, err := r.Get(HeldKey(at))
	if err != nil {
		return nil, err
	}
	if b != nil {
		return DecodeEntity(b)
	}
	return ReadEntity(r, at)
}

// Shown returns an entity without held cells, as this transaction will leave it. The transaction must have read it
// before.
func (t *Tx) Shown(r Ref) *Entity {
	if h := t.Held[r]; h != nil {
		return h
	}
	return t.entities[r]
}

// holdBack updates the shown copy after c was applied. was is the entity before that; it is needed only if c has a future stamp.
func (t *Tx) holdBack(r Ref, was *Entity, c Cell, taken bool) {
	far := c.Stamp.Time > t.futureLimit
	switch h := t.Held[r]; {
	case h == nil && far && taken:
		t.Held[r] = was
	case h != nil && !far:
		if shown, _ := h.Merge(c); shown {
			t.refs[r] = struct{}{}
		}
	}
}

// storeHeld writes the shown copy of an entity, or deletes it when nothing is held any more.
func (t *Tx) storeHeld(r Ref) {
	h := t.Held[r]
	if h == nil {
		return
	}
	if !t.entities[r].hasFuture(t.futureLimit) {
		t.Held[r] = nil
		t.DeleteKey(HeldKey(r))
		return
	}
	t.SetKey(HeldKey(r), h.Encode())
}

// RestoreShown rewrites the shown copy in a new generation if the stored generation is held back.
func (t *Tx) RestoreShown(r Ref) error {
	e, h := t.entities[r], t.Held[r]
	if h == nil || e.Generation() == h.Generation() {
		return nil
	}
	fields := h.Clone().Cells
	if err := t.Write(r, Cell{Generation: NextGeneration(e.Generation(), t.Time)}); err != nil {
		return err
	}
	return t.CopyFields(r, fields)
}

// CopyFields writes the fields of cells again, as local writes.
func (t *Tx) CopyFields(r Ref, cells []Cell) error {
	for i := range cells {
		c := &cells[i]
		if c.Field == "" {
			continue
		}
		if err := t.Write(r, Cell{Field: c.Field, Rank: c.Rank, Value: c.Value, Supersedes: c.History()}); err != nil {
			return err
		}
	}
	return nil
}

// releaseInterval is how often held cells are checked.
const releaseInterval = time.Minute

// releaseHeld makes held cells visible once their stamps are no longer too far ahead.
func (s *Store) releaseHeld(now time.Time) error {
	if s.held == 0 || now.Before(s.releaseAt) {
		return nil
	}
	s.releaseAt = now.Add(releaseInterval)
	h := futureLimit(s.clock.steady.now())
	var ripe []Ref
	err := s.read(func(txn Snapshot) error {
		return EachHeld(txn, func(r Ref, e, shown *Entity) {
			if e.release(shown, h) || !e.hasFuture(h) {
				ripe = append(ripe, r)
			}
		})
	})
	if err != nil {
		return err
	}
	for _, r := range ripe {
		err := s.SubmitNow(func(t *Tx) error {
			_, err := t.Entity(r)
			t.refs[r] = struct{}{}
			return err
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// EachHeld calls fn with the stored and the shown form of each entity that has held cells.
func EachHeld(txn Snapshot, fn func(r Ref, e, shown *Entity)) error {
	it := txn.NewIterator(Prefixed([]byte{AtHeld}))
	defer it.Close()
	for it.Rewind(); it.Valid(); it.Next() {
		r, _, ok := CutRef(it.Item().KeyCopy(nil)[1:])
		if !ok {
			continue
		}
		b, err := it.Item().ValueCopy(nil)
		if err != nil {
			return err
		}
		shown, err := DecodeEntity(b)
		if err != nil {
			return err
		}
		e, err := ReadEntity(txn, r)
		if err != nil {
			return err
		}
		fn(r, e, shown)
	}
	return nil
}
