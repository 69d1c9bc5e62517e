package cluster

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"strings"
	"time"

	"gatemesh/cluster/crdt"
)

// Settings of the audit log, and the default.
const (
	SettingAuditLevel = "audit-level" // AuditAll, AuditSecurity or AuditOff
	SettingAuditDays  = "audit-days"  // days for which records are kept, decimal
	DefaultAuditDays  = 90
)

// Levels of the audit log.
const (
	AuditAll      = "all"      // also changes of names, and of what gateways report about themselves
	AuditSecurity = "security" // access, membership, secrets, settings
	AuditOff      = "off"      // nothing
)

// Actor is the author of a change.
type Actor struct {
	Name   string // "user root (0)", "gateway"
	Source string // "control socket, process 4711"; may be empty
}

type actorKey struct{}

// WithActor makes writes with the context appear in the audit log as made by a. Writes without an actor are not
// logged.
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

// AuditRecord describes what one transaction changed in one entity. The records of one run of a gateway form a hash chain, whose
// first record links to the last record of the previous run.
type AuditRecord struct {
	Origin  GatewayID
	Run     uint64 // incarnation of the origin
	Seq     uint64 // in this run, from 1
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
}

// A record is the only cell of an entity of kind "audit", whose ID is the replica and seq. Its value is the hash and
// then the CBOR; the hash is SHA-256 over a context string, the ID and the CBOR.
const (
	kindAudit    = "audit"
	fieldRecord  = "record"
	auditContext = "gatemesh audit record v1\x00"
	auditIDSize  = len(crdt.ReplicaID{}) + 8
)

// An entity of kind "audit-cut" marks where a chain was truncated. Its ID is the replica; its rank and value are the seq and
// hash of the last deleted record.
const (
	kindAuditCut = "audit-cut"
	fieldCut     = "cut"
)

var (
	_ = declare(kind{name: kindAudit, flags: unaudited | unreviewed, automatic: true, silent: true})
	_ = declare(kind{name: kindAuditCut, flags: unaudited | unreviewed, automatic: true, silent: true})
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
		Time: r.Time.UnixMilli(), Actor: brief(r.Actor.Name), Source: brief(r.Actor.Source),
		Action: brief(r.Action), Object: brief(r.Object), Level: r.Level, Before: r.Before[:],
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
func brief(s string) string {
	s = strings.ToValidUTF8(s, "?")
	if len(s) <= maxAuditText {
		return s
	}
	const dots = "…"
	return strings.ToValidUTF8(s[:maxAuditText-len(dots)], "") + dots
}

var errAuditRecord = errors.New("is damaged")

// decodeAuditRecord reads the value of a record's cell. It returns errAuditRecord if the record was altered.
func decodeAuditRecord(id, value []byte) (AuditRecord, error) {
	var r AuditRecord
	if len(id) != auditIDSize {
		return r, errAuditRecord
	}
	a := crdt.ReplicaID(id[:len(crdt.ReplicaID{})])
	r.Origin, r.Run, r.Seq = a.Node(), a.Incarnation(), binary.BigEndian.Uint64(id[len(a):])
	if len(value) < len(r.Hash) {
		return r, errAuditRecord
	}
	r.Hash = [32]byte(value[:32])
	body := value[32:]
	var w wireAudit
	if auditHash(id, body) != r.Hash || decoder.Unmarshal(body, &w) != nil || len(w.Before) != len(r.Before) || len(w.Changes) > maxAuditChanges {
		return r, errAuditRecord
	}
	for _, s := range []string{w.Actor, w.Source, w.Action, w.Object, w.Level} {
		if len(s) > maxAuditText {
			return r, errAuditRecord
		}
	}
	r.Time, r.Before = time.UnixMilli(w.Time).UTC(), [32]byte(w.Before)
	r.Actor, r.Action, r.Object, r.Level = Actor{w.Actor, w.Source}, w.Action, w.Object, w.Level
	for _, c := range w.Changes {
		if max(len(c[0]), len(c[1]), len(c[2])) > maxAuditText {
			return r, errAuditRecord
		}
		r.Changes = append(r.Changes, FieldChange{c[0], c[1], c[2]})
	}
	return r, nil
}
