package cluster

import (
	"bytes"
	"cmp"
	"errors"
	"slices"
	"strings"

	"gatemesh/cluster/crdt"
	"gatemesh/internal/fault"
)

// A gateway that returns after the others have stopped waiting for it may bring back what they have removed meanwhile; see
// package crdt. So whoever merges its writes takes back what they would grant, in the same transaction, and writes a
// record whose cells grant it again. Everything else that the gateway has written applies.
//
//	the late write                         what takes it back
//	creates a device, user or rule         the object is disabled, by a copy as in dropped_kept.go
//	creates a network or a credential      the object is deleted
//	adds an element that gives access      the element is removed
//	lifts a restriction                    a copy of the restriction
//	loosens a value                        the stricter value is written again

// mayHold implements [crdt.Schema.MayHold]. Only what administrators write is held back.
func mayHold(r ref) bool {
	k := kindOf(r)
	return k != &unknownKind && !k.automatic && k.flags&unreviewed == 0
}

// disablingField returns the set that can disable the entities of a kind.
func (k *kind) disablingField() (field, bool) {
	i := slices.IndexFunc(k.fields, func(f field) bool { return f.disabledBy != "" })
	if i < 0 {
		return field{}, false
	}
	return k.fields[i], true
}

func canBeDisabled(r ref) bool {
	_, ok := kindOf(r).disablingField()
	return ok
}

// givesAccess reports whether the elements of a set give access, by the declaration of its field.
func givesAccess(r ref, set string) bool {
	return kindOf(r).field(set).flags&(public|revokes|narrows) == public|revokes
}

// isLastingRevocation implements [crdt.Schema.Revokes]. Credentials do not count: they end by themselves, and no other
// gateway can add the same one.
func isLastingRevocation(r ref, c *cell) bool {
	if !mayHold(r) || kindOf(r).NotRestored {
		return false
	}
	if isDeletion(*c) {
		return canBeDisabled(r) || hasFlag(r, existence, grants)
	}
	return c.IsRemoval() && givesAccess(r, c.Field)
}

// holdLate implements [crdt.Schema.Hold].
func holdLate(t *crdt.Tx, r ref, was *entity) error {
	err := t.Unlimited(func() error { return (&tx{Tx: t}).holdChanges(r, was) })

	// Nothing can overwrite a forged cell, or write what an older member would misread. Neither may stop replication.
	if _, refused := errors.AsType[*fault.Error](err); refused || errors.Is(err, crdt.ErrForged) {
		return nil
	}
	return err
}

func (t *tx) holdChanges(r ref, was *entity) error {
	is := t.Stored(r).Clone()
	if is.IsTombstone() || (was.Alive() && !is.Alive()) {
		return nil
	}

	created := is.Alive() && is.Generation() > was.Generation()
	switch {
	case created && !was.Alive() && canBeDisabled(r):
		return t.holdDisabled(r, is)

	case created && !was.Alive() && hasFlag(r, existence, grants):
		return t.holdDeleted(r, is)

	case created && canBeDisabled(r) && isAnotherObject(r, was, is):
		if err := t.holdDisabled(r, is); err != nil {
			return err
		}
	}
	return t.holdEdits(r, was, is)
}

// isAnotherObject reports whether a creation has replaced an entity by one that other people or machines can use. That is
// not so if both sides have added the same rule.
func isAnotherObject(r ref, was, is *entity) bool {
	return slices.ContainsFunc(is.Cells, func(c cell) bool {
		return c.Field != existence && !c.InSet() && hasFlag(r, c.Field, revokes) && !bytes.Equal(c.Value, was.Value(c.Field))
	})
}

func heldRecord(r ref) droppedRecord {
	return droppedRecord{Ref: []byte(r), Final: true, Cause: causeHeld}
}

// holdDisabled disables a new entity.
func (t *tx) holdDisabled(r ref, is *entity) error {
	f, _ := kindOf(r).disablingField()
	if is.Has(f.name, f.disabledBy) {
		return nil
	}

	creation := is.Get(existence)
	d := heldRecord(r)
	d.Created = true
	restriction := cell{Field: f.name, Rank: creation.Generation, Value: []byte(f.disabledBy)} // one copy for each creation
	if err := t.restrictAgain(&d, &restriction, creation); err != nil {
		return err
	}
	return t.listHeld(d)
}

// restrictAgain writes a copy of a restriction that the write "by" has ended, and adds its undoing to a record.
func (t *tx) restrictAgain(d *droppedRecord, restriction, by *cell) error {
	r, kept := ref(d.Ref), copyOf(restriction)
	if t.Stored(r).Get(kept.Field) != nil { // another member has written it, and an administrator may have undone it
		return nil
	}
	if err := t.Write(r, kept); err != nil {
		return err
	}
	d.add(undoing(*t.Stored(r).Get(kept.Field), by))
	return nil
}

// holdDeleted deletes a new entity that cannot be disabled.
func (t *tx) holdDeleted(r ref, is *entity) error {
	d := heldRecord(r)
	for _, c := range is.Cells {
		if !c.IsLasting() {
			c.Generation += 2 // above the deletion
		}
		d.add(c)
	}
	if err := t.Delete(r); err != nil {
		return err
	}
	return t.listHeld(d)
}

// holdEdits takes back the differences between two states of an entity that give access.
func (t *tx) holdEdits(r ref, was, is *entity) error {
	d := heldRecord(r)
	for _, c := range is.Cells {
		if earlier := was.Get(c.Field); c.Field == existence || c.IsRemoval() || (earlier != nil && earlier.HasEffectOf(&c)) {
			continue
		}

		hold := t.holdValue
		if c.InSet() {
			hold = t.holdAddition
		}
		if err := hold(&d, was, is, c); err != nil {
			return err
		}
	}

	for _, c := range was.Cells {
		if now := is.Get(c.Field); !c.IsAddition() || (now != nil && now.HasEffectOf(&c)) {
			continue
		}
		if err := t.holdLifting(&d, was, is, c); err != nil {
			return err
		}
	}
	return t.listHeld(d)
}

// holdAddition removes a new element if it gives access.
func (t *tx) holdAddition(d *droppedRecord, was, is *entity, c cell) error {
	r, set := ref(d.Ref), crdt.BaseField(c.Field)
	if was.Has(set, string(c.Value)) || hasFlag(r, c.Field, narrows) {
		return nil
	}

	if !givesAccess(r, set) {
		without := &entity{Cells: filter(is.Cells, func(o cell) bool { return !o.IsAddition() || !bytes.Equal(o.Value, c.Value) })}
		if change, err := t.changeOf(r, set, without, is); err != nil || change == nil || !change.loosens() {
			return err
		}
	}

	if err := t.Remove(r, set, string(c.Value)); err != nil {
		return err
	}
	if removal := t.Stored(r).Get(c.Field); removal != nil {
		d.add(undoing(*removal, &c))
	}
	return nil
}

// holdLifting writes a copy of an addition that has ended, if the entity allows more without its element.
func (t *tx) holdLifting(d *droppedRecord, was, is *entity, c cell) error {
	r, set := ref(d.Ref), crdt.BaseField(c.Field)
	if givesAccess(r, set) || t.Stored(r).Has(set, string(c.Value)) {
		return nil
	}

	// The write has decided a conflict in favour of the addition; see added_again.go.
	if set == fieldRemovedParts {
		rules, part := kindOf(r).removal, string(c.Value)
		if rules == nil || !containsSorted(rules.addedAgain(was), part) || !containsSorted(rules.parts(is), part) {
			return nil
		}
		return t.restrictAgain(d, &c, cmp.Or(is.Get(c.Field), &cell{}))
	}

	with := is.Clone()
	stillThere := copyOf(&c)
	stillThere.Generation = is.Generation()
	with.Merge(stillThere)
	change, err := t.changeOf(r, set, with, is)
	if err != nil {
		return err
	}

	// A field with a protection may have got a stricter element in place of this one.
	loosens := hasFlag(r, set, narrows) && hasFlag(r, set, revokes)
	if change != nil {
		loosens = change.loosens()
	}
	if !loosens {
		return nil
	}

	by := is.Get(c.Field)
	if by == nil { // the removal is purged
		by = &cell{}
	}
	return t.restrictAgain(d, &c, by)
}

// holdValue overwrites a new value that allows more than the earlier one.
func (t *tx) holdValue(d *droppedRecord, was, is *entity, c cell) error {
	r := ref(d.Ref)
	stricter, err := t.stricterValue(r, was, is, &c)
	if err != nil || bytes.Equal(stricter, c.Value) {
		return err
	}
	if err := t.Put(r, c.Field, stricter); err != nil {
		return err
	}

	c.Stamp.Time++ // a record does not list a write that the present value has seen
	d.add(c)
	return nil
}

// stricterValue returns the value of a new cell without what it allows beyond the earlier state of its entity.
func (t *tx) stricterValue(r ref, was, is *entity, c *cell) ([]byte, error) {
	if hasFlag(r, c.Field, grants) {
		had, has := strings.Fields(string(was.Value(c.Field))), strings.Fields(string(c.Value))
		if both := filter(has, func(entry string) bool { return slices.Contains(had, entry) }); len(both) < len(has) {
			return []byte(strings.Join(both, " ")), nil
		}
		return c.Value, nil
	}

	change, err := t.changeOf(r, c.Field, was, is)
	if err != nil || change == nil || !change.loosens() {
		return c.Value, err
	}

	stricter := change.Keeping(change.value, change.to, change.Loosened(change.value, change.to))
	if earlier := was.Get(c.Field); earlier != nil && stricter == change.value {
		return earlier.Value, nil // the protection may compare only a part of it
	}
	return []byte(stricter), nil
}

// listHeld writes a record unless it is empty. There is no limit to these records: each stands for a member's write.
func (t *tx) listHeld(d droppedRecord) error {
	if len(d.Cells) == 0 {
		return nil
	}
	_, err := t.list(d)
	return err
}

// creationTexts describes an entity that was created and is disabled, as far as that can be shown.
func (d *droppedRecord) creationTexts(e *entity) []string {
	lines := []string{ChangeAdded}
	for _, c := range e.Cells {
		shown := hasFlag(ref(d.Ref), c.Field, public) && !hasFlag(ref(d.Ref), c.Field, unaudited|unreviewed)
		if shown && len(c.Value) > 0 && c.Field != existence && !c.IsRemoval() && !isCopy(&c) {
			lines = append(lines, d.changeText(&c))
		}
	}
	return lines
}
