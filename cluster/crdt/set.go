package crdt

import (
	"bytes"
	"crypto/sha256"
	"encoding/hex"
	"iter"
	"slices"
	"sort"
	"strings"
)

// A set is a field whose value is a set of strings that merges by element: an observed-remove set (Shapiro et al.,
// 2011). A removal undoes only the additions that its writer has seen.
//
// Each addition is a cell. The cell's field name consists of the set's name, setMark, and a hash of the element and the
// adding replica. The value is the element. The rank is odd, and grows with the replica's sequence number. A removal
// overwrites the cell with a greater rank, which is even. So no clock has a part in the result, and a replica's next
// addition wins even after the removal has been purged. Removals are purged like the tombstones of entities; see gc.go.
//
// The cells of a set with the flag Lasting belong to no generation: their Generation is 0. Deleting the entity removes
// the additions that the writer has seen. Any other addition stays in the deleted entity, is never purged, and applies
// if the entity is created again.
//
// A deletion that may be undone suspends the additions instead. A suspended element is not in the set, but is not
// purged either. Any removal of the element outranks the suspension, and is purged as usual. So the suspended elements
// are always those that a restore may bring back, however late it comes.
const setMark = "#"

// rankBits is the number of bits by which an addition's rank shifts its sequence number. That leaves room for the
// writes of one transaction, and for the steps below.
const rankBits = 16

// What a write adds to the rank of an addition. A removal wins over concurrent deletions, and over the restores that
// undo them.
const (
	deletionStep = 1
	restoreStep  = 2
	removalStep  = 1<<10 + 1
)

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
func (c *Cell) IsRemoval() bool { return c.InSet() && !c.IsAddition() }

// IsLasting reports whether the cell belongs to a set, and to no generation.
func (c *Cell) IsLasting() bool { return c.Generation == 0 && c.InSet() }

// IsSuspended reports whether the cell is a removal that [Tx.Resume] can undo.
func (c *Cell) IsSuspended() bool { return c.Suspended && c.IsLasting() && c.Rank%2 == 0 }

// HasEffectOf reports whether two cells of one field have the same value, and in a set are both additions or both
// removals.
func (c *Cell) HasEffectOf(o *Cell) bool {
	return bytes.Equal(c.Value, o.Value) && c.IsAddition() == o.IsAddition()
}

// Additions yields the additions to a set that no removal has undone. Several additions may have the same element.
func (e *Entity) Additions(set string) iter.Seq[*Cell] {
	return func(yield func(*Cell) bool) {
		cells := e.cellsOf(set)
		for i := range cells {
			if c := &cells[i]; c.Rank%2 == 1 && !yield(c) {
				return
			}
		}
	}
}

// cellsOf returns the additions and removals of a set, which are adjacent in e.Cells.
func (e *Entity) cellsOf(set string) []Cell {
	isBefore := func(field string) bool {
		rest, isLonger := strings.CutPrefix(field, set)
		return field < set || (isLonger && rest < setMark)
	}
	first := sort.Search(len(e.Cells), func(i int) bool { return !isBefore(e.Cells[i].Field) })
	cells := e.Cells[first:]

	isInSet := func(field string) bool {
		rest, isLonger := strings.CutPrefix(field, set)
		return isLonger && strings.HasPrefix(rest, setMark)
	}
	return cells[:sort.Search(len(cells), func(i int) bool { return !isInSet(cells[i].Field) })]
}

// Elements returns the elements of a set, sorted; nil: none.
func (e *Entity) Elements(set string) (all []string) {
	for c := range e.Additions(set) {
		all = append(all, string(c.Value))
	}
	slices.Sort(all)
	return slices.Compact(all)
}

// SuspendedElements returns the suspended elements of a set, in any order and perhaps with repetitions.
func (e *Entity) SuspendedElements(set string) (all []string) {
	for i := range e.Cells {
		if c := &e.Cells[i]; c.IsSuspended() && BaseField(c.Field) == set {
			all = append(all, string(c.Value))
		}
	}
	return all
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

// Add adds an element to a set. It writes even if the set has the element, so that a concurrent removal does not undo
// this addition.
func (t *Tx) Add(r Ref, set, element string) error {
	return t.add(r, set, element, element, func(c *Cell) bool { return string(c.Value) == element })
}

// PutOnly makes a set have one element, or none if the element is "". It writes nothing if that is the case already. A
// replica uses the same cell for all elements, so the entity does not grow with each call.
func (t *Tx) PutOnly(r Ref, set, element string) error {
	e, err := t.Entity(r)
	if err != nil || slices.Equal(e.Elements(set), []string{element}) {
		return err
	} else if element == "" {
		return t.PutElements(r, set)
	}
	return t.add(r, set, "", element, func(*Cell) bool { return true })
}

// add writes an addition to this replica's cell with the given key, and removes the other additions that it replaces.
func (t *Tx) add(r Ref, set, key, element string, replaces func(*Cell) bool) error {
	field := elementField(t.Replica, set, key)
	if err := t.removeIf(r, set, func(c *Cell) bool { return replaces(c) && c.Field != field }); err != nil {
		return err
	}
	if err := t.takeSeq(); err != nil {
		return err
	}
	rank := t.seq << rankBits
	if old := t.entities[r].Get(field); old != nil {
		rank = max(rank, old.Rank+1)
	}
	return t.Write(r, Cell{Field: field, Rank: rank | 1, Value: []byte(element)})
}

// elementField returns the name of the cell in which a replica adds the elements with a key to a set.
func elementField(writer ReplicaID, set, key string) string {
	sum := sha256.Sum256(append(writer[:], key...))
	return set + setMark + hex.EncodeToString(sum[:12])
}

// Remove removes elements from a set. It skips those that the set does not have.
func (t *Tx) Remove(r Ref, set string, elements ...string) error {
	return t.removeElements(r, set, hasValueIn(elements))
}

// hasValueIn returns a function that reports whether a cell adds or removes one of the elements.
func hasValueIn(elements []string) func(*Cell) bool {
	sorted := slices.Sorted(slices.Values(elements))
	return func(c *Cell) bool {
		_, found := slices.BinarySearch(sorted, string(c.Value))
		return found
	}
}

// PutElements makes a set have exactly the given elements. It writes only the differences, so concurrent changes of
// other elements stay.
func (t *Tx) PutElements(r Ref, set string, elements ...string) error {
	stays := hasValueIn(elements)
	err := t.Unlimited(func() error { // merges may have left any number of elements
		return t.removeElements(r, set, func(c *Cell) bool { return !stays(c) })
	})
	for _, element := range elements {
		if err == nil && !t.entities[r].Has(set, element) {
			err = t.Add(r, set, element)
		}
	}
	return err
}

// removeElements removes the elements whose additions match. It also writes the earlier removals of those elements
// again, at the same rank, if other gateways wrote them. Such a removal may be a thief's, which the next base drops.
// The addition that the thief has removed would then bring the element back.
func (t *Tx) removeElements(r Ref, set string, match func(*Cell) bool) error {
	e, err := t.Entity(r)
	if err != nil {
		return err
	}
	var removed []string
	for c := range e.Additions(set) {
		if match(c) {
			removed = append(removed, string(c.Value))
		}
	}
	if len(removed) == 0 {
		return nil
	}
	isRemoved := hasValueIn(removed)
	for _, c := range e.cellsOf(set) { // Write replaces the cell in its place
		if c.Rank%2 == 1 || !isRemoved(&c) {
			continue
		}
		own, err := t.wrote(r, &c)
		if err == nil && !own {
			err = t.Write(r, Cell{Field: c.Field, Generation: c.Generation, Rank: c.Rank, Value: c.Value})
		}
		if err != nil {
			return err
		}
	}
	return t.removeIf(r, set, match)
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
		removal := Cell{Field: c.Field, Generation: c.Generation, Rank: c.Rank + removalStep, Value: c.Value}
		if err := t.Write(r, removal); err != nil {
			return err
		}
	}
	return nil
}

// removeLasting removes or suspends the additions to the lasting sets of an entity that is being deleted.
func (t *Tx) removeLasting(r Ref, e *Entity, suspend bool) error {
	for _, c := range e.Cells { // Write replaces the cell in its place
		if !c.IsLasting() || !c.IsAddition() {
			continue
		}
		removal := Cell{Field: c.Field, Rank: c.Rank + deletionStep, Value: c.Value, Suspended: suspend}
		if err := t.Write(r, removal); err != nil {
			return err
		}
	}
	return nil
}

// Resume makes the suspended elements of a set its elements again. Unlike Add, it loses to a concurrent removal of an
// element.
func (t *Tx) Resume(r Ref, set string) error {
	return t.endSuspension(r, restoreStep-deletionStep, func(c *Cell) bool { return BaseField(c.Field) == set })
}

// DropSuspended turns the suspended elements of an entity into removals, which are then purged. It loses to a
// concurrent Resume.
func (t *Tx) DropSuspended(r Ref) error {
	return t.endSuspension(r, 0, func(*Cell) bool { return true })
}

// endSuspension overwrites the suspended cells that match, and adds step to their ranks.
func (t *Tx) endSuspension(r Ref, step uint64, match func(*Cell) bool) error {
	e, err := t.Entity(r)
	if err != nil {
		return err
	}
	for _, c := range e.Cells { // Write replaces the cell in its place
		if !c.IsSuspended() || !match(&c) {
			continue
		}
		if err := t.Write(r, Cell{Field: c.Field, Rank: c.Rank + step, Value: c.Value}); err != nil {
			return err
		}
	}
	return nil
}
