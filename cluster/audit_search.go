package cluster

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"fmt"
	"slices"
	"time"

	"github.com/dgraph-io/badger/v4"

	"gatemesh/cluster/crdt"
)

// AuditQuery selects records. Its zero value selects all.
type AuditQuery struct {
	Since, Until time.Time // inclusive; zero: no limit
	Security     bool      // only records of level AuditSecurity
	Last         int       // only the newest Last records; 0: all
}

// SearchAudit returns the matching records, sorted by time, origin, run and seq. It omits altered records, which VerifyAudit
// reports. It scans all records, because a clock correction breaks the time order of a chain, but decodes and keeps few more
// than it returns.
func (s *Store) SearchAudit(q AuditQuery) (found []AuditRecord, err error) {
	trim := func() {
		slices.SortFunc(found, compareAuditRecords)
		if q.Last > 0 && len(found) > q.Last {
			found = slices.Delete(found, 0, len(found)-q.Last)
			q.Since = found[0].Time
		}
	}
	err = s.View(func(txn snapshot) error {
		prefix := append(crdt.KeyAt(crdt.AtEntity, crdt.KindPrefix(kindAudit)), byte(auditIDSize))
		it := txn.NewIterator(badger.IteratorOptions{Prefix: prefix, Reverse: true}) // newest first, so that trim raises q.Since early
		defer it.Close()
		for it.Seek(slices.Concat(prefix, bytes.Repeat([]byte{0xff}, auditIDSize))); it.Valid(); it.Next() {
			err := it.Item().Value(func(b []byte) error {
				if e, err := crdt.DecodeEntity(b); err == nil && e.Generation() == 0 { // else altered, or deleted by CutAudit
					found = q.appendIfWanted(found, it.Item().Key()[len(prefix):], e.Value(fieldRecord))
				}
				return nil
			})
			if err != nil {
				return fmt.Errorf("read audit: %w", err)
			}
			if q.Last > 0 && len(found)/2 >= q.Last {
				trim()
			}
		}
		return nil
	})
	if err != nil {
		return nil, err
	}
	trim()
	return found, nil
}

func compareAuditRecords(a, b AuditRecord) int {
	return cmp.Or(a.Time.Compare(b.Time), bytes.Compare(a.Origin[:], b.Origin[:]), cmp.Compare(a.Run, b.Run), cmp.Compare(a.Seq, b.Seq))
}

// appendIfWanted appends the record with the given ID and cell value to found if it matches q.
func (q *AuditQuery) appendIfWanted(found []AuditRecord, id, value []byte) []AuditRecord {
	outside := func(t time.Time) bool { return t.Before(q.Since) || !q.Until.IsZero() && t.After(q.Until) }
	if t, ok := peekAuditTime(value); ok && outside(t) {
		return found
	}
	r, err := decodeAuditRecord(id, value)
	if err != nil || outside(r.Time) || q.Security && r.Level != AuditSecurity {
		return found
	}
	return append(found, r)
}

// peekAuditTime returns the time of an encoded record without decoding the rest or checking the hash.
func peekAuditTime(value []byte) (time.Time, bool) {
	const start = len(AuditRecord{}.Hash) + 1                                // after the CBOR map header
	ms, ok := bytes.CutPrefix(value[min(start, len(value)):], []byte{1, 27}) // key 1, a number of 8 bytes
	if !ok || len(ms) < 8 {
		return time.Time{}, false
	}
	return time.UnixMilli(int64(binary.BigEndian.Uint64(ms))), true
}
