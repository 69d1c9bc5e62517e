package crdt

import (
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"gatemesh/internal/epoch"
)

// The writes of two replicas to one entity always fit together, but those of very many may not. Such an entity is
// unmerged, and must not hold up the others. For a while the replica skips its cells and merges all other cells. The
// vector stays below the skipped cells, so peers keep sending them, and after the pause the replica tries again.
//
// A restart forgets which entities are unmerged, and the next delta finds them again.

// unmergedPause is how long the cells of an unmerged entity are skipped.
const unmergedPause = 10 * time.Second

// entityTooLargeError says that one entity exceeds maxMergedEntity. It wraps ErrTooLarge.
type entityTooLargeError struct {
	ref  Ref
	size int
}

func (e *entityTooLargeError) Error() string {
	return fmt.Sprintf("%s of %d bytes %v: at most %d", e.ref.Kind(), e.size, ErrTooLarge, maxMergedEntity)
}

func (e *entityTooLargeError) Unwrap() error { return ErrTooLarge }

// unmergedEntities holds the entities that are unmerged. Only the committer changes byRef.
type unmergedEntities struct {
	mu    sync.RWMutex // guards the fields below; the committer reads byRef without it
	byRef map[Ref]*unmergedEntity
	// received is what the vector would be without the unmerged entities. It is nil while there are none.
	received Vector
}

// unmergedEntity is an entity of which this replica lacks cells that it has received.
type unmergedEntity struct {
	// lacks has, for each replica, the first write with such a cell. It is below the vector only once a later delta has
	// brought the cell again.
	lacks Vector
	// skipUntil is the monotonic time at which the pause ends. It is zero once a delta has been allowed to try again.
	skipUntil time.Time
	// secrets are those of the renewals that the replica had entered when the pause began.
	secrets []epoch.Secret
}

func (u *unmergedEntity) lack(c *Cell) {
	if first, known := u.lacks[c.Stamp.Replica]; !known || c.Seq < first {
		u.lacks[c.Stamp.Replica] = c.Seq
	}
}

// Unmerged returns the entities whose received cells do not fit into the store, sorted. Such an entity may lack a
// restriction, so it must grant nothing. It is reported as changed when it enters or leaves the list.
func (s *Store) Unmerged() []Ref {
	s.unmerged.mu.RLock()
	defer s.unmerged.mu.RUnlock()
	return slices.Sorted(maps.Keys(s.unmerged.byRef))
}

// IsUnmerged reports whether [Store.Unmerged] lists an entity.
func (s *Store) IsUnmerged(r Ref) bool {
	s.unmerged.mu.RLock()
	defer s.unmerged.mu.RUnlock()
	return s.unmerged.byRef[r] != nil
}

// beginPause makes an entity unmerged, and starts to skip its cells.
func (s *Store) beginPause(t *Tx, r Ref) error {
	e, err := t.Entity(r)
	if err != nil {
		return err
	}

	epochs, err := ReadEpochs(t)
	if err != nil {
		return err
	}

	u := s.unmerged.byRef[r]
	if u == nil {
		u = &unmergedEntity{}
		s.unmerged.mu.Lock()
		s.unmerged.byRef[r] = u
		s.unmerged.mu.Unlock()
		s.log.Error("cannot merge the changes of an object: together they are too large",
			"kind", r.Kind(), "hint", "`gatemesh status` names it")
	}
	if u.skipUntil.IsZero() {
		u.lacks = Vector{}
	}
	u.skipUntil = s.clock.monotonic().Add(unmergedPause)
	u.secrets = epochs.secrets

	// Drop the elements that incomplete deltas have brought. They could not be purged, so they would keep the entity full
	// even after an administrator has emptied it, or their sender has purged them.
	gone := map[string]bool{}
	for i := range e.Cells {
		c := &e.Cells[i]
		covered, err := t.isCovered(c)
		if err != nil {
			return err
		}

		if c.InSet() && !covered {
			gone[c.Field] = true
			u.lack(c)
		}
	}
	t.Touch(r)
	return t.dropFields(r, gone)
}

// skips reports whether a received cell must be skipped, and then records that it is lacking.
func (all *unmergedEntities) skips(c *PlacedCell) bool {
	u := all.byRef[c.Ref]
	if u == nil || u.skipUntil.IsZero() {
		return false
	}

	u.lack(&c.Cell)
	return true
}

// endPauses lets new deltas try the entities whose pause is over, and reports whether there are any.
func (s *Store) endPauses() (ended bool) {
	for _, u := range s.unmerged.byRef {
		if u.skipUntil.IsZero() || s.clock.monotonic().Before(u.skipUntil) {
			continue
		}

		u.skipUntil = time.Time{}
		s.incoming = incomingDeltas{} // these have skipped cells, so they must not advance the vector
		ended = true
	}
	return ended
}

// capped returns how far the vector's entry of a replica may advance towards seq.
func (all *unmergedEntities) capped(id ReplicaID, seq uint64) uint64 {
	for _, u := range all.byRef {
		if first, lacks := u.lacks[id]; lacks && !u.skipUntil.IsZero() {
			seq = min(seq, first-1)
		}
	}
	return seq
}

// hasPassed reports whether only a pause keeps the vector below a write that a delta has already covered. A full sync could
// not advance the vector either, so it waits for the end of the pause.
func (all *unmergedEntities) hasPassed(id ReplicaID, seq uint64) bool {
	all.mu.RLock()
	defer all.mu.RUnlock()
	return all.capped(id, seq) < seq && all.received[id] >= seq
}

// noteReceived records the vector of a delta that has been merged.
func (all *unmergedEntities) noteReceived(to Vector) {
	all.mu.Lock()
	defer all.mu.Unlock()
	if len(all.byRef) == 0 {
		all.received = nil
		return
	}

	if all.received == nil {
		all.received = Vector{}
	}
	for id, seq := range to {
		all.received[id] = max(all.received[id], seq)
	}
}

// HasReceived reports whether the store has all writes up to v, apart from the cells of unmerged entities.
func (s *Store) HasReceived(txn Snapshot, v Vector) (bool, error) {
	for id, seq := range v {
		head, err := txn.Get(HeadKey(id))
		if err != nil {
			return false, err
		}

		s.unmerged.mu.RLock()
		received := s.unmerged.received[id]
		s.unmerged.mu.RUnlock()
		if max(DecodeHead(head).Seq, received) < seq {
			return false, nil
		}
	}
	return true, nil
}

// forgetMerged takes the entities off the list whose lacking cells the vector now covers.
func (s *Store) forgetMerged() error {
	if len(s.Unmerged()) == 0 {
		return nil
	}

	var merged []Ref // outlasts a run of the transaction that is discarded
	return s.receive(func(t *Tx) error {
		for r, u := range s.unmerged.byRef {
			ok, err := u.isMerged(t)
			if err != nil {
				return err
			}

			if ok {
				merged = append(merged, r)
			}
		}

		for _, r := range merged {
			if _, err := t.Entity(r); err != nil {
				return err
			}

			s.unmerged.mu.Lock()
			delete(s.unmerged.byRef, r)
			s.unmerged.mu.Unlock()
			t.Touch(r)
		}
		return nil
	})
}

func (u *unmergedEntity) isMerged(t *Tx) (bool, error) {
	if !u.skipUntil.IsZero() {
		return false, nil
	}

	// A renewal may have dropped the lacking cells for good. If a member sends them again, another pause begins.
	epochs, err := ReadEpochs(t)
	if err != nil {
		return false, err
	}

	if !slices.Equal(epochs.secrets, u.secrets) {
		return true, nil
	}

	for id, first := range u.lacks {
		if h, err := t.head(id); err != nil || h.Seq < first {
			return false, err
		}
	}
	return true, nil
}
