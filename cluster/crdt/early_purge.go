package crdt

import (
	"bytes"
	"cmp"
	"slices"
	"sync"
)

// A removal from a set stays in its entity until all members have acknowledged it; see gc.go. So a set that is replaced
// again and again would outgrow any limit while one member is away. An entity therefore keeps only its newest removals,
// and purges the others early. A replica that has missed one of those learns that from Head.Purged, and drops the
// removed elements in a full sync; see fullsync.go.
//
// The choice depends only on the cells and on the vector. So replicas that have the same writes keep the same removals.

// maxRemovals limits the bytes of the removals that an entity keeps. It holds all that one change writes, so a connected
// replica needs no full sync.
const maxRemovals = 256 << 10

// purgeEarly purges the oldest removals of an entity that the transaction has read.
func (t *Tx) purgeEarly(r Ref) error {
	e := t.entities[r]
	if e.Size() <= maxRemovals {
		return nil
	}

	// While a base replaces the cells, the vector does not describe them.
	epochs, err := ReadEpochs(t)
	if err != nil || epochs.partial {
		return err
	}

	all, err := t.schema.AllPurgeEarly(t)
	if err != nil {
		return err
	}

	limit := maxRemovals
	if !all {
		// Some member keeps every removal. If this replica made room for more writes of its own, that member could not
		// merge them.
		if !t.merges {
			return nil
		}

		// Keep what that member keeps, as long as it fits.
		limit = maxMergedEntity
	}

	// Keep the newest removals that are within the limit, and that fit beside the cells which must stay.
	var purgeable []*Cell
	room := maxMergedEntity
	for i := range e.Cells {
		c := &e.Cells[i]
		ok, err := t.mayPurge(c)
		if err != nil {
			return err
		}

		if ok {
			purgeable = append(purgeable, c)
		} else {
			room -= len(c.Raw)
		}
	}
	room = min(room, limit)
	slices.SortFunc(purgeable, func(a, b *Cell) int {
		return cmp.Or(b.Stamp.Compare(a.Stamp), bytes.Compare(a.Raw, b.Raw))
	})

	gone := map[string]bool{}
	for _, c := range purgeable {
		room -= len(c.Raw)
		if room >= 0 {
			continue
		}

		gone[c.Field] = true
		if err := t.notePurged(c); err != nil {
			return err
		}
		if err := t.forgetAddition(r, c); err != nil {
			return err
		}
	}
	return t.dropFields(r, gone)
}

// forgetAddition deletes the addition that a removal has displaced. A renewal would otherwise bring the addition back, and
// nobody could send the removal again.
func (t *Tx) forgetAddition(r Ref, removal *Cell) error {
	// Else a thief could erase a restriction for good, by many removals.
	if !t.schema.Kinds.Of(r).has(removal.Field, Churns) {
		return nil
	}
	return t.setKeyIfChanged(displacedKey(r, removal.Field), nil)
}

// mayPurge reports whether a cell is a removal without which the vector alone keeps the element away.
func (t *Tx) mayPurge(c *Cell) (bool, error) {
	if !c.IsRemoval() || c.IsSuspended() {
		return false, nil
	}

	// Head.Purged can tell others only of writes that the vector covers.
	if covered, err := t.isCovered(c); err != nil || !covered {
		return false, err
	}

	// An addition that the vector does not cover may arrive again. Its rank has the number of its write, and its writer
	// is the replica from which the field's name is derived.
	for _, s := range c.Supersedes {
		h, err := t.head(s.Replica)
		if err != nil {
			return false, err
		}

		if h.Seq < c.Rank>>rankBits && c.Field == elementField(s.Replica, BaseField(c.Field), string(c.Value)) {
			return false, nil
		}
	}
	return true, nil
}

// dropFields deletes cells of an entity that the transaction has read. Unlike drop, it sets none aside: there is no
// limit to their number.
func (t *Tx) dropFields(r Ref, fields map[string]bool) error {
	if len(fields) == 0 {
		return nil
	}

	e := t.entities[r]
	for i := range e.Cells {
		if !fields[e.Cells[i].Field] {
			continue
		}
		if err := t.account(r, &e.Cells[i], -1); err != nil {
			return err
		}
	}
	e.Cells = slices.DeleteFunc(e.Cells, func(c Cell) bool { return fields[c.Field] })
	t.Touch(r)
	return nil
}

// largeEntities holds the entities that merges have left beyond maxRemovals. Their received removals can be purged only
// when the vector has advanced.
type largeEntities struct{ refs sync.Map }

// note adds the large entities that a merge has read.
func (l *largeEntities) note(t *Tx) {
	for r, e := range t.entities {
		if e.Size() > maxRemovals {
			l.refs.Store(r, nil)
		}
	}
}

// purgeLarge calls purgeEarly for the large entities. Each gets a transaction, which it may fill.
func (s *Store) purgeLarge() error {
	for key := range s.large.refs.Range {
		r := key.(Ref)
		err := s.receive(func(t *Tx) error {
			t.merges = true
			e, err := t.Entity(r)
			if err != nil {
				return err
			}

			// Another peer's delta may have brought removals that the vector does not cover yet.
			s.large.refs.Delete(r)
			for i := range e.Cells {
				covered, err := t.isCovered(&e.Cells[i])
				if err != nil {
					return err
				}

				if !covered {
					s.large.refs.Store(r, nil)
				}
			}
			return t.purgeEarly(r)
		})
		if err != nil {
			return err
		}
	}
	return nil
}
