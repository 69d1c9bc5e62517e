package crdt

import (
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/cespare/xxhash/v2"

	"gatemesh/cluster/disk"
)

// Package disk notices bytes that change in a file. It cannot notice that a whole table has dropped out of the
// database, or that a value was wrong before it got its checksum. The state hash reveals both, because each transaction
// updates the stored hash from the cells in memory.
//
// Hashing each cell would nearly double the cost of a start. So the store also keeps a checksum, the XOR of the state hash
// and of a fast hash of each stored entity. If the checksum is right, a start or a full delta need not hash the cells.
//
// A damaged store is read-only, as on a full disk: it refuses local changes, and keeps those of other gateways in
// memory. Besides, it gives no cells away. It never repairs itself; the gateway replaces it as a whole.

var (
	errStateHash       = errors.New("the data does not match its stored hash")
	errIncompleteIndex = errors.New("the index of writes does not list all data")
)

// Damage returns a *disk.DamagedError if the store is known to be damaged, and otherwise nil. It reads nothing.
func (s *Store) Damage() error { return s.volume.Damage() }

// Suspect returns a channel that receives a value when Verify should be called; see [disk.Volume.Suspect].
func (s *Store) Suspect() <-chan struct{} { return s.volume.Suspect() }

// Verify checks the store's files, and all cells against the state hash. It returns a *disk.DamagedError if they are
// damaged. If files pass that had failed before, the store accepts writes again.
func (s *Store) Verify() error {
	if err := s.enter(); err != nil {
		return err
	}
	defer s.leave()
	if err := s.volume.Verify(); err != nil {
		return err
	}
	return s.read(func(txn Snapshot) error { return s.verifyCells(txn, nil) })
}

// verifyAtOpen returns a *disk.DamageError if the cells do not match the state hash. It leaves a store of another format
// to load.
func (s *Store) verifyAtOpen() error {
	var correction Overlay
	err := s.readRaw(func(txn Snapshot) error {
		format, err := ReadNumber(txn, MetaFormat)
		if err == nil && (format == 0 || format == Format) {
			correction, err = s.verifyChecksum(txn)
		}
		return err
	})
	if damaged, ok := errors.AsType[*disk.DamagedError](err); ok {
		return damaged.Damage
	}
	if err != nil || correction == nil || s.volume.ReadOnly() {
		return err
	}
	return s.flush(correction)
}

// verifyChecksum checks the cells against the checksum, and if that fails, against the state hash. If only the checksum
// is wrong, it returns the write that corrects the checksum.
func (s *Store) verifyChecksum(txn Snapshot) (correction Overlay, err error) {
	stored, err := ReadNumber(txn, MetaChecksum)
	if err != nil {
		return nil, err
	}
	computed, err := ReadNumber(txn, MetaStateHash)
	if err != nil {
		return nil, err
	}
	err = eachStored(txn, func(r Ref, list []byte) { computed ^= EntityChecksum(r, list) })
	if err != nil || computed == stored {
		return nil, err
	}
	return Overlay{string(MetaChecksum): Number(computed)}, s.verifyCells(txn, nil)
}

// EntityChecksum returns the share of an entity's stored value in the store's checksum; 0 for an empty value.
func EntityChecksum(r Ref, value []byte) uint64 {
	if len(value) == 0 {
		return 0
	}
	var d xxhash.Digest
	d.Reset()
	_, _ = d.WriteString(string(r)) // never fails
	_, _ = d.Write(value)
	return d.Sum64()
}

// eachStored calls fn with the stored form of each entity, which is valid only during the call.
func eachStored(txn Snapshot, fn func(r Ref, list []byte)) error {
	it := txn.NewIterator(Prefixed([]byte{AtEntity}))
	defer it.Close()
	for it.Rewind(); it.Valid(); it.Next() {
		err := it.Item().Value(func(list []byte) error {
			fn(Ref(it.Item().Key()[1:]), list)
			return nil
		})
		if err != nil {
			return fmt.Errorf("read store: %w", err)
		}
	}
	return nil
}

// readRaw runs fn on the database without telling the schema, which must not see another format.
func (s *Store) readRaw(fn func(Snapshot) error) error {
	txn := s.volume.Checked(s.db.Begin(false))
	defer txn.Close()
	return unlessDamaged(txn, fn(Snapshot{txn}))
}

// unlessDamaged returns the result of reading txn, or else why the reads cannot be trusted.
func unlessDamaged(txn *disk.Txn, result error) error {
	if err := txn.Err(); err != nil {
		return err
	}
	return result
}

// verifyCells checks all cells against the state hash. It passes the XOR of each entity's cell hashes to observe, unless
// that is nil.
func (s *Store) verifyCells(txn Snapshot, observe func(r Ref, hash uint64)) error {
	var all uint64
	var hasher entityHasher
	err := eachStored(txn, func(r Ref, list []byte) {
		hash := hasher.hash(r, list)
		all ^= hash
		if observe != nil {
			observe(r, hash)
		}
	})
	if err != nil {
		return err
	}
	stored, err := ReadNumber(txn, MetaStateHash)
	if err == nil && all != stored {
		return s.condemn(txn, errStateHash)
	}
	return err
}

// condemn records that a state is inconsistent, unless that only seems so because a read has failed.
func (s *Store) condemn(txn Snapshot, cause error) error {
	if err := txn.txn.Err(); err != nil {
		return err
	}
	return s.volume.Condemn(cause)
}

// entityHasher computes [Cell.Hash] from the stored form of an entity, without decoding the cells.
type entityHasher struct{ input []byte }

// hash returns the XOR of the hashes of a list of cells. The result for a malformed list matches no state hash.
func (h *entityHasher) hash(ref Ref, list []byte) (all uint64) {
	h.input = append(h.input[:0], ref...)
	for s := (scanner{rest: list}); len(s.rest) > 0; {
		shared := int(s.number(uint64(len(h.input) - len(ref))))
		h.input = append(h.input[:len(ref)+shared], s.sized(maxCell)...)
		sum := sha256.Sum256(h.input)
		all ^= binary.BigEndian.Uint64(sum[:])
	}
	return all
}
