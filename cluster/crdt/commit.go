package crdt

import (
	"context"
	"errors"
	"fmt"
	"time"
)

const (
	MaxGroup = 256 // requests in one commit
	// maxEntries and maxBytes limit one Badger transaction, below Badger's own limits of 15 % of a memory table.
	maxEntries = 10_000
	maxBytes   = 1 << 20
	largeGroup = maxBytes / 8 // size in bytes above which writing a group takes longer than syncing it
)

// request is one transaction for the committer.
type request struct {
	run      func(*Tx) error // may run more than once; nil: only raise the clock's ceiling
	failed   func()          // called by the committer when run's writes are lost; may be nil
	local    bool            // to be pushed to other gateways
	received bool            // merges remote data, so it may be kept in memory; see unsavedWrites
	done     chan error      // buffered 1
}

// abandon notifies the request that the writes of its last run were discarded.
func (r *request) abandon() {
	if r.failed != nil {
		r.failed()
	}
}

func newRequest(run func(*Tx) error) *request {
	return &request{run: run, local: true, done: make(chan error, 1)}
}

// Run is the committer. It groups waiting writes, up to MaxGroup, commits them as one synced transaction, and then
// notifies subscribers and writers. It returns nil when ctx is done or the store is closed, and an error after a
// failed commit, which makes the store unusable. It may be called once.
func (s *Store) Run(ctx context.Context) error {
	if s.enter() != nil {
		return nil // already closed
	}
	defer s.leave()
	if !s.running.CompareAndSwap(false, true) {
		return errors.New("committer is already running")
	}
	defer s.stopOnce.Do(func() { close(s.stopped) })
	p := &s.pipeline
	defer p.closeBase()
	timer := time.NewTimer(s.wait())
	defer timer.Stop()
	look := s.volume.NextCheck()
	for {
		var err error
		select {
		case <-ctx.Done():
			return p.drain()
		case <-s.closing:
			return p.drain()
		case r := <-p.inlet():
			p.apply(r)
			p.gather()
		case err = <-p.committed:
			if err = p.finish(err); err == nil {
				p.gather()
			}
		case <-s.raise:
			p.apply(newRequest(nil))
		case <-look:
			_ = s.volume.Check() // later writes return the error
			s.volume.GrowBallast()
			look = s.volume.NextCheck()
		case <-timer.C:
		}
		if err == nil {
			err = p.commit()
		}
		if err == nil {
			err = s.maintain(ctx)
		}
		if err != nil {
			return err
		}
		timer.Reset(s.wait())
	}
}

// wait returns the time until the next maintenance.
func (s *Store) wait() time.Duration {
	if s.volume.ReadOnly() {
		return time.Hour // or until there is room
	}
	return s.schema.NextMaintenance(time.Now())
}

// maintain runs the committer's pending maintenance.
func (s *Store) maintain(ctx context.Context) error {
	if s.volume.ReadOnly() {
		return nil
	}
	s.pipeline.internal = true
	defer func() { s.pipeline.internal = false }()
	if s.cloned.Swap(false) {
		if err := s.renewIncarnation(); err != nil {
			return fmt.Errorf("renew incarnation: %w", err)
		}
	}
	now := time.Now()
	if err := errors.Join(s.releaseHeld(now), s.trimConflicts()); err != nil {
		return fmt.Errorf("release held cells and trim conflicts: %w", err)
	}
	if err := s.schema.Maintain(ctx, now); err != nil {
		return err
	}
	if s.purgeDue {
		if err := s.purgeTombstones(); err != nil {
			return fmt.Errorf("purge tombstones: %w", err)
		}
	}
	return nil
}

func (s *Store) perform(r *request, t *Tx) error {
	if r.run == nil {
		return nil
	}
	t.futureLimit, t.stampLimit = futureLimit(s.clock.steady.now()), futureLimit(s.clock.now())
	t.Time = s.clock.nextWithin(t.stampLimit)
	if err := r.run(t); err != nil {
		return err
	}
	return t.finish()
}

// flush commits an overlay and waits for it.
func (s *Store) flush(o Overlay) error {
	done := make(chan error, 1)
	if err := s.send(o, done); err != nil {
		return err
	}
	return <-done
}

// send starts an asynchronous Badger commit of o. The result is sent on done.
func (s *Store) send(o Overlay, done chan<- error) error {
	txn := s.db.NewTransaction(true)
	if err := o.copyTo(txn); err != nil {
		txn.Discard()
		return err
	}
	txn.CommitWith(func(err error) { done <- err })
	return nil
}

// publish makes a commit visible to readers, then notifies the mesh, the subscribers and finally the writers.
func (s *Store) publish(g *group) {
	s.commits.Add(1)
	s.schema.Committed(g.writes, g.changes)
	s.remember(g.writes)
	if g.push {
		s.NotifyChanged()
	}
	s.schema.Changed(g.changes)
	for i, r := range g.done {
		r.done <- g.failed[i]
	}
}

// Submit runs a local transaction in the committer and waits until it is durable. run may be called more than once. If ctx ends
// first, the transaction may still be committed.
func (s *Store) Submit(ctx context.Context, run func(*Tx) error) error {
	return s.enqueue(ctx, newRequest(run))
}

// Barrier waits until all earlier changes are durable and visible, or have failed. After that, a read-only store makes no more
// local writes, except for Leave. Barrier blocks and fails like a write.
func (s *Store) Barrier(ctx context.Context) error { return s.enqueue(ctx, newRequest(nil)) }

// enqueue hands a request to the committer and waits for the result.
func (s *Store) enqueue(ctx context.Context, r *request) error {
	if err := s.volume.Refusal(); err != nil && !r.received {
		return err
	}
	select {
	case s.requests <- r:
	case <-ctx.Done():
		return context.Cause(ctx)
	case <-s.stopped:
		return ErrClosed
	case <-s.closing:
		return ErrClosed
	}
	select {
	case err := <-r.done:
		return err
	case <-ctx.Done():
		return context.Cause(ctx)
	case <-s.stopped:
		select {
		case err := <-r.done:
			return err
		default:
			return ErrClosed
		}
	}
}
