package cluster

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"iter"
	"slices"
	"strconv"
	"time"

	"gatemesh/cluster/crdt"
	"gatemesh/internal/gateway"
)

// AuditFault names an audit record that is missing or was altered.
type AuditFault struct {
	Origin gateway.ID
	Run    uint64
	Seq    uint64
	Reason string // "is damaged", "is missing", …
}

func (f AuditFault) Error() string {
	return fmt.Sprintf("record %s/%x/%d %s", f.Origin, f.Run, f.Seq, f.Reason)
}

// AuditRecords yields all records of one snapshot, chain by chain, in order. An altered record is yielded with an
// AuditFault, and only its Origin, Run and Seq are valid. Any other error ends the iteration. Store.Close blocks until
// the iteration has ended.
func (s *Store) AuditRecords() iter.Seq2[AuditRecord, error] {
	return func(yield func(AuditRecord, error) bool) {
		err := s.View(func(txn snapshot) error {
			return eachAuditRecord(txn, func(r AuditRecord, err error) error {
				if !yield(r, err) {
					return errStopped
				}
				return nil
			})
		})
		if err != nil && !errors.Is(err, errStopped) {
			yield(AuditRecord{}, err)
		}
	}
}

// eachAuditRecord calls fn with the records, by replica and seq.
func eachAuditRecord(txn snapshot, fn func(AuditRecord, error) error) error {
	prefix := append([]byte{crdt.AtEntity, byte(len(kindAudit))}, kindAudit...)
	it := txn.NewIterator(crdt.Prefixed(prefix))
	defer it.Close()
	for it.Rewind(); it.Valid(); it.Next() {
		at, _, ok := crdt.CutRef(it.Item().Key()[1:])
		if !ok || len(at.ID()) != auditIDSize {
			continue // written by a newer version
		}
		b, err := it.Item().ValueCopy(nil)
		if err != nil {
			return fmt.Errorf("read audit: %w", err)
		}
		var value []byte
		if e, err := crdt.DecodeEntity(b); err == nil {
			if e.Generation() > 0 {
				continue // deleted by CutAudit
			}
			value = e.Value(fieldRecord)
		}
		r, err := decodeAuditRecord(at.ID(), value)
		if err != nil {
			err = AuditFault{r.Origin, r.Run, r.Seq, err.Error()}
		}
		if err := fn(r, err); err != nil {
			return err
		}
	}
	return nil
}

// chain identifies the records that a gateway wrote in one run.
type chain struct {
	origin gateway.ID
	run    uint64
}

// cutPoint is the last deleted record of a chain.
type cutPoint struct {
	seq  uint64
	hash [32]byte
	date time.Time // by which the record was judged to be old
}

// VerifyAudit checks every record and hash chain stored here. It returns the number of records and the faults found.
func (s *Store) VerifyAudit() (records int, faults []AuditFault, err error) {
	cuts, err := s.cuts()
	if err != nil {
		return 0, nil, err
	}
	v := verifier{cuts: cuts, hashes: map[[32]byte]gateway.ID{}}
	for c, cut := range cuts {
		v.hashes[cut.hash] = c.origin
	}
	v.faults = earlyCuts(cuts, s.Now())
	for r, err := range s.AuditRecords() {
		var fault AuditFault
		if err != nil && !errors.As(err, &fault) {
			return 0, nil, err
		}
		records++
		v.take(r, err == nil)
	}
	return records, v.end(), nil
}

// earlyCuts returns a fault for each chain that was cut by a date in the future, sorted by chain.
func earlyCuts(cuts map[chain]cutPoint, now time.Time) (faults []AuditFault) {
	for c, cut := range cuts {
		if cut.isEarly(now) {
			reason := "was deleted early" + upTo(1, cut.seq) + ", by a gateway whose clock showed " +
				cut.date.Format(time.RFC3339)
			faults = append(faults, AuditFault{c.origin, c.run, 1, reason})
		}
	}
	slices.SortFunc(faults, func(a, b AuditFault) int {
		return cmp.Or(a.Origin.Compare(b.Origin), cmp.Compare(a.Run, b.Run))
	})
	return faults
}

// cuts returns where chains were cut.
func (s *Store) cuts() (map[chain]cutPoint, error) {
	cuts := map[chain]cutPoint{}
	err := s.Each(kindAuditCut, func(id []byte, e *entity) error {
		if cut, ok := decodeCut(id, e); ok {
			cuts[chainOf(crdt.ReplicaID(id))] = cut
		}
		return nil
	})
	return cuts, err
}

func decodeCut(id []byte, e *entity) (cut cutPoint, ok bool) {
	c := e.Get(fieldCut)
	if len(id) != len(crdt.ReplicaID{}) || c == nil || len(c.Value) != len(cut.hash) {
		return cut, false
	}
	ms, _ := binary.Varint(e.Value(fieldCutDate))
	return cutPoint{c.Rank, [32]byte(c.Value), time.UnixMilli(ms).UTC()}, true
}

// isEarly reports whether the chain was cut by a date in the future.
func (cut cutPoint) isEarly(now time.Time) bool { return cut.date.Sub(now) > crdt.MaxDateStep }

// hasAuditRecords reports whether a record of a gateway, or its tombstone, is stored.
func hasAuditRecords(txn snapshot, n gateway.ID) bool {
	prefix := slices.Concat(crdt.KeyAt(crdt.AtEntity, crdt.KindPrefix(kindAudit)), []byte{byte(auditIDSize)}, n[:])
	it := txn.NewIterator(crdt.Prefixed(prefix))
	defer it.Close()
	it.Rewind()
	return it.Valid()
}

func chainOf(a crdt.ReplicaID) chain { return chain{a.Node(), a.Incarnation()} }

// verifier checks records that come chain by chain, in order.
type verifier struct {
	cuts   map[chain]cutPoint
	hashes map[[32]byte]gateway.ID // hashes of the valid records and of each chain's last deleted record
	faults []AuditFault
	firsts []AuditRecord // records with seq 1

	at    chain
	seq   uint64
	hash  [32]byte
	known bool // hash is valid
}

func (v *verifier) fault(r AuditRecord, seq uint64, reason string) {
	v.faults = append(v.faults, AuditFault{r.Origin, r.Run, seq, reason})
}

func (v *verifier) take(r AuditRecord, intact bool) {
	if c := (chain{r.Origin, r.Run}); c != v.at {
		cut, was := v.cuts[c]
		v.at = c
		v.seq = cut.seq
		v.hash = cut.hash
		v.known = was
	}
	if r.Seq <= v.seq {
		return // the chain was truncated here, but the record's deletion has not arrived yet
	}
	if r.Seq > v.seq+1 {
		v.fault(r, v.seq+1, "is missing"+upTo(v.seq+1, r.Seq-1))
		v.known = false
	}
	switch {
	case !intact:
		v.fault(r, r.Seq, errAuditRecord.Error())
	case v.known && r.Before != v.hash:
		v.fault(r, r.Seq, "does not match the hash of the previous record")
	case r.Seq == 1:
		v.firsts = append(v.firsts, r)
	}
	v.seq = r.Seq
	v.hash = r.Hash
	v.known = intact
	if intact {
		v.hashes[r.Hash] = r.Origin
	}
}

func upTo(first, last uint64) string {
	if first == last {
		return ""
	}
	return ", as are all records up to " + strconv.FormatUint(last, 10)
}

// end checks that the first record of each chain links to a known record of the same gateway, unless it has no link. It
// returns all faults found.
func (v *verifier) end() []AuditFault {
	for _, r := range v.firsts {
		if r.Before != ([32]byte{}) && v.hashes[r.Before] != r.Origin {
			v.fault(r, r.Seq, "follows a missing or damaged record from an earlier run of the gateway")
		}
	}
	return v.faults
}

// AuditSize returns the stored size of the audit records, in bytes. It reads all records.
func (s *Store) AuditSize() (size int64, err error) {
	err = s.View(func(txn snapshot) error {
		it := txn.NewIterator(crdt.Prefixed(crdt.KeyAt(crdt.AtEntity, crdt.KindPrefix(kindAudit))))
		defer it.Close()
		for it.Rewind(); it.Valid(); it.Next() {
			err := it.Item().Value(func(b []byte) error {
				if e, err := crdt.DecodeEntity(b); err == nil && e.Generation() == 0 { // not deleted by CutAudit
					size += int64(len(it.Item().Key()) + len(b))
				}
				return nil
			})
			if err != nil {
				return fmt.Errorf("read audit: %w", err)
			}
		}
		return nil
	})
	return size, err
}

// cutsPerWrite limits one transaction of CutAudit.
const cutsPerWrite = 256

// CutAudit deletes old records from the start of each chain, and keeps the hash of the last deleted record. The
// parameter own is the age from which this gateway's records are deleted. The parameter others is that age for the
// records of other gateways, which may no longer exist. Ages count up to [crdt.Store.EarliestNow]. CutAudit returns the
// number of deleted records.
func (s *Store) CutAudit(ctx context.Context, own, others time.Duration) (n int, err error) {
	now := s.EarliestNow()
	var old []AuditRecord
	var kept chain // chain whose remaining records are kept
	err = s.View(func(txn snapshot) error {
		return eachAuditRecord(txn, func(r AuditRecord, err error) error {
			c := chain{r.Origin, r.Run}
			limit := others
			if r.Origin == s.node {
				limit = own
			}
			if err != nil || c == kept || now.Sub(r.Time) <= limit {
				kept = c
				return nil
			}
			old = append(old, r)
			return nil
		})
	})
	if err != nil {
		return 0, err
	}
	for some := range slices.Chunk(old, cutsPerWrite) {
		if err := s.submit(ctx, func(t *tx) error { return t.cut(some, now) }); err != nil {
			return n, err
		}
		n += len(some)
	}
	return n, nil
}

// cut deletes records that are old at the given time.
func (t *tx) cut(rs []AuditRecord, now time.Time) error {
	for i, r := range rs {
		a := crdt.NewReplicaID(r.Origin, r.Run)
		gone, err := t.Entity(auditRef(a, r.Seq))
		if err != nil {
			return err
		}
		if gone.Generation() == 0 {
			if err := t.deleteUncreated(auditRef(a, r.Seq)); err != nil {
				return err
			}
		}
		if i+1 < len(rs) && rs[i+1].Origin == r.Origin && rs[i+1].Run == r.Run {
			continue
		}
		at := crdt.RefOf(kindAuditCut, bytes.Clone(a[:]))
		e, err := t.Entity(at)
		if err != nil {
			return err
		}
		if c := e.Get(fieldCut); c != nil && c.Rank >= r.Seq {
			continue
		}
		if err := t.Write(at, cell{Field: fieldCut, Rank: r.Seq, Value: r.Hash[:]}); err != nil {
			return err
		}
		date := binary.AppendVarint(nil, now.UnixMilli())
		if err := t.Write(at, cell{Field: fieldCutDate, Rank: r.Seq, Value: date}); err != nil {
			return err
		}
	}
	return nil
}

// errStopped means that the consumer stopped an iteration.
var errStopped = errors.New("stopped by the consumer")
