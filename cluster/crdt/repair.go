package crdt

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
)

// Anti-entropy repair. Replicas with equal vectors must have equal cells, unless this code is broken. The
// replicas compare the hashes of 256 buckets, and exchange the cells of those that differ. A cell that only one replica
// has is restored on the other: repair never deletes data.

// BucketHashes has one hash for each bucket. An entity's bucket is the first byte of its ref's SHA-256.
type BucketHashes [256]uint64

// Diff returns the buckets whose hashes differ.
func (b *BucketHashes) Diff(o *BucketHashes) (numbers []byte) {
	for i := range b {
		if b[i] != o[i] {
			numbers = append(numbers, byte(i))
		}
	}
	return numbers
}

func (r Ref) bucket() byte { return sha256.Sum256([]byte(r))[0] }

// ErrNeedsFullSync says that this replica's data is too old to compare with others.
var ErrNeedsFullSync = errors.New("replica is waiting for a full sync")

// BucketHashes computes the hashes from all cells on the disk, and checks them against the state hash. So a repair
// neither begins at a damaged store, nor takes cells from one: the error is then a *disk.DamagedError.
func (s *Store) BucketHashes() (b BucketHashes, err error) {
	if s.fullSync.isRequested() {
		return b, ErrNeedsFullSync
	}
	err = s.View(func(txn Snapshot) error {
		return s.verifyCells(txn, func(r Ref, hash uint64) { b[r.bucket()] ^= hash })
	})
	if err == nil {
		err = s.Damage()
	}
	return b, err
}

// RepairPage returns one page of the cells in the given buckets, encoded for RepairCells as a part of at most 256 KiB.
// The parameter after is the cursor to resume from, or nil for the first page. The result upTo is the cursor for the
// next page, or nil on the last page. A cursor is the ref and the field of the last cell that was sent.
func (s *Store) RepairPage(buckets, after []byte) (part, upTo []byte, err error) {
	if s.fullSync.isRequested() {
		return nil, nil, ErrNeedsFullSync
	}
	var p packer
	p.yield = func(b []byte, _ error) bool { part = b; return true }
	err = s.View(func(txn Snapshot) error {
		st, err := readSummary(txn)
		if err != nil {
			return err
		}
		p.proof = st.Proof
		first, _, _ := CutRef(after)
		it := txn.NewIterator(Prefixed([]byte{AtEntity}))
		defer it.Close()
		for it.Seek(EntityKey(first)); it.Valid(); it.Next() {
			r, _, ok := CutRef(it.Item().Key()[1:])
			if !ok || bytes.IndexByte(buckets, r.bucket()) < 0 {
				continue
			}
			e, err := ReadEntity(txn, r)
			if err != nil {
				return err
			}

			cells := slices.DeleteFunc(e.Cells, func(c Cell) bool { return r == first && string(r)+c.Field <= string(after) })
			fitting := p.fitting(r, cells)

			// An entity is split only if it does not fit a page of its own.
			if fitting < len(cells) && len(p.part) > 0 {
				return nil
			}

			for _, c := range cells[:fitting] {
				p.part = append(p.part, PlacedCell{r, c})
				p.partSize += len(r) + len(c.Raw) + cellOverhead
				upTo = []byte(string(r) + c.Field)
			}
			if fitting < len(cells) {
				return nil
			}
		}
		upTo = nil
		return nil
	})
	if err == nil {
		err = s.Damage()
	}
	if err == nil {
		err = p.send(wirePart{})
	}
	return part, upTo, err
}

// fitting returns how many of an entity's cells still fit into the page.
func (p *packer) fitting(r Ref, cells []Cell) int {
	size := p.partSize
	for i := range cells {
		size += len(r) + len(cells[i].Raw) + cellOverhead
		if size > MaxPart-partOverhead || len(p.part)+i == maxPartCells {
			return i
		}
	}
	return len(cells)
}

// RepairCells merges a page from another replica's RepairPage, including cells that the version vector already covers.
// It returns how many entities changed.
func (s *Store) RepairCells(b []byte) (changed int, err error) {
	p, err := DecodePart(b)
	if err != nil {
		return 0, err
	}
	if err := s.enter(); err != nil {
		return 0, err
	}
	defer s.leave()
	p.cellsOnly = true
	p.repair = true
	if _, _, err := s.splitLate(&p); err != nil { // a delta brings those
		return 0, fmt.Errorf("repair: %w", err)
	}
	if _, err := s.commitPart(&p); err != nil {
		return 0, fmt.Errorf("repair: %w", err)
	}
	return p.changed, s.purgeLarge()
}

// MaxMissing is the maximum number of cells that Store.Missing counts.
const MaxMissing = 10_000

// Missing compares this replica with the replica that has the given digest. It returns the number of cells that the
// other replica lacks, up to MaxMissing, and the number of writes by which the other replica is ahead.
func (s *Store) Missing(digest []byte) (cells int, ahead uint64, err error) {
	err = s.View(func(txn Snapshot) error {
		err := s.compare(txn, digest, func(theirs vectorSummary, ours runTable) {
			for id, seq := range theirs.listed {
				ahead += seq - min(seq, ours.get(id).Seq)
			}
		})
		if err != nil {
			return err
		}
		return s.EachMissing(txn, digest, func(Ref, *Entity, *Cell) bool {
			cells++
			return cells < MaxMissing
		})
	})
	return cells, ahead, err
}

// IsMissingAny reports whether [Store.Missing] would count a cell. It reads at most one.
func (s *Store) IsMissingAny(digest []byte) (missing bool, err error) {
	err = s.View(func(txn Snapshot) error {
		return s.EachMissing(txn, digest, func(Ref, *Entity, *Cell) bool {
			missing = true
			return false
		})
	})
	return missing, err
}

// SameVector reports whether two digests are of the same epochs and have equal version vectors. Their cells may still
// differ.
func SameVector(a, b []byte) bool {
	v, _, err := decodeDigest(a)
	w, _, werr := decodeDigest(b)
	return err == nil && werr == nil && SameEpochs(a, b) && v.equal(w)
}

// SameEpochs reports whether two digests come from replicas that know the same epochs and have entered the same
// renewals.
func SameEpochs(a, b []byte) bool {
	_, x, xerr := decodeDigest(a)
	_, y, yerr := decodeDigest(b)
	return xerr == nil && yerr == nil && bytes.Equal(x.Proof, y.Proof) && bytes.Equal(x.Chain, y.Chain)
}

// Mark is a position in a replica's own writes.
type Mark struct {
	store   *Store
	replica ReplicaID
	seq     uint64
}

// Mark returns the position after this replica's last write.
func (s *Store) Mark() Mark { return *s.mark.Load() }

// In reports whether a digest covers all writes up to the mark.
func (m Mark) In(digest []byte) bool {
	theirs, _, err := decodeDigest(digest)
	v := theirs.listed
	if m.seq > 0 && v[m.replica] == 0 && theirs.rangeOf(m.replica) < len(theirs.ranges) {
		v, err = m.store.ExpandDigest(digest)
	}
	return err == nil && v[m.replica] >= m.seq
}
