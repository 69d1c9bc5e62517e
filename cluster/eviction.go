package cluster

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"slices"
	"strings"
	"time"

	"gatemesh/cluster/crdt"
	"gatemesh/internal/epoch"
	"gatemesh/internal/gateway"
)

// Eviction permanently ends a gateway's membership. It is part of an epoch.
type Eviction struct {
	Node  gateway.ID
	Name  string // at the time of its admission
	By    gateway.ID
	At    time.Time // by the clock of the evicting gateway, to the millisecond
	Since time.Time // the earliest time of compromise, as given by the administrator; zero if not given
	Epoch epoch.ID
}

func evictionOf(s source, n gateway.ID, by *epoch.Epoch) (Eviction, error) {
	x := Eviction{Node: n, By: by.IssuerID(), At: time.UnixMilli(by.At).UTC(), Epoch: by.ID}
	if by.Since != 0 {
		x.Since = time.UnixMilli(by.Since).UTC()
	}
	e, err := s.Entity(admissionRef(n))
	if err == nil {
		a, _ := decodeAdmission(n[:], e)
		x.Name = a.Name
	}
	return x, err
}

// Evicted returns the eviction of a gateway, and whether there is one.
func (s *Store) Evicted(n gateway.ID) (x Eviction, ok bool, err error) {
	err = s.viewMembership(func(txn snapshot, v *membership) (err error) {
		if ok = v.evicted[n] != nil; ok {
			x, err = evictionOf(txn, n, v.evicted[n])
		}
		return err
	})
	return x, ok, err
}

// Evictions returns all evictions, the newest first.
func (s *Store) Evictions() (all []Eviction, err error) {
	err = s.viewMembership(func(txn snapshot, v *membership) error {
		for n, by := range v.evicted {
			x, err := evictionOf(txn, n, by)
			if err != nil {
				return err
			}
			all = append(all, x)
		}
		return nil
	})
	slices.SortFunc(all, func(a, b Eviction) int { return cmp.Or(b.At.Compare(a.At), bytes.Compare(a.Node[:], b.Node[:])) })
	return all, err
}

// noteEviction writes fieldEvicted for the gateways that an epoch evicts, and schedules FinishEpoch.
func (t *tx) noteEviction(e *epoch.Epoch) error {
	for _, n := range e.Evicts {
		if err := t.Put(admissionRef(n), fieldEvicted, nil); err != nil {
			return err
		}
	}
	if e.Since == 0 {
		return nil
	}
	earlier, err := t.Get(metaUnfinished)
	t.SetKey(metaUnfinished, slices.Concat(earlier, e.ID[:]))
	return err
}

// undoBatch limits the cells that one transaction of FinishEpoch writes.
const undoBatch = 100

// FinishEpoch undoes what would give a thief access again, if it was written since the time that an epoch of this gateway names: it
// ends group memberships, and suspends receivers of alerts. That may take several transactions. BeginEpoch calls it,
// and after a crash it must be called again. It does nothing if nothing is left to do.
func (s *Store) FinishEpoch(ctx context.Context) error {
	for {
		var ids []byte
		err := s.View(func(txn snapshot) (err error) {
			ids, err = txn.Get(metaUnfinished)
			return err
		})
		if err != nil || len(ids) == 0 {
			return err
		}
		if err := s.update(ctx, (*tx).undoSome); err != nil {
			return err
		}
	}
}

// undoSome is one transaction of FinishEpoch.
func (t *tx) undoSome() error {
	const size = len(epoch.ID{})
	ids, err1 := t.Get(metaUnfinished)
	all, err2 := crdt.ReadEpochs(t)
	if err := cmp.Or(err1, err2); err != nil || len(ids) < size {
		return err
	}
	e := all.Chain.Find(epoch.ID(ids))
	suspect, err := t.suspectCells(e)
	if err != nil {
		return err
	}
	for _, c := range suspect[:min(len(suspect), undoBatch)] {
		if err := t.Put(c.Ref, c.Cell.Field, undoneBy(e.ID)); err != nil {
			return err
		}
	}
	if len(suspect) <= undoBatch && len(ids) > size {
		t.SetKey(metaUnfinished, ids[size:])
	} else if len(suspect) <= undoBatch {
		t.DeleteKey(metaUnfinished)
	}
	return nil
}

// undoneMark begins the value of a cell that FinishEpoch has overwritten. The ID of the epoch follows.
const undoneMark = "undone by epoch "

func undoneBy(id epoch.ID) []byte { return []byte(undoneMark + id.String()) }

func isUndone(value []byte) bool {
	return len(value) == len(undoneBy(epoch.ID{})) && bytes.HasPrefix(value, []byte(undoneMark))
}

// suspectCells returns the cells that FinishEpoch has yet to undo for an epoch.
func (t *tx) suspectCells(e *epoch.Epoch) (all []crdt.PlacedCell, err error) {
	vector, err1 := readBaseVector(t, e)
	self := e.IssuerID()
	joined, err2 := crdt.ReadNumber(t, crdt.KeyAt(atFirstSeen, self[:]))
	open := func(c *cell) bool { return len(c.Value) > 0 && !isUndone(c.Value) && vector.Has(c) }
	recent := func(c *cell) bool { return c.Stamp.WallTime().UnixMilli() >= e.Since }
	users := crdt.EachIn(t, kindUser, func(name []byte, user *entity) error {
		for _, c := range user.Cells {
			if _, ok := groupOf(&c); !ok || !user.Alive() || !open(&c) {
				continue
			}
			// The stamp may be forged. This gateway's own record of the arrival is not, but says nothing if it joined later.
			arrived, err := crdt.ReadNumber(t, arrivalKey(userRef(string(name)), c.Field))
			if err != nil {
				return err
			}
			if recent(&c) || (int64(arrived) >= e.Since && int64(joined) < e.Since) {
				all = append(all, crdt.PlacedCell{Ref: userRef(string(name)), Cell: c})
			}
		}
		return nil
	})
	settings := crdt.EachIn(t, kindSetting, func(name []byte, setting *entity) error {
		c := setting.Get(fieldValue)
		if !bytes.HasPrefix(name, []byte(AlertPrefix)) || c == nil || !open(c) {
			return nil
		}
		if by := c.Stamp.Replica.Node(); !slices.Contains(e.Evicts, by) && !e.Lists(by) && recent(c) {
			all = append(all, crdt.PlacedCell{Ref: settingRef(string(name)), Cell: *c})
		}
		return nil
	})
	return all, cmp.Or(err1, err2, users, settings)
}

func arrivalKey(r ref, field string) []byte { return append(crdt.KeyAt(atFirstSeen, r), field...) }

// indexGroups records when this replica got each group membership of a user.
func (t *tx) indexGroups(r ref) error {
	was, is := t.Before(r), t.Stored(r)
	for _, c := range was.Cells {
		if strings.HasPrefix(c.Field, fieldGroup) && is.Get(c.Field) == nil {
			t.DeleteKey(arrivalKey(r, c.Field))
		}
	}
	for _, c := range is.Cells {
		if old := was.Get(c.Field); strings.HasPrefix(c.Field, fieldGroup) && (old == nil || old.Compare(&c) != 0) {
			t.SetNumber(arrivalKey(r, c.Field), t.Time>>16)
		}
	}
	return nil
}

// readBaseVector returns the version vector that an epoch has signed, or an empty vector if the store lacks it.
func readBaseVector(s source, e *epoch.Epoch) (crdt.Vector, error) {
	details, err := s.Entity(epochRef(e.ID))
	if err != nil || sha256.Sum256(details.Value(fieldVector)) != e.Vector {
		return nil, err
	}
	return crdt.DecodeDigest(details.Value(fieldVector))
}

// WrittenEntity lists, for review, the fields of one entity whose current values one gateway has written.
type WrittenEntity struct {
	Ref    Ref
	Name   string   // "" if it has none
	Fields []string // sorted; the entry "" means that the gateway created or deleted the entity
	By     gateway.ID
	At     time.Time // time of the newest write, by the writer's clock
}

// Review is what an administrator should look at after an eviction. The lists of entities are complete, and sorted newest first. They
// omit the audit log, and what gateways write about themselves.
type Review struct {
	// Written are the evicted gateway's writes that the evicting gateway had, and that therefore count.
	Written []WrittenEntity
	// Late are the writes that members made before they heard of the eviction. A thief may have made them through such a member.
	Late []WrittenEntity
	// Groups are the memberships that FinishEpoch has ended, as "USER GROUP", sorted.
	Groups []string
}

// Review returns the changes around an eviction. Review.Written begins at the given time.
func (s *Store) Review(x Eviction, since time.Time) (r Review, err error) {
	err = s.viewMembership(func(txn snapshot, v *membership) error {
		vector, err1 := readBaseVector(txn, v.Chain.Find(x.Epoch))
		details, err2 := txn.Entity(epochRef(x.Epoch))
		if err := cmp.Or(err1, err2); err != nil {
			return err
		}
		if r.Written, err = writesBy(txn, x.Node, nil, func(c *cell) bool { return !c.Stamp.WallTime().Before(since) }); err != nil {
			return err
		}
		for _, c := range details.Cells {
			late, malformed := crdt.DecodeDigest(c.Value)
			if !strings.HasPrefix(c.Field, fieldLate) || malformed != nil {
				continue
			}
			some, err := writesBy(txn, c.Stamp.Replica.Node(), vector, late.Has)
			if r.Late = append(r.Late, some...); err != nil {
				return err
			}
		}
		r.Groups, err = undoneGroups(txn, x.Epoch)
		return err
	})
	for _, all := range [][]WrittenEntity{r.Written, r.Late} {
		slices.SortFunc(all, func(a, b WrittenEntity) int { return cmp.Or(b.At.Compare(a.At), compareRefs(a.Ref, b.Ref)) })
	}
	return r, err
}

// writesBy lists the entities with cells of gateway n that the vector does not cover, and that a function selects.
func writesBy(txn snapshot, n gateway.ID, after crdt.Vector, selects func(*cell) bool) (all []WrittenEntity, err error) {
	found := map[ref]*WrittenEntity{}
	var last ref
	var e *entity // the entity that was read last; a transaction's cells of one entity are adjacent
	crdt.EachDot(txn, n[:], after, func(r ref, field string) bool {
		if (string(r.ID()) == string(n[:]) && kindOf(r).automatic) || hasFlag(r, field, unreviewed) {
			return true
		}
		if r != last {
			if e, err = crdt.ReadEntity(txn, r); err != nil {
				return false
			}
			last = r
		}
		c := e.Get(field)
		if c == nil || !selects(c) {
			return true
		}
		w := found[r]
		if w == nil {
			w = &WrittenEntity{Ref: currentRef(r, e), Name: titleOf(r, e), By: n}
			found[r] = w
		}
		if w.Fields = append(w.Fields, labelOf(r, field)); c.Stamp.WallTime().After(w.At) {
			w.At = c.Stamp.WallTime()
		}
		return true
	})
	for _, w := range found {
		slices.Sort(w.Fields)
		all = append(all, *w)
	}
	return all, err
}

func undoneGroups(txn snapshot, by epoch.ID) (all []string, err error) {
	err = crdt.EachOf(txn, kindUser, func(name []byte, e *entity) error {
		for _, c := range e.Cells {
			if group, ok := groupOf(&c); ok && bytes.Equal(c.Value, undoneBy(by)) {
				all = append(all, string(name)+" "+group)
			}
		}
		return nil
	})
	slices.Sort(all)
	return slices.Compact(all), err
}
