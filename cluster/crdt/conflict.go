package crdt

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
)

// A conflict records a write that was overwritten by a concurrent write. The replica that merges both writes stores the
// conflict in the same transaction, as an entity whose ID is a hash of the lost cell. So all replicas that detect the
// conflict create the same entity. The entity's generation is 1 while the conflict is listed. Resolving or dropping the
// conflict sets the generation to 2 for good, so a late copy of the lost cell cannot list the conflict again.
//
// A replica keeps a cell until it merges a cell that replaces it. At that point either the new cell's writer had seen
// the old cell, or the replica lists a conflict. So a conflict is missed only if every replica that had the old cell is
// lost.

const (
	FieldLost = "lost"
	// MaxConflicts limits the number of listed conflicts; the oldest are dropped.
	MaxConflicts = 1000
	// maxLost is the largest lost cell, in bytes, that a conflict stores in full. Larger cells are stored without their
	// value.
	maxLost = MaxValue - 1024
)

// wireLostWrite is the value of FieldLost in CBOR.
type wireLostWrite struct {
	_       struct{} `cbor:",toarray"`
	Kind    string
	ID      []byte
	Cell    []byte
	Omitted bool // the cell's value was too large
}

// noteLosses is called after cell c was merged, and adds to t.losses each write that lost to a concurrent write. The
// loser is either a cell that c replaced, or c itself. The parameter e is the entity after the merge. The parameters
// taken and gone are the results of Entity.Merge. In a set, only an addition that arrives after the deletion of its
// entity counts as lost.
func (t *Tx) noteLosses(r Ref, e *Entity, c Cell, taken bool, gone []Cell) {
	kind := t.schema.Kinds.Of(r)
	for i := range gone {
		if kind.has(gone[i].Field, ListConflicts) && !gone[i].InSet() && !c.Saw(&gone[i]) {
			t.losses = append(t.losses, PlacedCell{r, gone[i]})
		}
	}
	if taken && c.IsAddition() && e.Generation() > 0 && !e.Alive() && kind.has(c.Field, ListConflicts) {
		t.losses = append(t.losses, PlacedCell{r, c})
	}
	if taken || !kind.has(c.Field, ListConflicts) || c.InSet() {
		return
	}
	by := e.Get(c.Field)
	if c.Generation < e.Generation() {
		by = e.Get("")
	}
	if by != nil && !bytes.Equal(by.Raw, c.Raw) && !by.Saw(&c) {
		t.losses = append(t.losses, PlacedCell{r, c})
	}
}

// listConflicts lists the collected losses whose value differs from the current one.
func (t *Tx) listConflicts() error {
	losses := t.losses
	t.losses = nil
	for _, l := range losses {
		e, err := t.Entity(l.Ref)
		if err != nil {
			return err
		}
		current := e.Get(l.Cell.Field)
		settled := current != nil && current.HasEffectOf(&l.Cell)
		if l.Cell.IsLasting() {
			settled = e.Alive() || current == nil || current.IsRemoval()
		}
		if settled {
			continue
		}
		if err := t.ListConflict(l); err != nil {
			return err
		}
	}
	return nil
}

func conflictRef(r Ref, c *Cell) Ref {
	h := sha256.New()
	h.Write([]byte(r))
	h.Write(c.Raw)
	return RefOf(KindConflict, h.Sum(nil)[:16])
}

// ListConflict lists a lost write unless it was listed before.
func (t *Tx) ListConflict(l PlacedCell) error {
	at := conflictRef(l.Ref, &l.Cell)
	e, err := t.Entity(at)
	if err != nil || len(e.Cells) > 0 {
		return err
	}
	w := wireLostWrite{Kind: l.Ref.Kind(), ID: l.Ref.ID(), Cell: l.Cell.Raw}
	if len(l.Cell.Raw) > maxLost {
		bare := l.Cell
		bare.Value = nil
		bare = bare.Encoded()
		w.Cell = bare.Raw
		w.Omitted = true
	}
	value, err := Encoder.Marshal(w)
	if err != nil {
		return fmt.Errorf("encode conflict: %w", err)
	}
	if err := t.Write(at, Cell{Generation: 1}); err != nil {
		return err
	}
	return t.Put(at, FieldLost, value)
}

// LostWrite is a stored conflict.
type LostWrite struct {
	PlacedCell
	Omitted bool
}

// DecodeConflict reads a conflict; ok is false if it is malformed or no longer listed.
func DecodeConflict(e *Entity) (l LostWrite, ok bool) {
	var w wireLostWrite
	if !e.Alive() || Decoder.Unmarshal(e.Value(FieldLost), &w) != nil {
		return l, false
	}
	if len(w.Kind) == 0 || len(w.Kind) > maxKind || len(w.ID) == 0 || len(w.ID) > MaxID {
		return l, false
	}
	c, err := decodeCell(w.Cell)
	l = LostWrite{PlacedCell{RefOf(w.Kind, w.ID), c}, w.Omitted}
	return l, err == nil
}

// countConflicts updates the number of listed conflicts.
func (t *Tx) countConflicts(r Ref) error {
	if r.Kind() != KindConflict || t.before[r].Alive() == t.entities[r].Alive() {
		return nil
	}
	n, err := ReadNumber(t, MetaConflicts)
	if err != nil {
		return err
	}
	if t.entities[r].Alive() {
		n++
	} else {
		n--
	}
	t.SetNumber(MetaConflicts, n)
	return nil
}

// trimConflicts drops the oldest conflicts beyond MaxConflicts.
func (s *Store) trimConflicts() error {
	if s.conflicts <= MaxConflicts {
		return nil
	}
	var old []PlacedCell
	err := s.read(func(txn Snapshot) error {
		return EachOf(txn, KindConflict, func(id []byte, e *Entity) error {
			if e.Alive() {
				l, _ := DecodeConflict(e)
				old = append(old, PlacedCell{RefOf(KindConflict, id), l.Cell})
			}
			return nil
		})
	})
	if err != nil || len(old) <= MaxConflicts {
		return err
	}
	slices.SortFunc(old, func(a, b PlacedCell) int {
		return bytes.Compare(append(a.Cell.Stamp.Append(nil), a.Ref...), append(b.Cell.Stamp.Append(nil), b.Ref...))
	})
	old = old[:len(old)-MaxConflicts]
	s.log.Warn("conflict list is full; dropping the oldest", "listed", MaxConflicts, "gone", len(old))
	return submitInBatches(s.SubmitNow, old, 512, func(t *Tx, c PlacedCell) error {
		if err := t.Delete(c.Ref); !errors.Is(err, ErrForged) {
			return err
		}
		return nil
	})
}
