package crdt

import (
	"crypto/sha256"
	"encoding/hex"
	"iter"
	"slices"
	"strings"
)

// A set is a field whose value is a set of strings that merges by element: an observed-remove set (Shapiro et al., 2011). A removal
// undoes only the additions that its writer has seen.
//
// Each addition is a cell. The cell's field name consists of the set's name, setMark, and a hash of the element and the adding
// replica. The value is the element. The rank is odd, and grows with the replica's sequence number. A removal overwrites the cell with
// the next rank, which is even. So no clock has a part in the result, and a replica's next addition wins even after the removal has
// been purged. Removals are purged like the tombstones of entities; see gc.go.
const setMark = "#"

// BaseField returns the name of the set to which a field belongs, or else the field's own name.
func BaseField(field string) string {
	name, _, _ := strings.Cut(field, setMark)
	return name
}

// InSet reports whether the cell adds an element to a set, or removes an element.
func (c *Cell) InSet() bool { return strings.Contains(c.Field, setMark) }

// IsAddition reports whether the cell adds an element to a set.
func (c *Cell) IsAddition() bool { return c.Rank%2 == 1 && c.InSet() }

// IsRemoval reports whether the cell undoes an addition to a set.
func (c *Cell) IsRemoval() bool { return c.Rank%2 == 0 && c.InSet() }

// Additions yields the additions to a set that no removal has undone. Several additions may have the same element.
func (e *Entity) Additions(set string) iter.Seq[*Cell] {
	return func(yield func(*Cell) bool) {
		for i := range e.Cells {
			c := &e.Cells[i]
			if c.Rank%2 == 1 && strings.HasPrefix(c.Field, set) && strings.HasPrefix(c.Field[len(set):], setMark) && !yield(c) {
				return
			}
		}
	}
}

// Elements returns the elements of a set, sorted; nil: none.
func (e *Entity) Elements(set string) (all []string) {
	for c := range e.Additions(set) {
		all = append(all, string(c.Value))
	}
	slices.Sort(all)
	return slices.Compact(all)
}

// Has reports whether a set has an element.
func (e *Entity) Has(set, element string) bool {
	for c := range e.Additions(set) {
		if string(c.Value) == element {
			return true
		}
	}
	return false
}

// Add adds an element to a set. It writes even if the set has the element, so that a concurrent removal does not undo this addition.
func (t *Tx) Add(r Ref, set, element string) error {
	sum := sha256.Sum256(append(t.Replica[:], element...))
	field := set + setMark + hex.EncodeToString(sum[:12])
	// The new addition replaces the earlier ones, which would otherwise pile up.
	if err := t.removeIf(r, set, func(c *Cell) bool { return string(c.Value) == element && c.Field != field }); err != nil {
		return err
	}
	if err := t.takeSeq(); err != nil {
		return err
	}
	rank := t.seq << 16 // leaves room for the writes of one transaction
	if old := t.entities[r].Get(field); old != nil {
		rank = max(rank, old.Rank+1)
	}
	return t.Write(r, Cell{Field: field, Rank: rank | 1, Value: []byte(element)})
}

// Remove removes elements from a set. It skips those that the set does not have.
func (t *Tx) Remove(r Ref, set string, elements ...string) error {
	return t.removeIf(r, set, func(c *Cell) bool { return slices.Contains(elements, string(c.Value)) })
}

// PutElements makes a set have exactly the given elements. It writes only the differences, so concurrent changes of other elements
// stay.
func (t *Tx) PutElements(r Ref, set string, elements ...string) error {
	err := t.removeIf(r, set, func(c *Cell) bool { return !slices.Contains(elements, string(c.Value)) })
	for _, element := range elements {
		if err == nil && !t.entities[r].Has(set, element) {
			err = t.Add(r, set, element)
		}
	}
	return err
}

// removeIf undoes the additions to a set that match.
func (t *Tx) removeIf(r Ref, set string, match func(*Cell) bool) error {
	e, err := t.Entity(r)
	if err != nil {
		return err
	}
	for c := range e.Additions(set) { // Write replaces the cell in its place
		if !match(c) {
			continue
		}
		if err := t.Write(r, Cell{Field: c.Field, Generation: c.Generation, Rank: c.Rank + 1, Value: c.Value}); err != nil {
			return err
		}
	}
	return nil
}

// settleLostElement handles a cell of a set that a concurrent write has replaced, and reports whether the loss needs no conflict. An
// entity may have been deleted and created again, or created twice, by a writer who had not seen the cell. The cell is then copied to
// the new generation if it is a restriction, or if the new generation has an earlier state of the same addition. The copy keeps its
// field name and rank, so all replicas make the same copy, and one removal undoes all copies.
func (t *Tx) settleLostElement(l PlacedCell, e *Entity) (settled bool, err error) {
	c, current := l.Cell, e.Get(l.Cell.Field)
	switch restricts := c.IsAddition() && t.schema.Kinds.Of(l.Ref).has(c.Field, Restricts); {
	case current != nil && current.Rank >= c.Rank:
		return true, nil
	case e.Alive() && (current != nil || restricts):
		return true, t.Write(l.Ref, Cell{Field: c.Field, Rank: c.Rank, Value: c.Value, Supersedes: c.History()})
	}
	return c.IsRemoval() || e.Has(BaseField(c.Field), string(c.Value)), nil
}
