package crdt

import (
	"fmt"
	"maps"
	"sync/atomic"

	"github.com/dgraph-io/badger/v4"

	"gatemesh/node/loop"
)

// unsavedWrites holds the changes received from other gateways while the disk is full. All readers see them, so revocations
// still take effect. When there is room, they are saved in one transaction before any other write. If the process exits first,
// the other gateways send them again.
//
// The changes must fit one transaction. Further changes are refused, and the store becomes outdated.
type unsavedWrites struct {
	writes  atomic.Pointer[Overlay] // never modified once stored; nil: none
	state   atomic.Int32            // one of the constants below
	changed chan struct{}           // buffered 1: state has changed
}

const (
	upToDate   int32 = iota
	outdated         // a change was refused
	catchingUp       // outdated, but the disk has room again
)

// add keeps the writes of a group in memory, and reports whether it did. It refuses groups with local changes, because those
// must be durable when acknowledged.
func (u *unsavedWrites) add(g *group) bool {
	for i, r := range g.done {
		if r.run != nil && !r.received && g.failed[i] == nil {
			return false
		}
	}
	if len(g.writes) == 0 {
		return true
	}
	all := Overlay{}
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

// onRefusal records that a change of another gateway was refused.
func (u *unsavedWrites) onRefusal() {
	if u.state.Swap(outdated) != outdated {
		loop.Wake(u.changed)
	}
}

// onRoom records that the disk has room.
func (u *unsavedWrites) onRoom() {
	if u.state.CompareAndSwap(outdated, catchingUp) {
		loop.Wake(u.changed)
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
		if s.unsaved.writes.Load() != writes { // txn may not match the state that writes is based on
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

// read runs fn on the committed state. Callers outside the committer use View.
func (s *Store) read(fn func(Snapshot) error) error {
	txn, err := s.begin()
	if err != nil {
		return err
	}
	defer txn.Discard()
	return fn(Snapshot{txn})
}

// Unsaved reports whether some of what Digest describes is in memory only, because the disk is full.
func (s *Store) Unsaved() bool { return s.unsaved.writes.Load() != nil }

// Outdated reports whether the store has refused changes of other gateways because they fit neither on disk nor in memory. Any
// of them may be a revocation. It stays true until CaughtUp is called.
func (s *Store) Outdated() bool { return s.unsaved.state.Load() != upToDate }

// CaughtUp records that the caller has synced with the other gateways since the disk regained room. It does nothing while the
// disk is full.
func (s *Store) CaughtUp() { s.unsaved.state.CompareAndSwap(catchingUp, upToDate) }

// OutdatedChanged receives a value when the store becomes outdated, and when the disk of an outdated store has room again.
func (s *Store) OutdatedChanged() <-chan struct{} { return s.unsaved.changed }
