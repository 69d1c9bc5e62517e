package crdt

import (
	"fmt"
	"maps"
	"sync/atomic"

	"github.com/dgraph-io/badger/v4"

	"gatemesh/node/loop"
)

// unsavedWrites are the changes that other gateways sent while the disk was full. They are kept in memory, where every
// reader sees them, so that a revocation holds at this gateway, too. When there is room they go to the disk in one
// transaction, before any other write. If the process ends first, the other gateways send them again.
//
// They are limited to one transaction. A change beyond that limit is refused, and the store is outdated.
type unsavedWrites struct {
	writes  atomic.Pointer[Overlay] // never modified once stored; nil: none
	state   atomic.Int32            // one of the constants below
	changed chan struct{}           // buffered 1: state has changed
}

const (
	upToDate   int32 = iota
	outdated         // a change was refused
	catchingUp       // and the disk has room again
)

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

// Outdated reports whether the store has refused changes of other gateways, because they fit neither the disk nor the
// memory. Any of those changes may be a revocation. It is true until CaughtUp.
func (s *Store) Outdated() bool { return s.unsaved.state.Load() != upToDate }

// CaughtUp says that the other gateways were asked for their changes since the disk has had room again. It does nothing if
// the disk is still full.
func (s *Store) CaughtUp() { s.unsaved.state.CompareAndSwap(catchingUp, upToDate) }

// OutdatedChanged receives a value when the store becomes outdated, and when the disk of an outdated store has room again.
func (s *Store) OutdatedChanged() <-chan struct{} { return s.unsaved.changed }
