package cluster

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"maps"
	"slices"

	"gatemesh/cluster/crdt"
	"gatemesh/cluster/model"
	"gatemesh/internal/epoch"
	"gatemesh/internal/gateway"
)

// A member that enters a renewal drops the writes of third gateways that the base lacks, because it cannot tell them
// from forgeries. It keeps them aside, in records that are replicated like other entities. dropped_conflict.go lists
// and applies the records. The exception is a restriction, which stays in effect; see dropped_kept.go.
// The records also hold the writes of a gateway that returns late; see dropped_held.go.

// kindDropped is the kind of a record. The ID is a hash of the value, so members that drop the same write make the same
// record.
const kindDropped = crdt.KindDropped

var _ = declareInternal(kind{
	name:      kindDropped,
	Kind:      crdt.Kind{NoFutureStamps: true},
	noun:      "dropped change",
	automatic: true,
	index:     (*tx).indexDropped,
	fields:    []field{{name: "*", flags: unreviewed | crdt.Unbounded}},
	audit:     func(rec *AuditRecord, _ []byte, _, _ *entity) { rec.Action, rec.Changes = "resolve", nil },
})

// A thief can cause any number of dropped writes. Revocations have a limit of their own, so that other writes cannot
// crowd them out.
const (
	maxDropped        = 2000     // records of each of the two classes
	droppedUnit       = 4 << 10  // a record counts once for each so many bytes
	maxDroppedOfOne   = 96 << 10 // bytes of the records of one entity, which must fit one transaction
	droppedRecordSize = 512      // bytes of a record besides its value
)

// droppedCountKey is the local key that counts the records of one class.
func droppedCountKey(revokes bool) []byte { return []byte("mdropped" + flagText(revokes)) }

// droppedRecord holds the dropped cells of one transaction on one entity. If the entity's creation was dropped, it
// holds all cells of the entity. A record without cells says that further writes were dropped, for which there was no
// room.
type droppedRecord struct {
	Renewal epoch.ID      `cbor:"1,keyasint"`
	Ref     []byte        `cbor:"2,keyasint,omitempty"`
	Cells   []droppedCell `cbor:"3,keyasint,omitempty"`
	Revokes bool          `cbor:"4,keyasint,omitempty"` // the class of the record
	// nobody will send the write again: its author has dropped it, or it is purged
	Final   bool `cbor:"5,keyasint,omitempty"`
	Omitted bool `cbor:"6,keyasint,omitempty"` // the values were too large to keep

	// By is the replica that had no room, in a record without cells. Dismissing the record must not hide what other
	// members drop later.
	By crdt.ReplicaID `cbor:"7,keyasint,omitzero"`

	// Version 0.2.0 ignores Cause. It lists and applies the cells of every record as dropped writes, with the same effect.
	Cause recordCause `cbor:"8,keyasint,omitempty"`
	// Created says that the cells enable an entity whose creation is held back.
	Created bool `cbor:"9,keyasint,omitempty"`
}

// A recordCause says why the cells of a record are not in effect.
type recordCause uint8

const (
	causeDropped recordCause = iota // a renewal has dropped them
	causeKept                       // they would undo a restriction that was kept
	causeHeld                       // a gateway has returned late with them
)

func (c recordCause) reason() Reason {
	switch c {
	case causeKept:
		return Kept
	case causeHeld:
		return Held
	}
	return Dropped
}

// droppedCell is a cell in a droppedRecord. The value may be a secret.
type droppedCell struct {
	_                           struct{} `cbor:",toarray"`
	Field                       string
	Generation, Rank, Time, Seq uint64
	Replica                     crdt.ReplicaID
	Value                       []byte
	Suspended                   bool
}

func (d *droppedRecord) add(c cell) {
	d.Cells = append(d.Cells, droppedCell{
		Field:      c.Field,
		Generation: c.Generation,
		Rank:       c.Rank,
		Time:       c.Stamp.Time,
		Seq:        c.Seq,
		Replica:    c.Stamp.Replica,
		Value:      c.Value,
		Suspended:  c.Suspended,
	})
}

func (d *droppedRecord) cells() (all []cell) {
	for _, c := range d.Cells {
		all = append(all, cell{
			Field:      c.Field,
			Generation: c.Generation,
			Rank:       c.Rank,
			Stamp:      crdt.Stamp{Time: c.Time, Replica: c.Replica},
			Seq:        c.Seq,
			Value:      c.Value,
			Suspended:  c.Suspended,
		})
	}
	return all
}

// encode returns the value of the record, without the values of the cells if those are too large.
func (d droppedRecord) encode() []byte {
	if value := must(encoder.Marshal(d)); len(value) <= MaxValue {
		return value
	}
	d.Cells = slices.Clone(d.Cells)
	d.Omitted = true
	for i := range d.Cells {
		d.Cells[i].Value = nil
	}
	return must(encoder.Marshal(d))
}

func droppedID(value []byte) []byte {
	sum := sha256.Sum256(value)
	return sum[:16]
}

// decodeDropped reads a record. ok is false if the record is resolved or malformed.
func decodeDropped(id []byte, e *entity) (d droppedRecord, ok bool) {
	value := e.Value(fieldValue)
	if !e.Alive() || !isWritable(e) || !bytes.Equal(id, droppedID(value)) || decoder.Unmarshal(value, &d) != nil {
		return droppedRecord{}, false
	}
	if len(d.Cells) == 0 {
		return d, true
	}
	r, rest, ok := crdt.CutRef(d.Ref)
	if !ok || len(rest) > 0 || len(r.ID()) == 0 {
		return droppedRecord{}, false
	}
	return d, !slices.ContainsFunc(d.cells(), func(c cell) bool {
		return c.Stamp.Time >= crdt.MaxCount || !d.mayHave(r, &c)
	})
}

// mayHave reports whether a record with this cause can have a cell.
func (d *droppedRecord) mayHave(r ref, c *cell) bool {
	if d.Cause == causeKept { // one command applies all these records, so a forged one must be able to do nothing else
		return isRestriction(r, c) && isCopy(c) && c.IsRemoval()
	}
	if d.Cause == causeHeld {
		return mayHold(r)
	}
	return isKeptAside(r, c)
}

// isKeptAside reports whether a dropped cell is worth a record. That is not so for what gateways write on their own,
// and for the credentials that a renewal ends anyway.
func isKeptAside(r ref, c *cell) bool {
	switch k := kindOf(r); k.name {
	case KindAdmission:
		return (isRemoval(c) || c.Field == fieldLeft) && len(r.ID()) == len(gateway.ID{})
	case KindKey:
		key, gone, _ := decodeSharedKey(r.ID(), &entity{Cells: []cell{*c}})
		return isDeletion(*c) || (gone && key.Kind == WireGuardKey) // pruneKeys replaces a retirement by a deletion
	case KindGateway:
		by := c.Stamp.Replica.Node()
		return c.Field != existence && (hasFlag(r, c.Field, conflicts) || !bytes.Equal(r.ID(), by[:]))
	// the key is void, but a configuration file could add it again unless it is deleted for good
	case string(GrantEnrolKey):
		return isDeletion(*c) && len(c.Value) > 0
	// the next write that needs the format requires it again
	case KindSetting:
		name := string(r.ID())
		return name != model.SettingRequiredFormat && !slices.Contains(slices.Collect(maps.Values(firstKeys)), name)
	case kindRemoval, KindToken, string(GrantAPIToken), string(GrantInvitation):
		return false
	default:
		return k != &unknownKind && !k.automatic && k.flags&unreviewed == 0
	}
}

func isCreation(c cell) bool { return c.Field == existence && c.Generation%2 == 1 }

// keepDropped implements [crdt.Schema.Dropped].
func keepDropped(t *crdt.Tx, drop crdt.Drop) (err error) {
	switch drop.Ref.Kind() {
	case kindDropped: // the member that made the record may never return either
		// A copy that is dropped too gets a copy and a record of its own, and a held write is sent again by its author.
		if d, ok := decodeDropped(drop.Ref.ID(), drop.Was); ok && d.Cause == causeDropped {
			return putDropped(t, drop.Renewal.ID, []droppedRecord{d})
		}
		return nil
	case crdt.KindConflict: // nor may the author of the lost write
		l, ok := crdt.DecodeConflict(drop.Was)
		if !ok || len(t.Stored(drop.Ref).Cells) > 0 {
			return nil
		}
		all := droppedRecords(crdt.Drop{Renewal: drop.Renewal, Ref: l.Ref, Was: &entity{}, Others: []cell{l.Cell}})
		for i := range all {
			all[i].Omitted = l.Omitted
		}
		return putDropped(t, drop.Renewal.ID, all)
	case KindForgotten:
		return putDropped(t, drop.Renewal.ID, forgottenRecords(drop.Renewal, decodeForgotten(drop.Was).gateways))
	case KindAdmission:
		if id := drop.Ref.ID(); drop.Was.Generation() > 0 && len(id) == len(gateway.ID{}) {
			return putDropped(t, drop.Renewal.ID, forgottenRecords(drop.Renewal, []gateway.ID{gateway.ID(id)}))
		}
	}
	if drop.Others, err = (&tx{Tx: t}).keepRestrictions(drop); err != nil {
		return err
	}
	return putDropped(t, drop.Renewal.ID, droppedRecords(drop))
}

// forgottenRecords returns the record of a removal for each forgotten gateway that a renewal lists as a member. The
// cells of the departure are deleted, so the removal has no author.
func forgottenRecords(renewal *epoch.Epoch, forgotten []gateway.ID) (all []droppedRecord) {
	removal := cell{Field: fieldRemoved + gateway.ID{}.String()}
	for _, n := range filter(forgotten, renewal.Lists) {
		all = append(all,
			recordOf(crdt.Drop{Renewal: renewal, Ref: admissionRef(n), Was: &entity{}}, []cell{removal}, true))
	}
	return all
}

// droppedRecords returns the records for the dropped cells of one entity, the revocations first.
func droppedRecords(drop crdt.Drop) (all []droppedRecord) {
	if slices.ContainsFunc(drop.Others, isCreation) { // later edits, this gateway's too, go with the entity
		all = append(all, recordOf(drop, drop.Was.Cells, false))
	} else {
		for _, cells := range byTransaction(drop.Others) {
			all = append(all, recordOf(drop, cells, false))
		}
	}
	for _, cells := range byTransaction(slices.Concat(drop.Own, drop.Purged)) {
		all = append(all, recordOf(drop, cells, true))
	}
	all = filter(all, func(d droppedRecord) bool {
		return slices.ContainsFunc(d.Cells, func(c droppedCell) bool { return !hasFlag(drop.Ref, c.Field, unreviewed) })
	})
	slices.SortStableFunc(all, func(a, b droppedRecord) int {
		return cmp.Compare(flagText(b.Revokes), flagText(a.Revokes))
	})
	return all
}

func recordOf(drop crdt.Drop, cells []cell, final bool) droppedRecord {
	d := droppedRecord{Renewal: drop.Renewal.ID, Ref: []byte(drop.Ref), Final: final}
	for _, c := range cells {
		// An element that is added again replaces its earlier additions. Such a removal must not be applied alone.
		if !isKeptAside(drop.Ref, &c) || (c.IsRemoval() && drop.Was.Has(crdt.BaseField(c.Field), string(c.Value))) {
			continue
		}
		d.add(c)
		d.Revokes = d.Revokes || (hasFlag(drop.Ref, c.Field, revokes) && isRevocation(drop.Ref, drop.Was, &c))
	}
	return d
}

// byTransaction groups cells by the transaction that wrote them.
func byTransaction(cells []cell) (groups [][]cell) {
	type dot struct {
		replica crdt.ReplicaID
		seq     uint64
	}
	index := map[dot]int{}
	for _, c := range cells {
		at := dot{c.Stamp.Replica, c.Seq}
		if _, ok := index[at]; !ok {
			index[at] = len(groups)
			groups = append(groups, nil)
		}
		groups[index[at]] = append(groups[index[at]], c)
	}
	return groups
}

// putDropped writes the records of one entity. In place of those for which there is no room, it writes a record without
// cells.
func putDropped(t *crdt.Tx, renewal epoch.ID, all []droppedRecord) error {
	size := 0
	for _, d := range all {
		count, err := crdt.ReadNumber(t, droppedCountKey(d.Revokes))
		if err != nil {
			return err
		}
		value := d.encode()
		stored, err := t.Entity(crdt.RefOf(kindDropped, droppedID(value)))
		if err != nil {
			return err
		}
		if bytes.Equal(stored.Value(fieldValue), value) || (stored.Generation() > 0 && !stored.Alive()) {
			continue
		}
		size += len(value) + droppedRecordSize
		if count >= maxDropped || size > maxDroppedOfOne || len(value) > MaxValue || hasFields(stored) {
			value = droppedRecord{Renewal: renewal, Revokes: d.Revokes, By: t.Replica}.encode()
		}
		if err := putDroppedValue(t, value); err != nil {
			return err
		}
	}
	return nil
}

func hasFields(e *entity) bool {
	return slices.ContainsFunc(e.Cells, func(c cell) bool { return c.Field != existence })
}

// putDroppedValue writes a record, unless the record exists or has been resolved. It writes to no entity that has
// fields, because forged cells could make the write fail, and keep the member out of the renewal.
func putDroppedValue(t *crdt.Tx, value []byte) error {
	at := crdt.RefOf(kindDropped, droppedID(value))
	e, err := t.Entity(at)
	if err != nil || hasFields(e) {
		return err
	}
	if e.Generation() == 0 {
		// the same at all members, so that a resolution ends every copy
		if err := t.Write(at, cell{Generation: 1}); err != nil {
			return err
		}
	}
	if !e.Alive() {
		return nil
	}
	return t.Put(at, fieldValue, value)
}

// indexDropped updates the counts of the records.
func (t *tx) indexDropped(r ref) error {
	if err := t.countDropped(r, t.Before(r), -1); err != nil {
		return err
	}
	return t.countDropped(r, t.Stored(r), 1)
}

func (t *tx) countDropped(r ref, e *entity, sign int) error {
	d, ok := decodeDropped(r.ID(), e)
	if !ok {
		return nil
	}
	key := droppedCountKey(d.Revokes)
	count, err := crdt.ReadNumber(t, key)
	if err != nil {
		return err
	}
	count += uint64(sign * droppedWeight(e))
	if count == 0 {
		t.DeleteKey(key)
	} else {
		t.SetNumber(key, count)
	}
	return nil
}

// droppedWeight returns how much a record counts towards maxDropped.
func droppedWeight(e *entity) int { return 1 + len(e.Value(fieldValue))/droppedUnit }

// unsent returns the cells of a record that their authors have not sent again. That includes the tombstones that may
// have been purged since, because the renewal has made the vector forget what such a tombstone had ended.
func (d *droppedRecord) unsent(from reader) (all []cell, err error) {
	for _, c := range d.cells() {
		stored, err := from.Get(crdt.HeadKey(c.Stamp.Replica))
		if err != nil {
			return nil, err
		}
		head := crdt.DecodeHead(stored)
		purged := (isDeletion(c) || c.IsRemoval()) && c.Seq <= head.Purged
		if d.Final || c.Seq > head.Seq || purged {
			all = append(all, c)
		}
	}
	return all, nil
}

// isObsolete reports whether the authors have sent all writes of a record again, or applying the record would change
// nothing. The latter counts only if the record is stable, that is, if all members have acknowledged it. Until then a
// member may have a write that makes the record matter, such as the addition of the device that the record removes.
func (d *droppedRecord) isObsolete(txn snapshot, stable bool) (bool, error) {
	unsent, err := d.unsent(txn)
	if err != nil || len(unsent) == 0 || !stable {
		return len(unsent) == 0, err
	}
	e, err := txn.Entity(ref(d.Ref))
	if err != nil {
		return false, err
	}
	var c Conflict
	cells, err := d.missing(txn, e)
	d.describe(&c, e, cells)
	return len(c.Changes) == 0, err
}

// ForgetResentWrites deletes the records of dropped writes that their authors have sent again, or that would change
// nothing at any member. Call it regularly.
func (s *Store) ForgetResentWrites(ctx context.Context) error {
	var obsolete []ref
	err := s.viewMembership(func(txn snapshot, v *membership) error {
		if len(v.awaited) > 0 { // the version vector may be a thief's, or cover cells that have just been dropped
			return nil
		}
		stable, _, err := s.AcknowledgedByAll(txn)
		if err != nil {
			return err
		}
		return crdt.EachOf(txn, kindDropped, func(id []byte, e *entity) error {
			d, ok := decodeDropped(id, e)
			if !ok || len(d.Cells) == 0 {
				return nil
			}
			is, err := d.isObsolete(txn, stable.Has(e.Get(fieldValue)))
			if is {
				obsolete = append(obsolete, crdt.RefOf(kindDropped, id))
			}
			return err
		})
	})
	if err != nil {
		return err
	}
	return s.submitInParts(ctx, undoBatch, stepsFor(obsolete, (*tx).forgetRecord))
}
