package cluster

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"gatemesh/cluster/crdt"
	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
)

// Actor is the author of a change.
type Actor struct {
	Name   string // "user root (0)", "gateway"
	Source string // "control socket, process 4711"; may be empty
	// Message is what the author has said about the change, such as the ID of a commit. It may be empty.
	Message string
}

type actorKey struct{}

// WithActor returns a context whose writes are attributed to the given actor in the audit log. Writes without an actor
// are not logged.
func WithActor(ctx context.Context, a Actor) context.Context {
	return context.WithValue(ctx, actorKey{}, &a)
}

// ActorOf returns the actor of ctx; the zero value if it has none.
func ActorOf(ctx context.Context) Actor { return *cmp.Or(actorOf(ctx), &Actor{}) }

// actorOf returns the actor of ctx, or nil.
func actorOf(ctx context.Context) *Actor {
	a, _ := ctx.Value(actorKey{}).(*Actor)
	return a
}

// AuditRecord describes what one transaction changed in one entity. The records that a gateway writes in one run, from
// a start to the next stop, form a hash chain. The first record of a chain links to the last record of the previous
// run.
type AuditRecord struct {
	Origin  gateway.ID
	Run     uint64 // incarnation of the origin
	Seq     uint64 // sequence number within the run, starting at 1
	Time    time.Time
	Actor   Actor
	Action  string // "add", "remove", "change", …
	Object  string // "device laptop KEY"
	Changes []FieldChange
	Level   string
	Before  [32]byte // hash of the previous record; zero: none
	Hash    [32]byte
}

// FieldChange is the change of one field. Secrets appear as "set", or "" for none.
type FieldChange struct{ Field, Before, After string }

// Limits of a record, in bytes and entries.
const (
	maxAuditText    = 255
	maxAuditChanges = 32
)

// wireAudit is a record in CBOR. The replica and seq are in the entity's ID.
type wireAudit struct {
	Time    int64       `cbor:"1,keyasint"` // Unix milliseconds
	Actor   string      `cbor:"2,keyasint,omitempty"`
	Source  string      `cbor:"3,keyasint,omitempty"`
	Action  string      `cbor:"4,keyasint"`
	Object  string      `cbor:"5,keyasint,omitempty"`
	Changes [][3]string `cbor:"6,keyasint,omitempty"`
	Level   string      `cbor:"7,keyasint"`
	Before  []byte      `cbor:"8,keyasint"`
	Message string      `cbor:"9,keyasint,omitempty"`
}

// An audit record is stored as the only cell of an entity of kind "audit". The entity's ID consists of the replica ID
// and the sequence number. The cell's value is a hash followed by the record in CBOR. The hash is the SHA-256 of a
// context string, the ID and the CBOR.
const (
	kindAudit    = "audit"
	fieldRecord  = "record"
	auditContext = "gatemesh audit record v1\x00"
	auditIDSize  = len(crdt.ReplicaID{}) + 8
)

// An entity of kind "audit-cut" marks where a hash chain was truncated. The entity's ID is the replica ID. Its cell
// holds the sequence number of the last deleted record as the rank, and that record's hash as the value. A second cell
// holds the time by which the records were judged to be old, in Unix milliseconds. For further cells, see
// fieldSentPrefix.
const (
	kindAuditCut = "audit-cut"
	fieldCut     = "cut"
	fieldCutDate = "date"
)

var (
	_ = declareInternal(kind{name: kindAudit, flags: unaudited | unreviewed, automatic: true, silent: true})
	_ = declareInternal(kind{
		name:      kindAuditCut,
		Kind:      crdt.Kind{NeedsEpoch: isFinalDeletion},
		flags:     unaudited | unreviewed,
		automatic: true,
		silent:    true,
	})
)

func auditRef(a crdt.ReplicaID, seq uint64) ref {
	return crdt.RefOf(kindAudit, binary.BigEndian.AppendUint64(a[:], seq))
}

func auditHash(id, body []byte) [32]byte {
	h := sha256.New()
	h.Write([]byte(auditContext))
	h.Write(id)
	h.Write(body)
	return [32]byte(h.Sum(nil))
}

// encode returns the value of a record's cell, and sets the record's hash.
func (r *AuditRecord) encode(id []byte) ([]byte, error) {
	w := wireAudit{
		Time:    r.Time.UnixMilli(),
		Actor:   brief(r.Actor.Name),
		Source:  brief(r.Actor.Source),
		Action:  brief(r.Action),
		Object:  brief(r.Object),
		Level:   r.Level,
		Before:  r.Before[:],
		Message: brief(r.Actor.Message),
	}
	for _, c := range r.Changes[:min(len(r.Changes), maxAuditChanges)] {
		w.Changes = append(w.Changes, [3]string{brief(c.Field), brief(c.Before), brief(c.After)})
	}
	body, err := encoder.Marshal(w)
	if err != nil {
		return nil, fmt.Errorf("encode audit record: %w", err)
	}
	r.Hash = auditHash(id, body)
	return append(r.Hash[:], body...), nil
}

// brief shortens a text to maxAuditText bytes.
func brief(s string) string { return shortened(s, maxAuditText) }

// shortened returns a text in at most limit bytes, or only an ellipsis if that is longer.
func shortened(s string, limit int) string {
	s = strings.ToValidUTF8(s, "?")
	if len(s) <= limit {
		return s
	}
	const dots = "…"
	return strings.ToValidUTF8(s[:max(limit-len(dots), 0)], "") + dots
}

var errAuditRecord = errors.New("is damaged")

// decodeAuditRecord reads the value of a record's cell. It returns errAuditRecord if the record was altered.
func decodeAuditRecord(id, value []byte) (AuditRecord, error) {
	var r AuditRecord
	if len(id) != auditIDSize {
		return r, errAuditRecord
	}
	a := crdt.ReplicaID(id[:len(crdt.ReplicaID{})])
	r.Origin = a.Node()
	r.Run = a.Incarnation()
	r.Seq = binary.BigEndian.Uint64(id[len(a):])
	if len(value) < len(r.Hash) {
		return r, errAuditRecord
	}
	r.Hash = [32]byte(value[:32])
	body := value[32:]
	var w wireAudit
	if auditHash(id, body) != r.Hash || decoder.Unmarshal(body, &w) != nil {
		return r, errAuditRecord
	}
	if len(w.Before) != len(r.Before) || len(w.Changes) > maxAuditChanges {
		return r, errAuditRecord
	}
	for _, s := range []string{w.Actor, w.Source, w.Action, w.Object, w.Level, w.Message} {
		if len(s) > maxAuditText {
			return r, errAuditRecord
		}
	}
	r.Time = time.UnixMilli(w.Time).UTC()
	r.Before = [32]byte(w.Before)
	r.Actor = Actor{w.Actor, w.Source, w.Message}
	r.Action = w.Action
	r.Object = w.Object
	r.Level = w.Level
	for _, c := range w.Changes {
		if max(len(c[0]), len(c[1]), len(c[2])) > maxAuditText {
			return r, errAuditRecord
		}
		r.Changes = append(r.Changes, FieldChange{c[0], c[1], c[2]})
	}
	return r, nil
}

// metaAudit holds the end of this gateway's chain: replica, seq and hash of the last record.
var metaAudit = []byte("maudit")

// RecordAudit logs an event that does not change the store, such as revealing a secret. It does nothing if ctx has no
// actor or the audit log is off.
func (s *Store) RecordAudit(ctx context.Context, action, object string) error {
	a := actorOf(ctx)
	if a == nil {
		return nil
	}
	return s.submit(ctx, func(t *tx) error {
		level, err := t.auditLevel()
		if err != nil || level == model.AuditOff {
			return err
		}
		return t.appendAudit(AuditRecord{Actor: *a, Action: action, Object: object, Level: model.AuditSecurity})
	})
}

// audit logs what this transaction has changed so far. The settings from before the transaction apply.
func (t *tx) audit(by Actor) error {
	level, err := t.auditLevel()
	if err != nil {
		return err
	}
	receiver, _, err := readSetting(t, model.SettingAuditReceiver)
	if err != nil {
		return err
	}
	for _, r := range t.Changed() {
		if level == model.AuditOff && !switchesLog(r, string(receiver)) {
			continue
		}
		rec := auditRecordOf(r, t.Before(r), t.Stored(r))
		if t.restored[r] {
			rec.Action = "restore"
			rec.Level = model.AuditSecurity
		}
		if rec.Action == "" || (level == model.AuditSecurity && rec.Level != model.AuditSecurity) {
			continue
		}
		rec.Actor = by
		t.putInWords(r, rec.Changes)
		if err := t.appendAudit(rec); err != nil {
			return err
		}
	}
	return nil
}

func (t *tx) auditLevel() (string, error) {
	v, ok, err := readSetting(t, model.SettingAuditLevel)
	if !ok {
		return model.AuditAll, err
	}
	return string(v), err
}

// appendAudit appends a record to this gateway's chain.
func (t *tx) appendAudit(r AuditRecord) error {
	b, err := t.Get(metaAudit)
	if err != nil {
		return err
	}
	const end = len(crdt.ReplicaID{}) + 8 + 32
	seq := uint64(1)
	if len(b) == end {
		r.Before = [32]byte(b[end-32:])
		if crdt.ReplicaID(b) == t.Replica {
			seq = binary.BigEndian.Uint64(b[len(crdt.ReplicaID{}):]) + 1
		}
	}
	at := auditRef(t.Replica, seq)
	r.Time = time.UnixMilli(int64(t.Time >> 16))
	value, err := r.encode(at.ID())
	if err != nil {
		return err
	}
	t.SetKey(metaAudit, append(at.ID(), r.Hash[:]...))
	return t.Put(at, fieldRecord, value)
}

// auditRecordOf returns the audit record for an entity, given its state before (was) and after (is) a change. An empty
// Action means that the change must not be logged.
func auditRecordOf(r ref, was, is *entity) AuditRecord {
	k := kindOf(r)
	if k.flags&unaudited != 0 {
		return AuditRecord{}
	}
	object := nounOf(r) + " " + cmp.Or(titleOf(r, is), titleOf(r, was))
	rec := AuditRecord{Level: model.AuditSecurity, Action: "change", Object: object, Changes: fieldChanges(r, was, is)}
	switch {
	case is.Alive() && !was.Alive():
		rec.Action = "add"
	case was.Alive() && !is.Alive():
		rec.Action = "remove"
	}
	if k.audit != nil {
		k.audit(&rec, r.ID(), was, is)
	}
	nameAction(&rec)
	id := currentRef(r, is, was).ID
	rec.Object = strings.Join(strings.Fields(shortened(rec.Object, maxAuditText-len(id)-1)+" "+id), " ")
	return rec
}

// dropIfUnchanged is a kind.audit function. It suppresses the audit record if the entity was rewritten with the same
// values.
func dropIfUnchanged(rec *AuditRecord, _ []byte, _, _ *entity) {
	if rec.Action == "change" && len(rec.Changes) == 0 {
		rec.Action = ""
	}
}

// nameAction replaces the action "change" if the record has only one change, and that change has a verb of its own.
func nameAction(rec *AuditRecord) {
	if rec.Action != "change" || len(rec.Changes) != 1 {
		return
	}
	switch c := rec.Changes[0]; {
	case c.Field == fieldName:
		rec.Action = "rename"
	case c.Field == "enabled" && c.After == yesNo(true), c.Field == fieldDisabled && c.After == flagText(false):
		rec.Action = "enable"
	case c.Field == "enabled", c.Field == fieldDisabled:
		rec.Action = "disable"
	}
}

// touchedFields returns the fields and sets with a cell that has no equal in the other entity, sorted.
func touchedFields(was, is *entity) (fields []string) {
	add := func(e, other *entity) {
		for i := range e.Cells {
			c := &e.Cells[i]
			if o := other.Get(c.Field); o == nil || !c.HasEffectOf(o) {
				fields = append(fields, crdt.BaseField(c.Field))
			}
		}
	}
	add(was, is)
	add(is, was)
	slices.Sort(fields)
	return slices.Compact(fields)
}

// fieldChanges lists the fields that differ.
func fieldChanges(r ref, was, is *entity) (all []FieldChange) {
	for _, f := range touchedFields(was, is) {
		a, b := auditedCell(was, f), auditedCell(is, f)
		if f == "" || hasFlag(r, f, unaudited) {
			continue
		}
		if a == b || (a != nil && b != nil && string(a.Value) == string(b.Value)) {
			continue
		}
		all = append(all, FieldChange{f, auditText(r, a), auditText(r, b)})
	}
	return all
}

// auditedCell returns the cell of a field, or nil. For a set it returns a cell whose value lists the elements.
func auditedCell(e *entity, field string) *cell {
	if elements := e.Elements(field); elements != nil {
		return &cell{Field: field, Value: []byte(strings.Join(elements, ","))}
	}
	return e.Get(field)
}

func yesNo(b bool) string {
	if b {
		return "yes"
	}
	return "no"
}

// auditText returns a value as the audit log shows it: "" for none, "set" for secrets, unknown fields and binary
// data.
func auditText(r ref, c *cell) string {
	if c == nil || len(c.Value) == 0 {
		return ""
	}
	if text, ok := publicText(r, c); ok {
		return text
	}
	return "set"
}
