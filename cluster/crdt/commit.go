package crdt

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"runtime"
	"sync/atomic"
	"time"

	"github.com/dgraph-io/badger/v4"

	"gatemesh/internal/loop"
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
	failed   func()          // called by the committer when the writes of run are discarded; may be nil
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
	if s.needsGreaterIncarnation() {
		if err := s.pipeline.drain(); err != nil {
			return err
		}
		s.newIncarnation()
	}
	now := time.Now()
	if err := s.trimConflicts(); err != nil {
		return fmt.Errorf("trim conflicts: %w", err)
	}
	if err := s.schema.Maintain(ctx, now); err != nil {
		return err
	}
	// A read that overtakes a commit makes the schema load its state from Badger, so the purge waits for the end of
	// that commit.
	if g := s.pipeline.committing; s.purgeDue && (g == nil || len(g.changes) == 0) {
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
	t.Time, t.stampLimit = s.lastTime, stampLimit(s.lastTime)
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

// Submit runs a local transaction in the committer and waits until it is durable. run may be called more than once. If
// ctx ends first, the transaction may still be committed.
func (s *Store) Submit(ctx context.Context, run func(*Tx) error) error {
	return s.enqueue(ctx, newRequest(run))
}

// Barrier waits until all earlier changes are durable and visible, or have failed. After that, a read-only store makes
// no more local writes, except for Leave. Barrier blocks and fails like a write.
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

const (
	// groupSize is the number of requests at which a group is committed without waiting for more.
	groupSize = 32
	// maxYields is how often the committer yields to waiting writers before it commits a group.
	maxYields = 8
)

// pipeline applies and commits groups of requests. While one group is being synced to disk, the next group is applied
// in memory on top of it. If the first group fails, the next group fails too. Writers get their result when their group
// is durable.
//
//	requests ─► next ─► committing ─► answered
//
// Only the committer uses it.
type pipeline struct {
	store      *Store
	send       func(o Overlay, done chan<- error) error // [Store.send], replaced in tests of failures
	base       *badger.Txn                              // snapshot from before the commit in progress; nil if not open
	tx         *Tx                                      // reused; empty between requests
	next       *group
	committing *group     // nil: none
	committed  chan error // receives the result of the commit in progress; capacity 1
	deferred   *request   // request that did not fit into the next group
	last       int        // requests in the previous group
	internal   bool       // the next group holds maintenance writes, which must complete even on a nearly full disk
}

// group is a batch of requests that are committed together.
type group struct {
	writes  Overlay
	bytes   int
	done    []*request      // in the order in which they were applied
	failed  []error         // result of each request in done
	ceiling uint64          // clock ceiling committed with the group
	changes []ChangedEntity // in the order of the requests
	push    bool            // some changes must be pushed to other gateways
}

// ChangedEntity is an entity as it is after a transaction.
type ChangedEntity struct {
	Ref    Ref
	Entity *Entity
}

func newGroup() *group { return &group{writes: Overlay{}} }

// successor returns an empty group, preallocated to the size of g up to a limit.
func (g *group) successor() *group {
	n := len(g.done)
	return &group{
		writes: make(Overlay, min(len(g.writes), 4*MaxGroup)), done: make([]*request, 0, n),
		failed: make([]error, 0, n),
	}
}

// inlet returns the channel for the next request, nil while none can be accepted.
func (p *pipeline) inlet() <-chan *request {
	if p.deferred != nil || len(p.next.done) >= MaxGroup {
		return nil
	}
	return p.store.requests
}

// gather applies waiting requests to the next group. If no commit is in progress and the group is still smaller than
// the previous group, gather yields the processor to let more requests arrive. The reason is that the writers of the
// previous group tend to write again at once. gather returns early when the group reaches largeGroup, so that later
// requests are applied while that group is being written.
func (p *pipeline) gather() {
	for n := 0; p.committing != nil || p.next.bytes < largeGroup; {
		select {
		case r := <-p.inlet():
			p.apply(r)
			continue
		default:
		}
		if p.committing != nil || n == maxYields || len(p.next.done) >= min(p.last, groupSize) {
			return
		}
		n++
		runtime.Gosched()
	}
}

// takeTime sets Store.lastTime to the time of the next transaction. If the clock has gone back, it begins a new
// incarnation, so that no stamp is used twice. That must wait for the commit of all earlier transactions: until then
// takeTime returns false.
func (p *pipeline) takeTime() bool {
	s := p.store
	now, _ := s.clock.next()
	if now <= s.lastTime {
		if p.committing != nil || len(p.next.done) > 0 {
			return false
		}
		s.newIncarnation()
	}
	s.lastTime = now
	return true
}

// apply runs a request in memory. It defers the request if the group is full, or if takeTime must wait.
func (p *pipeline) apply(r *request) {
	s, g := p.store, p.next
	if r.run != nil && !p.takeTime() {
		p.deferred = r
		return
	}
	err := p.openBase()
	if full := s.volume.Refusal(); full != nil && r.run != nil && !r.received && !p.internal {
		err = full // refuse the local write now; a group of only received changes can be kept in memory
	}
	if err != nil {
		g.done, g.failed = append(g.done, r), append(g.failed, err)
		return
	}
	t := p.tx
	defer t.reset()
	t.read, t.group, t.Replica = p.reader(), g.writes, *s.replica.Load()
	err = s.perform(r, t)
	size, tooLarge := t.size()
	if err == nil {
		err = tooLarge
	}
	if err == nil && len(g.done) > 0 && (len(g.writes)+len(t.mine) > maxEntries || g.bytes+size > maxBytes) {
		p.deferred = r
		return
	}
	g.done, g.failed = append(g.done, r), append(g.failed, err)
	if err != nil {
		r.abandon()
		return
	}
	maps.Copy(g.writes, t.mine)
	g.bytes += size
	if t.applied != nil {
		t.applied()
	}
	g.push = g.push || (r.local && len(t.refs) > 0) || t.seq > 0 // a merge may add conflicts
	for at := range t.refs {
		g.changes = append(g.changes, ChangedEntity{at, t.entities[at]})
	}
}

// reader returns the state on top of which p.next is applied.
func (p *pipeline) reader() Source {
	if p.committing == nil {
		return Snapshot{p.base}
	}
	return layered{p.committing.writes, Snapshot{p.base}}
}

// commit starts to commit the next group, unless it is empty or another commit is under way. If the disk is full it
// keeps the group in memory or refuses it.
func (p *pipeline) commit() error {
	s, g := p.store, p.next
	if p.committing != nil {
		return nil
	}
	var full error
	if len(g.done) == 0 {
		full = s.volume.Refusal()
	} else {
		full = s.volume.Check()
		if p.internal {
			full = nil
		}
	}
	var err error
	if full == nil {
		err = s.saveUnsaved()
		s.unsaved.onRoom()
	}
	if len(g.done) == 0 {
		return err
	}
	// Open the snapshot now, even after an error. Opening it later would block until this commit ends.
	if failure := p.openBase(); err == nil {
		err = failure
	}
	g.ceiling = s.clock.save(g.writes)
	if err == nil && full != nil && !s.unsaved.add(g) {
		p.refuse(g, full)
		p.next = newGroup()
		p.closeBase()
		p.retry()
		return p.commit()
	}
	p.committing, p.next, p.last = g, g.successor(), len(g.done)
	if err == nil && (full != nil || len(g.writes) == 0) {
		p.committed <- nil
	} else if err == nil {
		err = p.send(g.writes, p.committed)
	}
	if err != nil {
		return p.finish(err)
	}
	p.retry()
	return nil
}

// retry applies the deferred request.
func (p *pipeline) retry() {
	if r := p.deferred; r != nil {
		p.deferred = nil
		p.apply(r)
	}
}

// finish handles the result of the commit in flight. An error is returned to all waiting writers.
func (p *pipeline) finish(err error) error {
	g := p.committing
	p.closeBase()
	if err != nil {
		err = fmt.Errorf("commit: %w", err)
		p.refuse(g, err)
		p.refuse(p.next, err)
		if p.deferred != nil {
			p.deferred.abandon()
			p.deferred.done <- err
		}
		p.committing, p.next, p.deferred = nil, newGroup(), nil
		return err
	}
	p.committing = nil
	p.store.clock.raised(g.ceiling)
	p.store.publish(g)
	if len(p.next.done) == 0 { // no further commit would retry a request that takeTime has deferred
		p.retry()
	}
	return nil
}

// refuse fails all requests of a group with err.
func (p *pipeline) refuse(g *group, err error) {
	for i, r := range g.done {
		if g.failed[i] == nil {
			r.abandon()
		}
		r.done <- err
	}
}

// drain waits until all accepted requests are durable.
func (p *pipeline) drain() error {
	for {
		if err := p.commit(); err != nil {
			return err
		}
		if p.committing == nil {
			return nil
		}
		if err := p.finish(<-p.committed); err != nil {
			return err
		}
	}
}

// openBase opens the base snapshot, unless it is already open.
func (p *pipeline) openBase() (err error) {
	if p.base == nil {
		p.base, err = p.store.begin()
	}
	return err
}

// closeBase releases the base snapshot, so that the next one sees newer commits.
func (p *pipeline) closeBase() {
	if p.base != nil {
		p.base.Discard()
		p.base = nil
	}
}

// SubmitNow runs a transaction from within the committer, after all accepted requests. Only [Schema.Maintain] and the
// committer may call it.
func (s *Store) SubmitNow(run func(*Tx) error) error {
	p := &s.pipeline
	if err := p.drain(); err != nil {
		return err
	}
	r := newRequest(run)
	p.apply(r)
	if err := p.drain(); err != nil {
		return err
	}
	return <-r.done
}

// unsavedWrites holds the changes received from other gateways while the disk is full. All readers see them, so
// revocations still take effect. When there is room, they are saved in one transaction before any other write. If the
// process exits first, the other gateways send them again.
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
		if s.unsaved.writes.Load() != writes { // the unsaved writes changed meanwhile, so txn may not match them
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
	if err := s.schema.Reading(Snapshot{txn}); err != nil {
		return err
	}
	return fn(Snapshot{txn})
}

// Unsaved reports whether part of the state that Digest describes exists only in memory, because the disk is full.
func (s *Store) Unsaved() bool { return s.unsaved.writes.Load() != nil }

// Outdated reports whether the store has refused changes from other gateways because they fit neither on disk nor in
// memory. Any refused change may be a revocation. The result stays true until CaughtUp is called.
func (s *Store) Outdated() bool { return s.unsaved.state.Load() != upToDate }

// CaughtUp records that the caller has synced with the other gateways since the disk regained room. It does nothing
// while the disk is full.
func (s *Store) CaughtUp() { s.unsaved.state.CompareAndSwap(catchingUp, upToDate) }

// OutdatedChanged receives a value when the store becomes outdated, and when the disk of an outdated store has room
// again.
func (s *Store) OutdatedChanged() <-chan struct{} { return s.unsaved.changed }
