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
	Since, Until time.Time // both count; zero: no limit
	Security     bool      // only those of the level AuditSecurity
	Last         int       // only so many of the newest; 0: all
}

// SearchAudit returns records by time, then origin, run and seq. It leaves out altered ones, which VerifyAudit reports. It
// passes over all records, because times fall in a chain where a clock was corrected, but it decodes and keeps little more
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
		it := txn.NewIterator(badger.IteratorOptions{Prefix: prefix, Reverse: true}) // so that q.Since rises early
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

// appendIfWanted takes the ID and the value of a record's cell.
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

// peekAuditTime returns the time with which a wireAudit begins. It checks no hash.
func peekAuditTime(value []byte) (time.Time, bool) {
	const start = len(AuditRecord{}.Hash) + 1                                // after the head of the map
	ms, ok := bytes.CutPrefix(value[min(start, len(value)):], []byte{1, 27}) // key 1, a number of 8 bytes
	if !ok || len(ms) < 8 {
		return time.Time{}, false
	}
	return time.UnixMilli(int64(binary.BigEndian.Uint64(ms))), true
}
