package cluster

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"iter"
	"slices"
	"sort"
	"strings"
	"sync"
	"time"
	"unique"

	"gatemesh/cluster/crdt"
	"gatemesh/cluster/model"
)

// AuditQuery selects records. Its zero value selects all.
type AuditQuery struct {
	Since, Until  time.Time // inclusive; zero: no limit
	Security      bool      // only records of level AuditSecurity
	NoBookkeeping bool      // not the records of OwnActor below that level
	Action        string    // only records with this action; "": any
	// Matches, unless it is nil, must accept a record. It is the only condition for which records must be read.
	Matches func(AuditRecord) bool
	Last    int // only the newest Last of the records that meet all conditions; 0: all
}

// OwnActor is the actor of what a gateway does on its own.
var OwnActor = Actor{Name: "gateway"}

// An AuditEntry stands for a record; see [Store.ReadAudit].
type AuditEntry struct {
	auditID
	time                  int64 // Unix milliseconds
	action                unique.Handle[string]
	security, bookkeeping bool
}

type auditID struct {
	replica unique.Handle[crdt.ReplicaID]
	seq     uint64
}

func auditEntryOf(r AuditRecord) AuditEntry {
	security := r.Level == model.AuditSecurity
	return AuditEntry{
		auditID:     auditID{unique.Make(crdt.NewReplicaID(r.Origin, r.Run)), r.Seq},
		time:        r.Time.UnixMilli(),
		action:      unique.Make(r.Action),
		security:    security,
		bookkeeping: r.Actor == OwnActor && !security,
	}
}

func compareAuditEntries(a, b AuditEntry) int {
	switch {
	case a.time != b.time:
		return cmp.Compare(a.time, b.time)
	case a.replica == b.replica:
		return cmp.Compare(a.seq, b.seq)
	}
	x, y := a.replica.Value(), b.replica.Value()
	return cmp.Or(x.Node().Compare(y.Node()), cmp.Compare(x.Incarnation(), y.Incarnation()))
}

// SearchAudit returns the records of [Store.SelectAudit].
func (s *Store) SearchAudit(q AuditQuery) (found []AuditRecord, err error) {
	entries, err := s.SelectAudit(q)
	if err != nil {
		return nil, err
	}
	for r, err := range s.ReadAudit(entries) {
		if err != nil {
			return nil, err
		}
		found = append(found, r)
	}
	return found, nil
}

// SelectAudit returns the entries of the matching records, sorted by time, origin, run and sequence number. It omits
// altered records, which VerifyAudit reports. The caller owns the slice.
func (s *Store) SelectAudit(q AuditQuery) (found []AuditEntry, err error) {
	all, err := s.auditIndex.current(s)
	if err != nil {
		return nil, err
	}
	timeOf := func(i int) time.Time { return time.UnixMilli(all[i].time) }
	if !q.Until.IsZero() {
		all = all[:sort.Search(len(all), func(i int) bool { return timeOf(i).After(q.Until) })]
	}
	all = all[sort.Search(len(all), func(i int) bool { return !timeOf(i).Before(q.Since) }):]
	if q.Last == 0 && q.Action == "" && q.Matches == nil { // most will match
		found = make([]AuditEntry, 0, len(all))
	}
	action := unique.Make(q.Action)
	err = s.View(func(txn snapshot) error {
		for _, e := range slices.Backward(all) {
			if q.Last > 0 && len(found) == q.Last {
				break
			}
			if (q.Security && !e.security) || (q.NoBookkeeping && e.bookkeeping) || (q.Action != "" && e.action != action) {
				continue
			}
			if q.Matches != nil {
				r, ok, err := readAuditRecord(txn, e.auditID)
				if err != nil {
					return err
				}
				if !ok || !q.Matches(r) {
					continue
				}
			}
			found = append(found, e)
		}
		return nil
	})
	slices.Reverse(found)
	return found, err
}

// auditRecordsPerRead limits how many records ReadAudit holds in memory.
const auditRecordsPerRead = 256

// ReadAudit yields the records of some entries. It skips those that were deleted or altered meanwhile, and ends after an
// error. A slow consumer holds up nothing.
func (s *Store) ReadAudit(entries []AuditEntry) iter.Seq2[AuditRecord, error] {
	return func(yield func(AuditRecord, error) bool) {
		for some := range slices.Chunk(entries, auditRecordsPerRead) {
			records, err := s.readAuditRecords(some)
			if err != nil {
				yield(AuditRecord{}, err)
				return
			}
			for _, e := range some {
				if r := records[e.auditID]; r != nil && !yield(*r, nil) {
					return
				}
			}
		}
	}
}

// readAuditRecords returns the intact records of some entries. It reads them chain by chain, as the store has them.
func (s *Store) readAuditRecords(entries []AuditEntry) (map[auditID]*AuditRecord, error) {
	chains := map[unique.Handle[crdt.ReplicaID]][]auditID{}
	for _, e := range entries {
		chains[e.replica] = append(chains[e.replica], e.auditID)
	}
	records := make(map[auditID]*AuditRecord, len(entries))
	return records, s.View(func(txn snapshot) error {
		from := crdt.NewReadahead(txn)
		for _, chain := range chains {
			for _, id := range chain {
				if r, ok, err := readAuditRecord(from, id); err != nil {
					return err
				} else if ok {
					records[id] = &r
				}
			}
		}
		return nil
	})
}

// readAuditRecord returns a record, and false if it is missing, deleted or altered.
func readAuditRecord(from reader, id auditID) (_ AuditRecord, ok bool, _ error) {
	at := auditRef(id.replica.Value(), id.seq)
	b, err := from.Get(crdt.EntityKey(at))
	if err != nil {
		return AuditRecord{}, false, fmt.Errorf("read audit: %w", err)
	}
	if e, err := crdt.DecodeEntity(b); err == nil && e.Generation() == 0 {
		r, err := decodeAuditRecord(at.ID(), e.Value(fieldRecord))
		return r, err == nil, nil
	}
	return AuditRecord{}, false, nil
}

// auditIndex holds the entries of all records in the order of time. The store has them by chain, and after a correction
// of the clock not even one chain is in that order. The first search reads all records, and a later one those that have
// changed. The zero value is empty and ready for use.
type auditIndex struct {
	updating sync.Mutex
	entries  []AuditEntry // never modified

	mu      sync.Mutex       // guards changed; the committer takes it
	changed map[auditID]bool // since entries was read; nil: all records must be read
}

// maxChangedAudit bounds auditIndex.changed while nobody searches.
const maxChangedAudit = 1 << 17

// auditKeyPrefix is what precedes the ID in the key of a record.
var auditKeyPrefix = string(append(crdt.KeyAt(crdt.AtEntity, crdt.KindPrefix(kindAudit)), byte(auditIDSize)))

// note takes a key that a commit has written or deleted.
func (x *auditIndex) note(key string) {
	id, ok := strings.CutPrefix(key, auditKeyPrefix)
	if !ok || len(id) != auditIDSize {
		return
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.changed == nil || len(x.changed) == maxChangedAudit {
		x.changed = nil
		return
	}
	b := []byte(id)
	x.changed[auditID{unique.Make(crdt.ReplicaID(b)), binary.BigEndian.Uint64(b[len(crdt.ReplicaID{}):])}] = true
}

func (x *auditIndex) swapChanged(next map[auditID]bool) (was map[auditID]bool) {
	x.mu.Lock()
	defer x.mu.Unlock()
	was, x.changed = x.changed, next
	return was
}

// current returns the entries of all intact records, sorted. The slice must not be modified.
func (x *auditIndex) current(s *Store) ([]AuditEntry, error) {
	x.updating.Lock()
	defer x.updating.Unlock()
	changed := x.swapChanged(map[auditID]bool{}) // before the snapshot is taken, so that no commit is missed
	if changed != nil && len(changed) == 0 {
		return x.entries, nil
	}
	var read []AuditEntry
	err := s.View(func(txn snapshot) (err error) {
		read, err = readAuditEntries(txn, changed)
		return err
	})
	if err != nil {
		x.swapChanged(nil)
		return nil, err
	}
	slices.SortFunc(read, compareAuditEntries)
	if changed == nil {
		x.entries = nil
	}
	merged := make([]AuditEntry, 0, len(x.entries)+len(read))
	for _, e := range x.entries {
		for len(read) > 0 && compareAuditEntries(read[0], e) < 0 {
			merged, read = append(merged, read[0]), read[1:]
		}
		if !changed[e.auditID] {
			merged = append(merged, e)
		}
	}
	x.entries = append(merged, read...)
	return x.entries, nil
}

// readAuditEntries returns the entries of the intact records among some IDs, or among all if ids is nil.
func readAuditEntries(txn snapshot, ids map[auditID]bool) (all []AuditEntry, err error) {
	if ids == nil {
		err = eachAuditRecord(txn, func(r AuditRecord, fault error) error {
			if fault == nil {
				all = append(all, auditEntryOf(r))
			}
			return nil
		})
		return all, err
	}
	for id := range ids {
		if r, ok, err := readAuditRecord(txn, id); err != nil {
			return nil, err
		} else if ok {
			all = append(all, auditEntryOf(r))
		}
	}
	return all, nil
}
