package cluster

import (
	"cmp"
	"context"
	"encoding/binary"
	"slices"
	"strings"
	"time"

	"gatemesh/cluster/crdt"
)

// metaAudit holds the end of this gateway's chain: replica, seq and hash of the last record.
var metaAudit = []byte("maudit")

// RecordAudit logs an event that does not change the store, such as revealing a secret. It does nothing if ctx has no actor or
// the audit log is off.
func (s *Store) RecordAudit(ctx context.Context, action, object string) error {
	a := actorOf(ctx)
	if a == nil {
		return nil
	}
	return s.submit(ctx, func(t *tx) error {
		level, err := t.auditLevel()
		if err != nil || level == AuditOff {
			return err
		}
		return t.appendAudit(AuditRecord{Actor: *a, Action: action, Object: object, Level: AuditSecurity})
	})
}

// audit logs what this transaction has changed so far.
func (t *tx) audit(by Actor) error {
	level, err := t.auditLevel()
	if err != nil || level == AuditOff {
		return err
	}
	for _, r := range t.Changed() {
		rec := auditRecordOf(r, t.Before(r), t.Shown(r))
		if rec.Action == "" || level == AuditSecurity && rec.Level != AuditSecurity {
			continue
		}
		rec.Actor = by
		if err := t.appendAudit(rec); err != nil {
			return err
		}
	}
	return nil
}

func (t *tx) auditLevel() (string, error) {
	v, ok, err := readSetting(t, SettingAuditLevel)
	if !ok {
		return AuditAll, err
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

// auditRecordOf describes the change of an entity from was to is. A record without an Action is not to be logged.
func auditRecordOf(r ref, was, is *entity) AuditRecord {
	k := kindOf(r)
	if k.flags&unaudited != 0 {
		return AuditRecord{}
	}
	rec := AuditRecord{Level: AuditSecurity, Action: "change", Object: cmp.Or(titleOf(r, is), titleOf(r, was)), Changes: fieldChanges(r, was, is)}
	switch {
	case is.Alive() && !was.Alive():
		rec.Action = "add"
	case was.Alive() && !is.Alive():
		rec.Action = "remove"
	}
	if k.audit != nil {
		k.audit(&rec, r.ID(), was, is)
	}
	rec.Object = strings.Join(strings.Fields(r.Kind()+" "+rec.Object+" "+publicRef(r).ID), " ")
	return rec
}

// dropIfUnchanged is the kind.audit that drops the record of an entity that was rewritten with the same values.
func dropIfUnchanged(rec *AuditRecord, _ []byte, _, _ *entity) {
	if rec.Action == "change" && len(rec.Changes) == 0 {
		rec.Action = ""
	}
}

// fieldChanges lists the fields that differ.
func fieldChanges(r ref, was, is *entity) (all []FieldChange) {
	fields := make([]string, 0, 16)
	for _, e := range []*entity{was, is} {
		for i := range e.Cells {
			fields = append(fields, e.Cells[i].Field)
		}
	}
	slices.Sort(fields)
	for _, f := range slices.Compact(fields) {
		a, b := was.Get(f), is.Get(f)
		if f == "" || hasFlag(r, f, unaudited) || a != nil && b != nil && string(a.Value) == string(b.Value) {
			continue
		}
		all = append(all, FieldChange{f, auditText(r, a), auditText(r, b)})
	}
	return all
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
