package cluster

import (
	"fmt"
	"maps"
	"sync/atomic"

	"github.com/dgraph-io/badger/v4"
)

// unsavedWrites are the changes that other gateways sent while the disk was full. They are kept in memory, where every
// reader sees them, so that a revocation holds at this gateway, too. When there is room they go to the disk in one
// transaction, before any other write. If the process ends first, the other gateways send them again.
//
// They are limited to one transaction. A change beyond that limit is refused, and the store is outdated.
type unsavedWrites struct {
	writes   atomic.Pointer[overlay] // never modified once stored; nil: none
	outdated atomic.Bool
	changed  chan struct{} // buffered 1: outdated has changed
}

// add keeps the writes of a group in memory, and reports whether it did. It keeps only what other gateways sent: a local
// change is acknowledged as durable.
func (u *unsavedWrites) add(g *group) bool {
	for i, r := range g.done {
		if r.run != nil && !r.received && g.failed[i] == nil {
			return false
		}
	}
	if len(g.writes) == 0 {
		return true
	}
	all := overlay{}
	if old := u.writes.Load(); old != nil {
		all = maps.Clone(*old)
	}
	maps.Copy(all, g.writes)
	if len(all) > maxEntries || all.bytes() > maxBytes {
		return false
	}
	u.writes.Store(&all)
	return true
}

func (u *unsavedWrites) setOutdated(is bool) {
	if u.outdated.Swap(is) != is {
		select {
		case u.changed <- struct{}{}:
		default:
		}
	}
}

// saveUnsaved writes the unsaved writes to the disk. Only the committer calls it, while no commit is under way.
func (s *Store) saveUnsaved() error {
	if writes := s.unsaved.writes.Load(); writes != nil {
		if err := s.flush(*writes); err != nil {
			return fmt.Errorf("save the changes that were kept in memory: %w", err)
		}
		s.unsaved.writes.Store(nil)
	}
	return nil
}

// begin returns a transaction that reads the committed state, unsaved writes included. The caller discards it.
func (s *Store) begin() (*badger.Txn, error) {
	for {
		writes := s.unsaved.writes.Load()
		txn := s.db.NewTransaction(writes != nil)
		if s.unsaved.writes.Load() != writes { // txn may be older or newer than the state that the writes build on
			txn.Discard()
			continue
		}
		if writes == nil {
			return txn, nil
		}
		if err := writes.copyTo(txn); err != nil { // a Badger transaction reads its own uncommitted writes
			txn.Discard()
			return nil, fmt.Errorf("read the changes that are kept in memory: %w", err)
		}
		return txn, nil
	}
}

// read runs fn on the committed state. Callers outside the committer use view.
func (s *Store) read(fn func(*badger.Txn) error) error {
	txn, err := s.begin()
	if err != nil {
		return err
	}
	defer txn.Discard()
	return fn(txn)
}

// Unsaved reports whether some of what Digest describes is in memory only, because the disk is full.
func (s *Store) Unsaved() bool { return s.unsaved.writes.Load() != nil }

// Outdated reports whether the disk is full and the store has refused changes of other gateways, because they do not fit
// into memory either. Any of those changes may be a revocation. It is false again when the disk has room.
func (s *Store) Outdated() bool { return s.unsaved.outdated.Load() }

// OutdatedChanged receives a value after the result of Outdated has changed.
func (s *Store) OutdatedChanged() <-chan struct{} { return s.unsaved.changed }
