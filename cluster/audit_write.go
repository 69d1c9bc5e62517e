package cluster

import (
	"context"
	"encoding/binary"
	"net/netip"
	"slices"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"
)

// metaAudit holds the end of this gateway's chain: replica, seq and hash of the last record.
var metaAudit = []byte("maudit")

// RecordAudit logs an event that changes nothing here, such as showing a secret. It does nothing if ctx has no actor
// or the audit log is off.
func (s *Store) RecordAudit(ctx context.Context, action, object string) error {
	a := actorOf(ctx)
	if a == nil {
		return nil
	}
	return s.submit(ctx, newRequest(func(t *tx) error {
		level, err := t.auditLevel()
		if err != nil || level == AuditOff {
			return err
		}
		return t.appendAudit(AuditRecord{Actor: *a, Action: action, Object: object, Level: AuditSecurity})
	}))
}

// audit logs what this transaction has changed so far.
func (t *tx) audit(by Actor) error {
	level, err := t.auditLevel()
	if err != nil || level == AuditOff {
		return err
	}
	for _, r := range sortedKeys(t.refs) {
		rec := auditRecordOf(r, t.shownBefore[r], t.shown(r))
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
	b, err := t.get(metaAudit)
	if err != nil {
		return err
	}
	const end = len(replicaID{}) + 8 + 32
	seq := uint64(1)
	if len(b) == end {
		r.Before = [32]byte(b[end-32:])
		if replicaID(b) == t.replica {
			seq = binary.BigEndian.Uint64(b[len(replicaID{}):]) + 1
		}
	}
	at := auditRef(t.replica, seq)
	r.Time = time.UnixMilli(int64(t.time >> 16))
	value, err := r.encode(at.id())
	if err != nil {
		return err
	}
	t.set(metaAudit, append(at.id(), r.Hash[:]...))
	return t.put(at, fieldRecord, value)
}

// auditRecordOf describes the change of an entity from was to is. A record without an Action is not to be logged.
func auditRecordOf(r ref, was, is *entity) AuditRecord {
	rec := AuditRecord{Level: AuditSecurity, Action: "change", Changes: fieldChanges(r, was, is)}
	switch {
	case is.alive() && !was.alive():
		rec.Action = "add"
	case was.alive() && !is.alive():
		rec.Action = "remove"
	}
	if (r.isDevice() || r.kind() == kindSetting || r.kind() == kindUser) && rec.Action == "change" && len(rec.Changes) == 0 {
		return AuditRecord{} // rewritten with the same value
	}
	name := string(is.value(fieldName))
	if name == "" {
		name = string(was.value(fieldName))
	}
	switch r.kind() {
	case kindAudit, kindAuditCut, kindAck, kindKeyStatus:
		return AuditRecord{}
	case kindConflict:
		if rec.Action != "remove" {
			return AuditRecord{} // conflicts are detected, not made by the actor
		}
		rec.Action, rec.Changes = "resolve", nil
	case kindDevice:
		affectsAccess := func(c FieldChange) bool { return c.Field != fieldName && c.Field != DetailNote }
		if rec.Action == "change" && !slices.ContainsFunc(rec.Changes, affectsAccess) {
			rec.Level = AuditAll
		}
	case kindGateway:
		rec.Level = AuditAll
	case kindSetting:
		rec.Action = "set"
	case kindKey:
		k, gone, _ := decodeSharedKey(r.id(), is)
		name = string(k.Kind)
		rec.Action, rec.Changes = "rotate", nil
		switch {
		case gone:
			rec.Action = "remove"
		case was.get(fieldSecret) != nil:
			rec.Action, rec.Changes = "force", fieldChanges(r, was, is)
		}
	case kindOwner:
		rec.Action, name = ownerAction(was, is)
		rec.Changes = nil
	case kindToken:
		rec.Action, name = tokenAction(was, is)
	case string(GrantLogin), string(GrantAPIToken), string(GrantInvitation), string(GrantEnrolKey):
		rec.Action, rec.Changes = grantAction(r, was, is)
	case kindAdmission:
		rec.Action = "admit"
		if was.get(fieldLeft) == nil && is.get(fieldLeft) != nil {
			rec.Action = "leave"
		}
		if is.removed() && !was.removed() {
			rec.Action = "remove"
		}
		if is.evicted() && !was.evicted() {
			rec.Action = "evict"
		}
		if a, ok := decodeAdmission(r.id(), is); ok {
			name = a.Name
		}
	}
	id := r.public().ID
	rec.Object = strings.Join(strings.Fields(r.kind()+" "+name+" "+id), " ")
	return rec
}

// fieldChanges lists the fields that differ.
func fieldChanges(r ref, was, is *entity) (all []FieldChange) {
	if r.kind() == kindDevice && was.alive() && is.alive() && enabled(was) != enabled(is) {
		all = append(all, FieldChange{"enabled", yesNo(enabled(was)), yesNo(enabled(is))})
	}
	fields := make([]string, 0, 16)
	for _, e := range []*entity{was, is} {
		for i := range e.cells {
			fields = append(fields, e.cells[i].field)
		}
	}
	slices.Sort(fields)
	for _, f := range slices.Compact(fields) {
		a, b := was.get(f), is.get(f)
		if f == "" || f == fieldTold && r.kind() == kindGateway || strings.HasPrefix(f, fieldOff) || f == fieldUsedTOTP ||
			f == fieldClient && r.isDevice() || a != nil && b != nil && string(a.value) == string(b.value) {
			continue
		}
		all = append(all, FieldChange{f, auditText(r, f, a), auditText(r, f, b)})
	}
	return all
}

func yesNo(b bool) string {
	if b {
		return "yes"
	}
	return "no"
}

// PublicSetting reports whether the value of a setting may be shown. All others count as secrets.
func PublicSetting(name string) bool {
	_, ok := FindAdminSetting(name)
	return ok || name == settingULA || name == SettingImport || isDefault(name)
}

// auditText returns a value as the audit log shows it: "" for none, "set" for secrets, unknown fields and binary
// data.
func auditText(r ref, field string, c *cell) string {
	if c == nil || len(c.value) == 0 {
		return ""
	}
	text := false
	switch r.kind() {
	case kindDevice:
		if a, ok := netip.AddrFromSlice(c.value); ok && isAddressField(field) {
			return a.String()
		}
		if isDetail(field) {
			return detailText(c)
		}
		if field == fieldNetworks {
			return joinNetworks(splitNetworks(c.value))
		}
		if field == fieldFile {
			c = &cell{value: []byte(decodeDeviceFile(c.value).endpoints())}
		}
		text = field == fieldRuleID || field == fieldName || field == fieldFile || field == fieldKeyInUse || field == fieldCreated ||
			field == fieldClockReset || field == fieldEnrolment
	case kindGateway, KindNetwork:
		text = true
	case KindRule, KindExpectation:
		text = true
	case kindUser:
		text = field == fieldRole || field == fieldCreated || field == fieldDisabled
	case kindSetting:
		text = PublicSetting(string(r.id()))
		if summary, _, ok := strings.Cut(string(c.value), "\n"); ok && isDirectory(string(r.id())) {
			c, text = &cell{value: []byte(summary)}, true
		}
	}
	odd := func(c rune) bool { return !unicode.IsPrint(c) }
	if !text || !utf8.Valid(c.value) || strings.ContainsFunc(string(c.value), odd) {
		return "set"
	}
	return string(c.value)
}
