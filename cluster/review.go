package cluster

import (
	"bytes"
	"cmp"
	"slices"
	"strings"
	"time"

	"gatemesh/cluster/crdt"
	"gatemesh/internal/epoch"
	"gatemesh/internal/gateway"
)

// WrittenEntity lists, for review, the fields of one entity whose current values one gateway has written.
type WrittenEntity struct {
	Ref    Ref
	Name   string   // "" if it has none
	Fields []string // sorted; the entry "" means that the gateway created or deleted the entity
	By     gateway.ID
	At     time.Time // time of the newest write, by the writer's clock
}

// Review is what an administrator should look at after a renewal. The lists of entities are sorted newest first. They
// omit the audit log, and what gateways write about themselves.
type Review struct {
	// Written are the evicted gateway's writes that the evicting gateway had, and that therefore count.
	Written []WrittenEntity
	// Late are the writes that members made before they heard of the eviction. A thief may have made them through such
	// a member.
	Late []WrittenEntity
	// Dropped are the writes that a member had and the issuer lacked, and that are not in effect. Each is also a
	// [Conflict].
	Dropped []WrittenEntity
	// MoreDropped says that Dropped is incomplete, because there was no room to keep all dropped writes.
	MoreDropped bool
	// Kept are the restrictions that a member had and the issuer lacked, and that are in effect. Each is also a
	// [Conflict].
	Kept []WrittenEntity
	// NotInSync is EpochRequest.NotInSync.
	NotInSync []gateway.ID
	// Groups are the memberships that FinishEpoch has ended, as "USER GROUP", sorted.
	Groups []string
}

// Review returns the changes around an eviction or another result of Renewals. Review.Written begins at the given time.
func (s *Store) Review(x Eviction, since time.Time) (r Review, err error) {
	err = s.viewMembership(func(txn snapshot, v *membership) error {
		vector, err := readBaseVector(txn, v.Chain.Find(x.Epoch))
		if err != nil {
			return err
		}
		details, err := txn.Entity(epochRef(x.Epoch))
		if err != nil {
			return err
		}
		isRecent := func(c *cell) bool { return !c.Stamp.WallTime().Before(since) }
		if r.Written, err = writesBy(txn, x.Node, nil, isRecent); err != nil {
			return err
		}
		for _, c := range details.Cells {
			late, malformed := crdt.DecodeVector(c.Value)
			if !strings.HasPrefix(c.Field, fieldLate) || malformed != nil {
				continue
			}
			isLate := func(c *cell) bool { return late.Has(c) && !(isCopy(c) && c.IsAddition()) }
			some, err := writesBy(txn, c.Stamp.Replica.Node(), vector, isLate)
			r.Late = append(r.Late, some...)
			if err != nil {
				return err
			}
		}
		if err := r.droppedBy(txn, x.Epoch); err != nil {
			return err
		}
		if decoder.Unmarshal(details.Value(fieldNotInSync), &r.NotInSync) != nil {
			r.NotInSync = nil
		}
		r.Groups, err = undoneGroups(txn, x.Epoch)
		return err
	})
	for _, all := range [][]WrittenEntity{r.Written, r.Late, r.Dropped, r.Kept} {
		slices.SortFunc(all, func(a, b WrittenEntity) int {
			return cmp.Or(b.At.Compare(a.At), compareRefs(a.Ref, b.Ref))
		})
	}
	return r, err
}

// writesBy lists the entities with cells of gateway n that the vector does not cover, and that a function selects.
func writesBy(
	txn snapshot, n gateway.ID, after crdt.Vector, selects func(*cell) bool,
) (all []WrittenEntity, err error) {
	found := map[ref]*WrittenEntity{}
	err = crdt.EachDot(txn, n[:], after, func(r ref, e *entity, c *cell) bool {
		if (string(r.ID()) == string(n[:]) && kindOf(r).automatic) || hasFlag(r, c.Field, unreviewed) || !selects(c) {
			return true
		}
		w := found[r]
		if w == nil {
			w = &WrittenEntity{Ref: currentRef(r, e), Name: titleOf(r, e), By: n}
			found[r] = w
		}
		w.Fields = append(w.Fields, labelOf(r, c.Field))
		if c.Stamp.WallTime().After(w.At) {
			w.At = c.Stamp.WallTime()
		}
		return true
	})
	for _, w := range found {
		slices.Sort(w.Fields)
		w.Fields = slices.Compact(w.Fields) // several cells may have one label
		all = append(all, *w)
	}
	return all, err
}

func undoneGroups(txn snapshot, by epoch.ID) (all []string, err error) {
	err = crdt.EachOf(txn, KindUser, func(name []byte, e *entity) error {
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
