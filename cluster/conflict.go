package cluster

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"slices"
	"strings"
	"time"

	"gatemesh/cluster/crdt"
	"gatemesh/cluster/model"
	"gatemesh/internal/epoch"
	"gatemesh/internal/fault"
	"gatemesh/internal/gateway"
)

// KindConflict is the Ref.Kind of a stored conflict.
const KindConflict = crdt.KindConflict

var _ = declareInternal(kind{name: KindConflict, flags: unreviewed, audit: func(rec *AuditRecord, _ []byte, _, _ *entity) {
	resolved := rec.Action == "remove"
	rec.Action = "resolve"
	rec.Changes = nil
	if !resolved {
		rec.Action = "" // log only resolutions; the actor did not cause the conflict
	}
}})

// Reason is the kind of a [Conflict].
type Reason string

const (
	Overwritten Reason = "overwritten" // another gateway wrote the field without having seen this write
	Deleted     Reason = "deleted"     // another gateway deleted the device without having seen this write
	Readdressed Reason = "readdressed" // an older device keeps the address; this one got a new one
	SameName    Reason = "same name"   // several devices have one name
	SameKey     Reason = "same key"    // several devices have one key, which is refused; see ErrSharedKey
	// another gateway added or restored the object without having seen its removal by hand; see added_again.go
	AddedAgain Reason = "added again"
	// the gateway that issued a renewal lacked this write, which may be forged; see dropped.go
	Dropped Reason = "dropped"
	// like Dropped, but the write is a restriction, and is in effect; the other side undoes it; see dropped_kept.go
	Kept Reason = "kept"
	// a gateway that the others had stopped waiting for has made this write, which would give access; see dropped_held.go
	Held Reason = "held"
	// a gateway has replaced its damaged store, whose last changes may be lost; see replaced_store.go
	StoreReplaced Reason = "store replaced"
)

// HasChanges reports whether the conflicts with this reason have Changes.
func (r Reason) HasChanges() bool { return r == Dropped || r == Kept || r == Held }

// Conflict describes a write that is not in effect as written. Typically it was lost because two gateways each wrote
// without seeing the other's change. See Reason for all cases.
type Conflict struct {
	ID     string // 32 hex digits; the same at every gateway
	Reason Reason
	Ref    Ref          // for SameName, Ref.ID is the name
	Name   string       // name of the device or gateway, or "" if it has none
	Field  string       // "name", "psk", "enabled", "value", "address", "public", "capacity"; "" for a whole entity
	Stands ConflictSide // the write in effect
	Other  ConflictSide // the lost write
	IDs    []string     // for SameName, the device keys
	// Changes describes each change that taking the other side would make; see Reason.HasChanges. It has no secret.
	Changes []string
	// Revokes says, for Dropped, that the write may have taken access away.
	Revokes bool

	renewal epoch.ID // for Dropped and Kept
	order   crdt.Stamp
	holders idList      // for SameKey, the devices of the two sides
	entity  ref         // for AddedAgain
	parts   []string    // likewise
	entries []listEntry // for a conflict within a list: the entry in effect, and the other entry
}

// ConflictSide describes one of the two writes in a conflict. The zero value means that the write does not exist or is
// unknown.
type ConflictSide struct {
	Text    string     // the value
	Secret  bool       // the value is a secret and left out
	Omitted bool       // the value was too large to keep
	Node    gateway.ID // writer
	At      time.Time  // by the writer's clock
}

// Conflicts returns all conflicts, the oldest first.
func (s *Store) Conflicts() ([]Conflict, error) { return s.sortedConflicts("") }

// ConflictsAbout returns the conflicts of one device, oldest first. Unlike Conflicts, it does not scan all names.
func (s *Store) ConflictsAbout(d model.Device) ([]Conflict, error) {
	all, err := s.sortedConflicts(d.Name)
	return slices.DeleteFunc(all, func(c Conflict) bool {
		return !slices.Contains(c.Devices(), model.KeyString(d.Key))
	}), err
}

// Devices returns the base64 keys of the devices involved in the conflict.
func (c Conflict) Devices() []string {
	if c.Ref.Kind == KindDevice && c.Reason != SameName {
		return []string{c.Ref.ID}
	}
	return c.IDs
}

func (s *Store) sortedConflicts(prefix string) (all []Conflict, err error) {
	err = s.View(func(txn snapshot) error {
		all, err = readConflicts(txn, prefix)
		return err
	})
	slices.SortFunc(all, func(a, b Conflict) int {
		return cmp.Or(a.order.Compare(b.order), strings.Compare(a.ID, b.ID))
	})
	return all, err
}

// readConflicts returns the conflicts, unsorted. The search for SameName conflicts is limited to names that begin with
// prefix.
func readConflicts(txn snapshot, prefix string) (all []Conflict, err error) {
	r := txn
	err = crdt.EachOf(txn, crdt.KindConflict, func(id []byte, e *entity) error {
		l, ok := crdt.DecodeConflict(e)
		if !ok {
			return nil
		}
		at, err := crdt.ReadEntity(r, l.Ref)
		if err != nil {
			return err
		}
		if c, shown := conflictOf(&l, hex.EncodeToString(id), at); shown {
			all = append(all, c)
		}
		return nil
	})
	if err != nil {
		return nil, err
	}
	names, err := sameNames(txn, prefix)
	if err != nil {
		return nil, err
	}
	lists, err := listConflicts(txn)
	if err != nil {
		return nil, err
	}
	keys, err := sharedKeys(txn)
	if err != nil {
		return nil, err
	}
	dropped, err := droppedConflicts(txn)
	if err != nil {
		return nil, err
	}
	stores, err := replacedStores(txn)
	if err != nil {
		return nil, err
	}
	again, err := addedAgainConflicts(txn)
	if err != nil {
		return nil, err
	}
	return slices.Concat(all, names, lists, keys, dropped, stores, again), nil
}

// conflictOf describes the conflict between a lost write and the current entity. The result "shown" is false if the
// lost value equals the current value.
func conflictOf(l *crdt.LostWrite, id string, e *entity) (c Conflict, shown bool) {
	if l.Ref == settingRef(model.SettingRequiredFormat) { // the greatest format stands, and nobody may choose another
		return c, false
	}

	c = Conflict{
		ID:     id,
		Reason: Overwritten,
		Ref:    currentRef(l.Ref, e),
		Name:   titleOf(l.Ref, e),
		Field:  labelOf(l.Ref, l.Cell.Field),
		Other:  sideOf(l.Ref, &l.Cell),
		order:  l.Cell.Stamp,
	}
	c.Other.Omitted = l.Omitted
	by := e.Get(l.Cell.Field)
	switch {
	case isCopy(&l.Cell): // its record lists it
		return c, false
	// the element applies again, or has been removed
	case l.Cell.IsLasting() && (e.Alive() || by == nil || by.IsRemoval()):
		return c, false
	case l.Cell.IsLasting(), l.Cell.Generation < e.Generation() && (!e.Alive() || by == nil):
		c.Reason = Deleted
		by = e.Get("")
		if c.Name == "" && l.Cell.Field == fieldName {
			c.Name = c.Other.Text
		}
	case isAddressField(l.Cell.Field):
		c.Reason = Readdressed
	case by != nil && !l.Omitted && by.HasEffectOf(&l.Cell):
		return c, false
	}
	if by != nil {
		c.Stands = sideOf(l.Ref, by)
	}
	return c, true
}

func sideOf(r ref, c *cell) ConflictSide {
	s := ConflictSide{Node: c.Stamp.Replica.Node(), At: c.Stamp.WallTime()}
	switch text, ok := publicText(r, c); {
	case c.Field != "":
		s.Text = text
		s.Secret = !ok
	case c.Generation%2 == 0:
		s.Text = "deleted"
	default:
		s.Text = "alive"
	}
	return s
}

// derivedID returns the ID of a conflict that is not stored but computed.
func derivedID(reason Reason, what string) string {
	sum := sha256.Sum256([]byte(string(reason) + "\x00" + what))
	return hex.EncodeToString(sum[:16])
}

// sameNames finds names that several devices have.
func sameNames(txn snapshot, prefix string) (all []Conflict, err error) {
	it := txn.NewIterator(crdt.Prefixed(nameKey(prefix)))
	defer it.Close()
	for it.Rewind(); it.Valid(); it.Next() {
		if it.Item().ValueSize() <= int64(len(model.Key{})) {
			continue
		}
		b, err := it.Item().ValueCopy(nil)
		if err != nil {
			return nil, fmt.Errorf("read names: %w", err)
		}
		name := string(it.Item().Key()[1:])
		c := Conflict{
			ID:     derivedID(SameName, name),
			Reason: SameName,
			Ref:    Ref{KindDevice, name},
			Name:   name,
			Field:  fieldName,
		}
		for _, id := range decodeIDs(b) {
			e, err := crdt.ReadEntity(txn, refOfDevice(id))
			if err != nil {
				return nil, err
			}
			if n := e.Get(fieldName); n != nil && n.Stamp.Compare(c.order) > 0 {
				c.order = n.Stamp
			}
			c.IDs = append(c.IDs, model.KeyString(keyOf(e)))
		}
		all = append(all, c)
	}
	return all, nil
}

// FindConflict returns the conflict whose ID begins with id, at least 6 digits. It returns an error that wraps
// ErrNotFound, or an *AmbiguousError.
func (s *Store) FindConflict(id string) (Conflict, error) {
	all, err := s.Conflicts()
	if err != nil {
		return Conflict{}, err
	}
	found := filter(all, func(c Conflict) bool { return len(id) >= minPrefix && strings.HasPrefix(c.ID, id) })
	switch len(found) {
	case 0:
		return Conflict{}, fmt.Errorf("conflict %q: %w", id, model.ErrNotFound)
	case 1:
		return found[0], nil
	}
	e := &AmbiguousError{Name: id}
	for _, c := range found[:min(len(found), maxAmbiguous)] {
		e.IDs = append(e.IDs, c.ID)
	}
	slices.Sort(e.IDs)
	return Conflict{}, e
}

// ResolveConflict resolves a conflict with a new write that supersedes both conflicting writes. It writes the current
// value again or, if the parameter other is true, the lost value. A dropped write is dismissed or, with other, applied.
//
// Errors: ErrNotFound (wrapped), *AmbiguousError, *fault.Error, or an
// error of the write, such as *ExistsError.
func (w Writer) ResolveConflict(ctx context.Context, id string, other bool) (Conflict, error) {
	c, err := w.store.FindConflict(id)
	if err != nil {
		return c, err
	}
	return c, w.update(ctx, func(t *tx) error {
		switch {
		case c.Reason == SameName:
			return fault.Errorf(fault.Invalid, "rename one of the devices by its key: "+strings.Join(c.IDs, ", "),
				"neither side can be chosen")
		case c.Reason == SameKey:
			return t.resolveSharedKey(c, other)
		case c.Reason.HasChanges():
			return w.store.resolveDropped(t, c, other)
		case c.Reason == StoreReplaced:
			return t.dismissReplacedStore(c, other)
		case c.Reason == AddedAgain:
			return t.resolveAddedAgain(c, other)
		case c.entries != nil:
			return t.resolveEntries(c, other)
		}
		return t.resolveLostWrite(c, other)
	})
}

func (t *tx) resolveLostWrite(c Conflict, other bool) error {
	id, err := hex.DecodeString(c.ID)
	if err != nil {
		return err
	}
	at := crdt.RefOf(crdt.KindConflict, id)
	e, err := t.Entity(at)
	if err != nil {
		return err
	}
	l, ok := crdt.DecodeConflict(e)
	if !ok {
		return fmt.Errorf("conflict %q: %w", c.ID, model.ErrNotFound)
	}
	if _, err := t.Entity(l.Ref); err != nil {
		return err
	}
	current := t.Stored(l.Ref).Get(l.Cell.Field)
	switch {
	case c.Reason == Deleted && other && l.Ref.Kind() == KindNetwork:
		return fault.Errorf(fault.Invalid, "add the network again, or keep the current state",
			"the network was removed")
	case c.Reason == Deleted && other:
		return fault.Errorf(fault.Invalid, "add the device again, or keep the current state",
			"the device was deleted")
	case c.Reason == Readdressed && other:
		return fault.Errorf(fault.Invalid, "give the device its new configuration, then keep the current address",
			"the address belongs to another device")
	case other && l.Omitted:
		return fault.Errorf(fault.Invalid, "set that value again yourself, or keep the current value",
			"the other value was too large to keep")
	case other:
		err = t.rewriteLost(&l)
	case c.Reason == Overwritten && current != nil:
		err = t.Write(l.Ref, cell{Field: current.Field, Value: current.Value, Supersedes: l.Cell.History()})
	}
	if err != nil {
		return err
	}
	return t.Delete(at)
}

// rewriteLost writes a lost value again. The transaction must have read its entity.
func (t *tx) rewriteLost(l *crdt.LostWrite) (err error) {
	switch e := t.Stored(l.Ref); {
	case !isDevice(l.Ref):
	case l.Cell.Field == fieldName:
		err = t.checkNameFree(string(l.Cell.Value), keyOf(e))
	case l.Cell.Field == fieldKey && len(l.Cell.Value) == len(model.Key{}):
		err = t.rekeyDevice(l.Ref, model.Key(l.Cell.Value), model.Key{})
	}
	if err != nil {
		return err
	}
	return t.Write(l.Ref, cell{Field: l.Cell.Field, Value: l.Cell.Value, Supersedes: l.Cell.History()})
}
