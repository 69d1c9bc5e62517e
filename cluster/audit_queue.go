package cluster

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"slices"
	"time"

	"gatemesh/cluster/crdt"
	"gatemesh/cluster/model"
)

// The audit log is its own queue for a receiver. Each chain has a mark for each receiver: the sequence number up to
// which that receiver has all records. A mark is a cell of the chain's entity of kind "audit-cut", so every gateway
// learns it. The latest write wins, which after a split may only repeat records.
const fieldSentPrefix = "sent:"

// ReceiverPrefix is the name prefix of the settings that each hold a receiver.
const ReceiverPrefix = model.AlertPrefix + "receiver:"

// switchesLog reports whether an entity decides what the audit log's receiver with the given name learns.
func switchesLog(r ref, receiver string) bool {
	if receiver == "" || r.Kind() != KindSetting {
		return false
	}
	return slices.Contains([]string{
		model.SettingAuditLevel, model.SettingAuditReceiver, model.SettingFlowLog, model.SettingFlowLogSyslog,
		ReceiverPrefix + receiver,
	}, string(r.ID()))
}

// AuditReceiverChanged returns when the setting audit-receiver, or the receiver with the given name, was last written.
// The audit record of that write is not later.
func (s *Store) AuditReceiverChanged(name string) (at time.Time) {
	config := s.config.Load()
	for _, setting := range []string{model.SettingAuditReceiver, ReceiverPrefix + name} {
		if c := config.entity(settingRef(setting)).Get(fieldValue); c != nil && c.Stamp.WallTime().After(at) {
			at = c.Stamp.WallTime()
		}
	}
	return at
}

// AuditChanged returns a channel that signals new audit records, also those of other gateways. It has one reader.
func (s *Store) AuditChanged() <-chan struct{} { return s.auditChanged }

// An AuditQueue holds the audit records that a receiver lacks. It is not safe for concurrent use.
type AuditQueue struct {
	store *Store
	field string
	until time.Time
	// Records that need no sending, but that no mark covers: an earlier record has not been replicated yet, or the mark
	// could not be written.
	done map[ref]bool
}

// NewAuditQueue returns the queue of a receiver, which is identified by at most 32 bytes. The queue of a new receiver
// has all records. Unless until is zero, later records are left out.
func (s *Store) NewAuditQueue(receiver string, until time.Time) *AuditQueue {
	return &AuditQueue{store: s, field: fieldSentPrefix + receiver, until: until, done: map[ref]bool{}}
}

// HasBegun reports whether any gateway has marked a record as sent.
func (q *AuditQueue) HasBegun() (begun bool, err error) {
	err = q.store.Each(kindAuditCut, func(_ []byte, e *entity) error {
		begun = begun || e.Get(q.field) != nil
		return nil
	})
	return begun, err
}

// Peek returns the first records of the queue, chain by chain. Like [Store.SearchAudit] it omits altered records.
func (q *AuditQueue) Peek(limit int) (records []AuditRecord, err error) {
	prefix := append(crdt.KeyAt(crdt.AtEntity, crdt.KindPrefix(kindAudit)), byte(auditIDSize))
	err = q.store.View(func(txn snapshot) error {
		it := txn.NewIterator(crdt.Prefixed(prefix))
		defer it.Close()
		var current crdt.ReplicaID
		for it.Rewind(); it.Valid() && len(records) < limit; {
			id := bytes.Clone(it.Item().Key()[len(prefix):])
			if chain := crdt.ReplicaID(id); chain != current {
				current = chain
				sent, err := q.mark(txn, chain)
				if err != nil {
					return err
				}
				it.Seek(crdt.EntityKey(auditRef(chain, sent+1)))
				continue
			}
			err := it.Item().Value(func(b []byte) error {
				records = q.appendIfUnsent(records, id, b)
				return nil
			})
			if err != nil {
				return err
			}
			it.Next()
		}
		return nil
	})
	if err != nil {
		return nil, fmt.Errorf("read audit: %w", err)
	}
	return records, nil
}

// appendIfUnsent appends the record of a stored entity if it is in the queue.
func (q *AuditQueue) appendIfUnsent(records []AuditRecord, id, stored []byte) []AuditRecord {
	at := crdt.RefOf(kindAudit, id)
	if q.done[at] {
		return records
	}
	var value []byte
	if e, err := crdt.DecodeEntity(stored); err == nil && e.Generation() == 0 {
		value = e.Value(fieldRecord)
	}
	r, err := decodeAuditRecord(id, value)
	if err != nil { // altered, or deleted by CutAudit
		q.done[at] = true
		return records
	}
	if !q.until.IsZero() && r.Time.After(q.until) {
		return records
	}
	return append(records, r)
}

// mark returns the sequence number up to which the records of a chain are sent or deleted.
func (q *AuditQueue) mark(from reader, chain crdt.ReplicaID) (uint64, error) {
	e, err := crdt.ReadEntity(from, crdt.RefOf(kindAuditCut, chain[:]))
	if err != nil {
		return 0, err
	}
	cut, _ := decodeCut(chain[:], e)
	sent, _ := binary.Uvarint(e.Value(q.field))
	if max(sent, cut.seq) >= crdt.MaxCount {
		return 0, nil
	}
	if sent <= cut.seq || chain.Node() != q.store.node {
		return max(sent, cut.seq), nil
	}
	// A gateway has all of its own records. A mark beyond them was forged, and would hide the records to come.
	last, err := from.Get(crdt.EntityKey(auditRef(chain, sent)))
	if last == nil {
		return cut.seq, err
	}
	return sent, err
}

// MarkAuditSent takes records out of the queue. After an error they are still in the queues of the other gateways.
func (q *AuditQueue) MarkAuditSent(ctx context.Context, records []AuditRecord) error {
	marks := map[crdt.ReplicaID]uint64{}
	for _, r := range records {
		chain := crdt.NewReplicaID(r.Origin, r.Run)
		q.done[auditRef(chain, r.Seq)] = true
		marks[chain] = 0
	}
	err := q.store.View(func(txn snapshot) error {
		for chain := range marks {
			sent, err := q.mark(txn, chain)
			if err != nil {
				return err
			}
			for q.done[auditRef(chain, sent+1)] {
				sent++
			}
			marks[chain] = sent
		}
		return nil
	})
	if err != nil {
		return fmt.Errorf("read audit: %w", err)
	}
	err = q.store.submit(ctx, func(t *tx) error {
		for chain, sent := range marks {
			if err := t.Put(crdt.RefOf(kindAuditCut, chain[:]), q.field, binary.AppendUvarint(nil, sent)); err != nil {
				return err
			}
		}
		return nil
	})
	if err != nil {
		return fmt.Errorf("mark audit records as sent: %w", err)
	}
	for at := range q.done {
		id := at.ID()
		if binary.BigEndian.Uint64(id[len(crdt.ReplicaID{}):]) <= marks[crdt.ReplicaID(id)] {
			delete(q.done, at)
		}
	}
	return nil
}
