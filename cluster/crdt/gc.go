package crdt

import (
	"context"
	"fmt"
	"slices"
	"time"
)

// DefaultMaxAbsence is how long members wait for an absent one before they purge tombstones without it.
const DefaultMaxAbsence = 30 * 24 * time.Hour

// purgeBatch limits the tombstones of one transaction.
const purgeBatch = 256

// members maps every gateway that was admitted to its last acknowledgement.
type members map[GatewayID]ack

// awaited returns the members whose acknowledgement is needed: those that no other member has excluded.
func (m members) awaited() (nodes []GatewayID) {
	for n, own := range m {
		out := false
		for by, a := range m {
			o, absent := a.exclusionOf(n)
			out = out || absent && by != n && !own.ends(o)
		}
		if !out {
			nodes = append(nodes, n)
		}
	}
	return nodes
}

// acknowledgedByAll returns the vector that all awaited members acknowledged, empty if there are none.
func (m members) acknowledgedByAll() Vector {
	cut := Vector{}
	for i, n := range m.awaited() {
		if i == 0 {
			cut = m[n].acknowledged
			continue
		}
		both := Vector{}
		for a, seq := range m[n].acknowledged {
			if low := min(seq, cut[a]); low > 0 {
				both[a] = low
			}
		}
		cut = both
	}
	return cut
}

// tombstone is what remains of a deleted entity.
type tombstone struct {
	ref   Ref
	cells []Cell // the generation first
}

// covered reports whether v covers all cells of the tombstone.
func (m *tombstone) covered(v Vector) bool {
	for i := range m.cells {
		if v[m.cells[i].Stamp.Replica] < m.cells[i].Seq {
			return false
		}
	}
	return true
}

// capBelow lowers v so that it covers no cell of the tombstone.
func (m *tombstone) capBelow(v Vector) {
	for i := range m.cells {
		a, below := m.cells[i].Stamp.Replica, m.cells[i].Seq-1
		if v[a] = min(v[a], below); v[a] == 0 {
			delete(v, a)
		}
	}
}

func TombstoneKey(r Ref) []byte { return KeyAt(atTombstone, r) }

// IsTombstone reports whether an entity is deleted. Edits without a generation cell also count: once the vector covers them,
// their entity must have been deleted and purged.
func (e *Entity) IsTombstone() bool {
	if e.Generation() > 0 {
		return !e.Alive()
	}
	return len(e.Cells) > 0 && !slices.ContainsFunc(e.Cells, func(c Cell) bool { return c.Generation == 0 })
}

// reindexTombstone updates the tombstone index. It must run before storeHeld, which may clear t.Held[r].
func (t *Tx) reindexTombstone(r Ref) error {
	is := t.entities[r].IsTombstone()
	if !is && t.Held[r] == nil && !t.shownBefore[r].IsTombstone() {
		return nil
	}
	was, err := t.Get(TombstoneKey(r))
	switch {
	case is && was == nil:
		t.SetKey(TombstoneKey(r), []byte{})
	case !is && was != nil:
		t.DeleteKey(TombstoneKey(r))
	}
	return err
}

// eachTombstone calls fn for each committed tombstone until it returns false.
func (s *Store) eachTombstone(fn func(tombstone) bool) error {
	return s.read(func(txn Snapshot) error {
		it := txn.NewIterator(KeysOnly([]byte{atTombstone}))
		defer it.Close()
		for it.Rewind(); it.Valid(); it.Next() {
			r, _, ok := CutRef(it.Item().KeyCopy(nil)[1:])
			if !ok {
				continue
			}
			e, err := ReadEntity(txn, r)
			if err != nil {
				return err
			}
			if e.IsTombstone() && !fn(tombstone{r, e.Cells}) {
				return nil
			}
		}
		return nil
	})
}

// CountTombstones returns the number of tombstones that not all members have acknowledged yet.
func (s *Store) CountTombstones() (n int, err error) {
	if err := s.enter(); err != nil {
		return 0, err
	}
	defer s.leave()
	err = s.eachTombstone(func(tombstone) bool { n++; return true })
	return n, err
}

// AcknowledgeTombstones publishes which tombstones this replica has, so that all members can purge them. It excludes members
// that have lagged for longer than maxAbsence. Call it regularly; it writes only if something has changed.
func (s *Store) AcknowledgeTombstones(ctx context.Context, maxAbsence time.Duration) error {
	r := newRequest(func(t *Tx) error { return s.acknowledge(t, maxAbsence, false) })
	if err := s.enqueue(ctx, r); err != nil {
		return fmt.Errorf("acknowledge deletions: %w", err)
	}
	return nil
}

// purgeTombstones deletes the tombstones that all members have. Only the committer calls it.
func (s *Store) purgeTombstones() error {
	cut, err := s.purgeable()
	if err == nil && len(cut) > 0 { // a request that is applied but not yet committed may have revived an entity
		err = s.pipeline.drain()
	}
	for err == nil && len(cut) > 0 {
		var gone []Ref
		err = s.eachTombstone(func(m tombstone) bool {
			if m.covered(cut) {
				gone = append(gone, m.ref)
			}
			return len(gone) < purgeBatch
		})
		if err != nil || len(gone) == 0 {
			break
		}
		err = s.SubmitNow(func(t *Tx) error { return t.purge(gone) })
		s.log.Debug("tombstones purged", "entities", len(gone))
	}
	return err
}

// purgeable returns the vector that all members have acknowledged. While this replica lacks writes that a member made before
// acknowledging, the result is empty and purgeDue stays set, because those writes may admit another member. Writes of departed
// members are not awaited.
func (s *Store) purgeable() (cut Vector, err error) {
	err = s.read(func(txn Snapshot) error {
		t := s.NewTx(txn)
		all, err := s.members(t)
		if err != nil {
			return err
		}
		for _, n := range all.awaited() {
			if a := all[n]; a.seq > 0 && s.heads[a.replica].Seq < a.seq && !a.departed {
				return nil
			}
		}
		cut, s.purgeDue = all.acknowledgedByAll(), false
		return nil
	})
	return cut, err
}

// purge deletes entities without leaving tombstones.
func (t *Tx) purge(gone []Ref) error {
	for _, r := range gone {
		e, err := t.Entity(r)
		if err != nil {
			return err
		}
		for len(e.Cells) > 0 {
			if err := t.drop(r, e, len(e.Cells)-1); err != nil {
				return err
			}
		}
	}
	return nil
}

// drop deletes a cell without replacing it.
func (t *Tx) drop(r Ref, e *Entity, i int) error {
	c := e.Cells[i]
	e.Cells = slices.Delete(e.Cells, i, i+1)
	if h := t.Held[r]; h != nil {
		if i, ok := h.find(c.Field); ok && h.Cells[i].Compare(&c) == 0 {
			h.Cells = slices.Delete(h.Cells, i, i+1)
		}
	}
	t.refs[r] = struct{}{}
	t.DeleteKey(DotKey(r, &c))
	return t.account(r, &c, -1)
}
