package crdt

import (
	"context"
	"maps"
	"slices"
	"sync/atomic"

	"gatemesh/internal/loop"
)

// A disk that is full, hangs or has failed has the same effect: local writes are refused, and received changes are kept
// in memory. But a disk that hangs is noticed only in the middle of a commit, which may still succeed at any time. The
// committer then gives that commit up, and never shows it to readers:
//
//	the commit hangs    its local writes are refused, and its received changes are applied again, in memory
//	the disk answers    a second commit undoes the first, and a third saves the changes that are in memory
//
// A crash before the second commit leaves the refused writes on the disk, like any writes that were under way.

// unsavedWrites holds the changes received from other gateways while the disk accepts no writes. All readers see
// them, so revocations still take effect. Afterwards they are saved in one transaction before any other write. If the
// process exits first, the other gateways send them again.
//
// The changes must fit one transaction. Further changes are refused, and the store becomes outdated.
type unsavedWrites struct {
	writes  atomic.Pointer[Overlay] // never modified once stored; nil: none
	state   atomic.Int32            // one of the constants below
	changed chan struct{}           // buffered 1: state has changed
}

// maxUnsaved limits the bytes of the unsaved writes.
const maxUnsaved = 1 << 20

const (
	upToDate   int32 = iota
	outdated         // a change was refused
	catchingUp       // outdated, but the disk accepts writes again
)

// add keeps the writes of a group in memory, and reports whether it did. It refuses groups with local changes, because
// those must be durable when acknowledged.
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
	if len(all) > maxEntries || all.bytes() > maxUnsaved {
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

// onRoom records that the disk accepts writes.
func (u *unsavedWrites) onRoom() {
	if u.state.CompareAndSwap(outdated, catchingUp) {
		loop.Wake(u.changed)
	}
}

// lateCommit is a commit for which the committer no longer waits.
type lateCommit struct {
	done  <-chan error // receives the result; nil: there is no such commit
	saved func()       // called by the committer if the commit has succeeded
	err   error        // the fault that was reported meanwhile
}

// refusal returns the error with which local writes fail now, or nil.
func (p *pipeline) refusal() error {
	if p.late.done != nil {
		return p.late.err
	}
	return p.store.volume.Refusal()
}

// faulty returns a channel that is closed when the committer should stop waiting for the commit in progress.
func (p *pipeline) faulty() <-chan struct{} {
	if p.committing == nil || p.inMemory {
		return nil
	}
	return p.store.volume.Faulty()
}

// giveUp stops waiting for the commit in progress, unless the disk has answered meanwhile.
func (p *pipeline) giveUp() {
	fault := p.store.volume.Fault()
	if fault == nil {
		return
	}
	p.undo = Overlay{}
	for k := range p.committing.writes {
		value, err := p.base.Get([]byte(k))
		if err != nil {
			_ = p.store.volume.Fail(err) // nothing may be written on top of a commit that cannot be undone
			break
		}
		p.undo[k] = value
	}
	p.late = lateCommit{done: p.committed, saved: func() {}, err: fault}
	p.finish(fault)
}

// land handles the result of the late commit. The volume has recorded an error.
func (p *pipeline) land(err error) {
	if err == nil {
		p.late.saved()
	}
	p.late = lateCommit{}
}

// discard drops the commit in progress, and the group on top of it. It fails their local requests with err, and applies
// their received requests again.
func (p *pipeline) discard(err error) {
	var again []*request
	for _, g := range []*group{p.committing, p.next} {
		for i, r := range g.done {
			if g.failed[i] == nil {
				r.abandon()
			}
			if r.received {
				again = append(again, r)
			} else {
				r.done <- err
			}
		}
	}
	p.deferred = slices.Concat(again, p.deferred)
	p.committing = nil
	p.next = newGroup()
	p.store.purgeDue = true // the group may have been a purge
	// The dropped writes may be on the disk after a restart, so a merge that lists a conflict must not reuse their dots.
	p.store.newIncarnation()
	p.retry()
}

// saveUnsaved undoes a commit that was given up, and writes the unsaved writes to the disk. It returns the fault that
// has prevented that. No commit may be under way.
func (p *pipeline) saveUnsaved() error {
	s := p.store
	if p.undo != nil {
		if err := p.save(p.undo, func() { p.undo = nil }); err != nil {
			return err
		}
	}
	writes := s.unsaved.writes.Load()
	if writes == nil {
		return nil
	}
	return p.save(*writes, func() {
		s.db.Publish()
		s.unsaved.writes.CompareAndSwap(writes, nil) // more may have arrived if the commit was late
	})
}

// save commits writes that change nothing for readers, and then calls saved. If the disk hangs, save returns the fault,
// and saved is called when the commit has ended.
func (p *pipeline) save(writes Overlay, saved func()) error {
	done := p.write(writes)
	for {
		select {
		case err := <-done:
			if err == nil {
				saved()
			}
			return err
		case <-p.store.volume.Faulty():
			if fault := p.store.volume.Fault(); fault != nil {
				p.late = lateCommit{done: done, saved: saved, err: fault}
				return fault
			}
		}
	}
}

// ProbeCommit makes a commit that changes nothing, and so shows that the disk works. It blocks and fails like a write.
func (s *Store) ProbeCommit(ctx context.Context) error {
	return s.Submit(ctx, func(t *Tx) error {
		t.SetNumber(MetaFormat, Format)
		return nil
	})
}

// HasUnsavedChanges is like Unsaved, but counts only replicated data, and not the clock's ceiling.
func (s *Store) HasUnsavedChanges() bool {
	writes := s.unsaved.writes.Load()
	return writes != nil && len(headsIn(*writes)) > 0
}

// Unsaved reports whether part of the state that Digest describes exists only in memory, because the disk refuses it.
func (s *Store) Unsaved() bool { return s.unsaved.writes.Load() != nil }

// Outdated reports whether the store has refused changes from other gateways because they fit neither on disk nor in
// memory, or because the committer hangs. Any refused change may be a revocation. The result stays true until CaughtUp is called.
func (s *Store) Outdated() bool { return s.unsaved.state.Load() != upToDate }

// CaughtUp records that the caller has synced with the other gateways since the disk accepts writes again. It does
// nothing while the disk refuses writes.
func (s *Store) CaughtUp() { s.unsaved.state.CompareAndSwap(catchingUp, upToDate) }

// OutdatedChanged receives a value when the store becomes outdated, and when the disk of an outdated store accepts
// writes again.
func (s *Store) OutdatedChanged() <-chan struct{} { return s.unsaved.changed }
