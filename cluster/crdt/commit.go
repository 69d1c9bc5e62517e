package crdt

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"runtime"
	"slices"
	"time"

	"gatemesh/cluster/disk"
)

const (
	MaxGroup = 256 // requests in one commit
	// maxEntries and maxBytes limit one Badger transaction, below Badger's own limits of 15 % of a memory table.
	maxEntries = 10_000
	maxBytes   = maxMergedEntity + 128<<10 // the largest entity, with its indexes and an audit record
	largeGroup = 128 << 10                 // size in bytes above which writing a group takes longer than syncing it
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
// notifies subscribers and writers. It returns nil when ctx is done or the store is closed, and an error if
// maintenance fails. Neither a disk that hangs or fails (see unsaved.go) nor a lack of file descriptors ends Run. It
// may be called once.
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
	spaceCheck := s.volume.NextCheck()
	for {
		select {
		case <-ctx.Done():
			p.drain()
			return nil
		case <-s.closing:
			p.drain()
			return nil
		case r := <-p.inlet():
			p.apply(r)
			p.gather()
		case err := <-p.committed:
			p.finish(err)
			p.gather()
		case <-p.faulty():
			p.giveUp()
		case err := <-p.late.done:
			p.land(err)
		case <-s.raise:
			p.apply(newRequest(nil))
		case <-spaceCheck:
			_ = s.volume.Check() // later writes return the error
			s.volume.GrowBallast()
			spaceCheck = s.volume.NextCheck()
		case <-timer.C:
		}
		p.commit()
		switch err := s.maintain(ctx); {
		case errors.Is(err, disk.ErrUnchecked):
			timer.Reset(maintenanceRetry)
		case err == nil || errors.Is(err, disk.ErrReadOnly):
			timer.Reset(s.wait())
		default:
			return err
		}
	}
}

// maintenanceRetry is the pause after maintenance has failed for lack of a resource.
const maintenanceRetry = time.Second

// wait returns the time until the next maintenance.
func (s *Store) wait() time.Duration {
	if s.pipeline.refusal() != nil {
		return time.Hour // or until the disk accepts writes
	}
	return s.schema.NextMaintenance(time.Now())
}

// maintain runs the committer's pending maintenance.
func (s *Store) maintain(ctx context.Context) error {
	if s.pipeline.refusal() != nil {
		return nil
	}
	s.pipeline.internal = true
	defer func() { s.pipeline.internal = false }()
	if s.renewing != nil || s.cloned.Swap(false) {
		if err := s.renewIncarnation(); err != nil {
			return fmt.Errorf("renew incarnation: %w", err)
		}
	}
	if s.needsGreaterIncarnation() {
		s.pipeline.drain()
		s.newIncarnation()
	}
	now := time.Now()
	if err := s.trimConflicts(); err != nil {
		return fmt.Errorf("trim conflicts: %w", err)
	}
	if err := s.schema.Maintain(ctx, now); err != nil {
		return err
	}
	// The purge cannot read a commit in progress, which may admit a member.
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
	t.Time = s.lastTime
	t.stampLimit = stampLimit(s.lastTime)
	if err := r.run(t); err != nil {
		return err
	}
	return t.finish()
}

// flush commits an overlay and publishes it, outside the committer.
func (s *Store) flush(o Overlay) error { return s.db.Update(o.copyTo) }

// send commits o without publishing it, and sends the result on done.
func (s *Store) send(o Overlay, done chan<- error) error {
	done <- s.db.Commit(o.copyTo)
	return nil
}

// publish makes a commit visible to readers, then notifies the mesh, the subscribers and finally the writers. onDisk is
// false if the group is only kept in memory.
func (s *Store) publish(g *group, onDisk bool) {
	s.makeVisible(func() {
		if onDisk {
			s.db.Publish()
		}
		s.clock.raised(g.ceiling)
		s.commits.Add(1)
		s.schema.Committed(g.writes, g.changes)
		s.remember(g.writes)
		if g.push {
			s.NotifyChanged()
		}
		s.schema.Changed(g.changes)
	})

	if s.schema.Published != nil {
		s.schema.Published()
	}
	for i, r := range g.done {
		r.done <- g.failed[i]
	}
}

// Submit runs a local transaction in the committer and waits until it is durable. run may be called more than once. If
// ctx ends first, or the disk has a fault, the transaction may still be committed.
func (s *Store) Submit(ctx context.Context, run func(*Tx) error) error {
	return s.enqueue(ctx, newRequest(run))
}

// Barrier waits until all earlier changes are durable and visible, or have failed. After that, a read-only store makes
// no more local writes, except for Leave. Barrier blocks and fails like a write.
func (s *Store) Barrier(ctx context.Context) error { return s.enqueue(ctx, newRequest(nil)) }

// hangGrace is how long a request waits for the committer once the disk has a fault. The committer does not wait for a
// commit then, but it can itself hang: in a read, or when it measures the free space.
const hangGrace = 2 * time.Second

// enqueue hands a request to the committer and waits for the result.
func (s *Store) enqueue(ctx context.Context, r *request) error {
	if err := s.volume.Refusal(); err != nil && !r.received {
		return err
	}
	inlet := s.requests
	faulty := s.volume.Faulty()
	closing := s.closing
	var overdue <-chan time.Time
	for {
		select {
		case inlet <- r:
			inlet, closing = nil, nil // an accepted request gets its result
		case err := <-r.done:
			return err
		case <-faulty:
			faulty = nil
			overdue = time.After(hangGrace)
		case <-overdue:
			fault := s.volume.Fault()
			if fault == nil {
				faulty = s.volume.Faulty()
			} else if r.received && inlet == nil { // the transaction shares variables with the caller
				s.unsaved.onRefusal()
			} else {
				return fault
			}
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-closing:
			return ErrClosed
		case <-s.stopped:
			select {
			case err := <-r.done:
				return err
			default:
				return ErrClosed
			}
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
	base       *disk.Txn                                // the state before the commit in progress; nil if not open
	tx         *Tx                                      // reused; empty between requests
	next       *group
	committing *group       // nil: none
	committed  <-chan error // receives the result of the commit in progress; nil: none
	inMemory   bool         // the commit in progress does not use the disk
	deferred   []*request   // requests that wait for a later group
	last       int          // requests in the previous group
	internal   bool         // the next group holds maintenance writes, which must complete even on a nearly full disk
	serial     bool         // see [TestHooks.SetSerial]

	late lateCommit // see unsaved.go
	undo Overlay    // the earlier values of the keys of a commit that was given up; nil: none
}

// group is a batch of requests that are committed together.
type group struct {
	writes  Overlay
	bytes   int             // limits the size of writes, and of the commit that would undo them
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

// add records a request with its result.
func (g *group) add(r *request, result error) {
	g.done = append(g.done, r)
	g.failed = append(g.failed, result)
}

// successor returns an empty group, preallocated to the size of g up to a limit.
func (g *group) successor() *group {
	n := len(g.done)
	return &group{
		writes: make(Overlay, min(len(g.writes), 4*MaxGroup)),
		done:   make([]*request, 0, n),
		failed: make([]error, 0, n),
	}
}

// inlet returns the channel for the next request, nil while none can be accepted.
func (p *pipeline) inlet() <-chan *request {
	if len(p.deferred) > 0 || len(p.next.done) >= MaxGroup {
		return nil
	}
	return p.store.requests
}

// gather applies waiting requests to the next group. If no commit is in progress and the group is still smaller than
// the previous group, gather yields the processor to let more requests arrive. The reason is that the writers of the
// previous group tend to write again at once. gather returns early when the group reaches largeGroup, so that later
// requests are applied while that group is being written.
func (p *pipeline) gather() {
	for n := 0; !p.serial && (p.committing != nil || p.next.bytes < largeGroup); {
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
	s := p.store
	g := p.next
	if r.run != nil && !p.takeTime() {
		p.deferred = slices.Insert(p.deferred, 0, r)
		return
	}
	err := p.openBase()
	if refusal := p.unlessInternal(p.refusal()); refusal != nil && r.run != nil && !r.received {
		err = refusal // refuse the local write now; a group of only received changes can be kept in memory
	}
	if err != nil {
		g.add(r, err)
		return
	}
	t := p.tx
	defer t.reset()
	t.read = p.reader()
	t.group = g.writes
	t.Replica = *s.replica.Load()
	err = s.perform(r, t)
	if r.run != nil {
		err = unlessDamaged(p.base, err)
	}
	size, tooLarge := t.size()
	if err == nil {
		err = tooLarge
	}
	size += t.freed
	overflows := len(g.writes)+len(t.mine) > maxEntries || g.bytes+size > maxBytes
	if err == nil && len(g.done) > 0 && overflows {
		p.deferred = slices.Insert(p.deferred, 0, r)
		return
	}
	g.add(r, err)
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

// unlessInternal returns the refusal, or nil if the reason is a nearly full disk and the writes are maintenance.
func (p *pipeline) unlessInternal(refusal error) error {
	if _, full := errors.AsType[*disk.ReadOnlyError](refusal); full && p.internal {
		return nil
	}
	return refusal
}

// commit starts to commit the next group, unless it is empty or another commit is under way. If the disk accepts no
// writes, it keeps the group in memory or refuses it.
func (p *pipeline) commit() {
	s := p.store
	g := p.next
	if p.committing != nil {
		return
	}
	refusal := p.refusal()
	if len(g.done) > 0 && p.late.done == nil {
		s.volume.CheckLog()
		refusal = p.unlessInternal(s.volume.Check())
	}
	if refusal == nil {
		refusal = p.saveUnsaved()
	}
	if refusal == nil {
		s.unsaved.onRoom()
	}
	if len(g.done) == 0 {
		return
	}
	g.ceiling = s.clock.save(g.writes)
	err := p.openBase()
	if err == nil && refusal != nil && !s.unsaved.add(g) {
		err = refusal
	}
	if err != nil {
		p.refuse(g, err)
		p.next = newGroup()
		p.closeBase()
		p.retry()
		p.commit()
		return
	}
	p.committing = g
	p.next = g.successor()
	p.last = len(g.done)
	p.inMemory = refusal != nil || len(g.writes) == 0
	if p.inMemory {
		done := make(chan error, 1)
		done <- nil
		p.committed = done
	} else {
		p.committed = p.write(g.writes)
	}
	p.retry()
}

// write starts a commit, and returns the channel for its result: nil or a *disk.FaultError. Nothing waits for the
// goroutine, because the disk may never answer.
func (p *pipeline) write(o Overlay) <-chan error {
	result := make(chan error, 1)
	go func() {
		result <- p.store.volume.Write(func() error {
			done := make(chan error, 1)
			if err := p.send(o, done); err != nil {
				return err
			}
			return <-done
		})
	}()
	return result
}

// retry applies the deferred requests, as far as they fit.
func (p *pipeline) retry() {
	for n := len(p.deferred); n > 0 && len(p.deferred) == n; n-- { // else apply has deferred a request again
		r := p.deferred[0]
		p.deferred = p.deferred[1:]
		p.apply(r)
	}
}

// finish handles the result of the commit in progress.
func (p *pipeline) finish(err error) {
	g := p.committing
	p.committed = nil
	p.closeBase()
	if err != nil {
		p.discard(err)
		return
	}
	p.committing = nil
	p.store.publish(g, !p.inMemory)
	if len(p.next.done) == 0 { // no further commit would retry a request that takeTime has deferred
		p.retry()
	}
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

// drain waits until all accepted requests have their results.
func (p *pipeline) drain() {
	for p.commit(); p.committing != nil; p.commit() {
		select {
		case err := <-p.committed:
			p.finish(err)
		case <-p.faulty():
			p.giveUp()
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
		p.base.Close()
		p.base = nil
	}
}

// SubmitNow runs a transaction from within the committer, after all accepted requests. Only [Schema.Maintain] and the
// committer may call it, and Fill while there is no committer.
func (s *Store) SubmitNow(run func(*Tx) error) error {
	p := &s.pipeline
	p.drain()
	r := newRequest(run)
	p.apply(r)
	p.drain()
	return <-r.done
}

// begin opens the committed state, unsaved writes included. The caller closes the result.
func (s *Store) begin() (*disk.Txn, error) {
	for {
		writes := s.unsaved.writes.Load()
		r := s.db.Begin(writes != nil)
		if s.unsaved.writes.Load() != writes { // the unsaved writes changed meanwhile, so r may not match them
			r.Close()
			continue
		}
		if writes == nil {
			return s.volume.Checked(r), nil
		}
		if err := writes.copyTo(r.Txn); err != nil { // a Badger transaction reads its own uncommitted writes
			r.Close()
			return nil, fmt.Errorf("read the changes that are kept in memory: %w", err)
		}
		return s.volume.Checked(r), nil
	}
}

// read runs fn on the committed state. Callers outside the committer use View.
func (s *Store) read(fn func(Snapshot) error) error {
	txn, err := s.begin()
	if err != nil {
		return err
	}
	defer txn.Close()
	err = s.schema.Reading(Snapshot{txn})
	if err == nil {
		err = fn(Snapshot{txn})
	}
	return unlessDamaged(txn, err)
}
