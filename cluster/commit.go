package cluster

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"gatemesh/node/loop"
)

const (
	maxGroup = 256 // requests in one commit
	// maxEntries and maxBytes limit one Badger transaction, below Badger's own limits of 15 % of a memory table.
	maxEntries = 10_000
	maxBytes   = 1 << 20
	largeGroup = maxBytes / 8 // bytes from which on writing a group takes longer than flushing it
)

// request is one transaction for the committer.
type request struct {
	run      func(*tx) error // may run more than once; nil: only raise the clock's ceiling
	failed   func()          // called by the committer when run's writes are lost; may be nil
	applied  func()          // called by the committer when later requests see run's writes; may be nil
	local    bool            // to be pushed to other gateways
	received bool            // merges what another gateway sent, so it may be kept in memory, see unsavedWrites
	actor    *Actor          // logged as the author; nil: not logged
	done     chan error      // buffered 1
}

// abandon reports that the writes of the last run are lost.
func (r *request) abandon() {
	if r.failed != nil {
		r.failed()
	}
}

func newRequest(run func(*tx) error) *request {
	return &request{run: run, local: true, done: make(chan error, 1)}
}

// Run is the committer. It groups waiting writes, up to maxGroup, commits them as one synced transaction, and then
// notifies subscribers and writers. It returns nil when ctx is done or the store is closed, and an error after a
// failed commit, which makes the store unusable. It may be called once.
func (s *Store) Run(ctx context.Context) error {
	if s.enter() != nil {
		return nil // already closed
	}
	defer s.leave()
	if !s.running.CompareAndSwap(false, true) {
		return errors.New("committer runs already")
	}
	defer s.stopOnce.Do(func() { close(s.stopped) })
	s.actor = actorOf(ctx)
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
			_ = s.volume.Check() // writes report it
			s.volume.GrowBallast()
			look = s.volume.NextCheck()
		case <-timer.C:
		}
		if err == nil {
			err = p.commit()
		}
		if err == nil {
			err = s.maintain()
		}
		if err != nil {
			return err
		}
		timer.Reset(s.wait())
	}
}

// wait returns the time until the committer has work of its own.
func (s *Store) wait() time.Duration {
	if s.volume.ReadOnly() {
		return time.Hour // or until there is room
	}
	return s.addressConflicts.wait(time.Now())
}

// maintain does the committer's own work, if there is any, while no commit is under way.
func (s *Store) maintain() error {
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
		return fmt.Errorf("keep house: %w", err)
	}
	if s.addressConflicts.wait(now) == 0 {
		if err := s.reassignDue(now); err != nil {
			return fmt.Errorf("settle addresses: %w", err)
		}
	}
	if s.purgeDue {
		if err := s.purgeTombstones(); err != nil {
			return fmt.Errorf("collect deletions: %w", err)
		}
	}
	if err := s.expireIdempotencyKeys(); err != nil {
		return fmt.Errorf("forget requests: %w", err)
	}
	return nil
}

func (s *Store) perform(r *request, t *tx) error {
	if r.run == nil {
		return nil
	}
	t.futureLimit, t.stampLimit = futureLimit(s.clock.steady.now()), futureLimit(s.clock.now())
	t.time = s.clock.nextWithin(t.stampLimit)
	if err := r.run(t); err != nil {
		return err
	}
	if r.actor != nil {
		if err := t.audit(*r.actor); err != nil {
			return err
		}
	}
	return t.finish()
}

// flush commits an overlay and waits for it.
func (s *Store) flush(o overlay) error {
	done := make(chan error, 1)
	if err := s.send(o, done); err != nil {
		return err
	}
	return <-done
}

// send hands an overlay to Badger, which reports on done whether it is durable. It does not wait for the disk.
func (s *Store) send(o overlay, done chan<- error) error {
	txn := s.db.NewTransaction(true)
	if err := o.copyTo(txn); err != nil {
		txn.Discard()
		return err
	}
	txn.CommitWith(func(err error) { done <- err })
	return nil
}

// noteIrregular sets Store.irregular if writes that are about to be committed call for it.
func (s *Store) noteIrregular(o overlay) {
	for k, v := range o {
		if v != nil && (k[0] == atHeld || k[0] == atAddressConflict) {
			s.irregular.Store(true)
		}
	}
}

// publish makes a commit visible to readers, then notifies the mesh, the subscribers and at last the writers.
func (s *Store) publish(g *group) {
	s.commits.Add(1)
	s.remember(g.writes)
	changed := make([]Ref, len(g.changes))
	for i, c := range g.changes {
		changed[i] = c.ref.public()
	}
	s.ruleIndex.follow(g.changes)
	if s.branches.follow(g.changes) {
		changed = append(changed, s.publishBranches()...)
	}
	if g.push {
		loop.Wake(s.changed)
	}
	s.notify(changed)
	for i, r := range g.done {
		r.done <- g.failed[i]
	}
}

// notify calls the subscribers with what changed.
func (s *Store) notify(refs []Ref) {
	if len(refs) == 0 {
		return
	}
	slices.SortFunc(refs, compareRefs)
	refs = slices.Compact(refs)
	s.mu.Lock()
	subscribers := s.subscribers
	s.mu.Unlock()
	for _, fn := range subscribers {
		fn(refs)
	}
}

// update runs a local transaction and waits until it is durable. If ctx ends before its turn, it is not begun; if
// ctx ends later, it may still be committed.
func (s *Store) update(ctx context.Context, run func(*tx) error) error {
	return s.updateAlways(ctx, s.unlessReadOnly(run))
}

// updateAlways is update even if the store is read-only, except for a full disk.
func (s *Store) updateAlways(ctx context.Context, run func(*tx) error) error {
	return s.submit(ctx, s.localRequest(ctx, run))
}

// localRequest returns the request for a transaction on behalf of ctx's actor.
func (s *Store) localRequest(ctx context.Context, run func(*tx) error) *request {
	run = s.idempotent(ctx, run)
	r := newRequest(func(t *tx) error {
		if ctx.Err() != nil { // t has its stamp already, so it is older than what the caller does after giving up
			return context.Cause(ctx)
		}
		return run(t)
	})
	r.actor = actorOf(ctx)
	return r
}

func (s *Store) submit(ctx context.Context, r *request) error {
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
