package cluster

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"encoding/hex"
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
	// Late are the writes that members made before they heard of the eviction. A thief may have made them through such a member.
	Late []WrittenEntity
	// Dropped are writes that may have revoked access, that a member had and the issuer lacked, and that their authors have not sent
	// again. Such a write is not in effect. A thief may have forged it.
	Dropped []WrittenEntity
	// MoreDropped says that Dropped is incomplete, because the members have dropped more than maxDropped such writes.
	MoreDropped bool
	// Groups are the memberships that FinishEpoch has ended, as "USER GROUP", sorted.
	Groups []string
}

// Review returns the changes around an eviction or another result of Renewals. Review.Written begins at the given time.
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
			late, malformed := crdt.DecodeVector(c.Value)
			if !strings.HasPrefix(c.Field, fieldLate) || malformed != nil {
				continue
			}
			some, err := writesBy(txn, c.Stamp.Replica.Node(), vector, late.Has)
			if r.Late = append(r.Late, some...); err != nil {
				return err
			}
		}
		if r.Dropped, err = droppedWrites(txn, details); err != nil {
			return err
		}
		r.MoreDropped = details.Get(fieldMoreDropped) != nil
		r.Groups, err = undoneGroups(txn, x.Epoch)
		return err
	})
	for _, all := range [][]WrittenEntity{r.Written, r.Late, r.Dropped} {
		slices.SortFunc(all, func(a, b WrittenEntity) int { return cmp.Or(b.At.Compare(a.At), compareRefs(a.Ref, b.Ref)) })
	}
	return r, err
}

// writesBy lists the entities with cells of gateway n that the vector does not cover, and that a function selects.
func writesBy(txn snapshot, n gateway.ID, after crdt.Vector, selects func(*cell) bool) (all []WrittenEntity, err error) {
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
		if w.Fields = append(w.Fields, labelOf(r, c.Field)); c.Stamp.WallTime().After(w.At) {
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

// maxDropped limits the dropped writes that a renewal records. The records stay for good, and a thief can cause any number.
const maxDropped = 2000

// wireDropped is the value of a fieldDropped in CBOR. It has no value of the write, which may be a secret.
type wireDropped struct {
	_       struct{} `cbor:",toarray"`
	Ref     []byte
	Field   string
	Replica crdt.ReplicaID
	Seq     uint64
	At      int64 // Unix milliseconds
}

// dropped implements [crdt.Schema.Dropped]: it records the writes that may have revoked access.
func dropped(t *crdt.Tx, renewal *epoch.Epoch, r ref, e *entity, c *cell) error {
	if !hasFlag(r, c.Field, revokes) || !isRevocation(r, e, c) {
		return nil
	}
	at := epochRef(renewal.ID)
	details, err := t.Entity(at)
	if err != nil {
		return err
	}
	if len(details.Cells) >= maxDropped {
		return t.PutChanged(at, map[string][]byte{fieldMoreDropped: {1}})
	}
	value := must(encoder.Marshal(wireDropped{
		Ref: []byte(r), Field: labelOf(r, c.Field), Replica: c.Stamp.Replica, Seq: c.Seq, At: c.Stamp.WallTime().UnixMilli(),
	}))
	sum := sha256.Sum256(value) // members that drop the same write make the same record
	return t.Put(at, fieldDropped+hex.EncodeToString(sum[:12]), value)
}

// droppedWrites returns Review.Dropped from the entity of an epoch.
func droppedWrites(txn snapshot, details *entity) (all []WrittenEntity, err error) {
	heads, err := crdt.ReadHeads(txn)
	if err != nil {
		return nil, err
	}
	for _, c := range details.Cells {
		var w wireDropped
		if !strings.HasPrefix(c.Field, fieldDropped) || decoder.Unmarshal(c.Value, &w) != nil || w.Seq <= heads[w.Replica].Seq {
			continue
		}
		r, _, ok := crdt.CutRef(w.Ref)
		if !ok {
			continue
		}
		e, err := txn.Entity(r)
		if err != nil {
			return nil, err
		}
		all = append(all, WrittenEntity{
			Ref: currentRef(r, e), Name: titleOf(r, e), Fields: []string{w.Field}, By: w.Replica.Node(), At: time.UnixMilli(w.At).UTC(),
		})
	}
	return all, nil
}
