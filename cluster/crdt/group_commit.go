package crdt

import (
	"cmp"
	"fmt"
	"maps"
	"runtime"

	"github.com/dgraph-io/badger/v4"
)

const (
	// groupSize is the number of requests at which a group is committed without waiting for more.
	groupSize = 32
	// maxYields is how often the committer yields to waiting writers before it commits a group.
	maxYields = 8
)

// pipeline applies and commits groups of requests. While one group is being synced to disk, the next is applied in memory on top
// of it; if the first fails, so does the second. Writers get their result when their group is durable.
//
//	requests ─► next ─► committing ─► answered
//
// Only the committer uses it.
type pipeline struct {
	store      *Store
	send       func(o Overlay, done chan<- error) error // [Store.send], replaced in tests of failures
	base       *badger.Txn                              // committed state before the group in committing; nil: not open
	tx         *Tx                                      // reused; empty between requests
	next       *group
	committing *group     // nil: none
	committed  chan error // buffered 1: result of committing
	deferred   *request   // did not fit into next
	last       int        // requests in the previous group
	internal   bool       // next holds maintenance, which must not stop halfway on a nearly full disk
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

// ChangedEntity is an entity as readers see it after a transaction.
type ChangedEntity struct {
	Ref    Ref
	Shown  *Entity
	Stored *Entity // Shown and the cells that are held back
}

func newGroup() *group { return &group{writes: Overlay{}} }

// successor returns an empty group, preallocated to the size of g up to a limit.
func (g *group) successor() *group {
	n := len(g.done)
	return &group{writes: make(Overlay, min(len(g.writes), 4*MaxGroup)), done: make([]*request, 0, n), failed: make([]error, 0, n)}
}

// inlet returns the channel for the next request, nil while none can be accepted.
func (p *pipeline) inlet() <-chan *request {
	if p.deferred != nil || len(p.next.done) >= MaxGroup {
		return nil
	}
	return p.store.requests
}

// gather applies waiting requests. Writers of one group tend to write again at the same time, so gather yields to them if the
// group is smaller than the previous one. A large group does not wait: the next can be prepared while it is written.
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

// apply runs a request in memory, or defers it if the group is full.
func (p *pipeline) apply(r *request) {
	s, g := p.store, p.next
	err := p.openBase()
	if full := s.volume.Refusal(); full != nil && r.run != nil && !r.received && !p.internal {
		err = full // fail now, so that the rest of the group can be kept in memory
	}
	if err != nil {
		g.done, g.failed = append(g.done, r), append(g.failed, err)
		return
	}
	t := p.tx
	defer t.reset()
	t.read, t.group, t.Replica = p.reader(), g.writes, *s.replica.Load()
	err = s.perform(r, t)
	size := t.mine.bytes()
	if err == nil && (len(t.mine) > maxEntries || size > maxBytes) {
		err = fmt.Errorf("transaction of %d entries and %d bytes: %w", len(t.mine), size, ErrTooLarge)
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
	g.push = g.push || r.local && len(t.refs) > 0 || t.seq > 0 // a merge may add conflicts
	for at := range t.refs {
		g.changes = append(g.changes, ChangedEntity{at, t.Shown(at), t.entities[at]})
	}
}

// reader returns the state on top of which p.next is applied.
func (p *pipeline) reader() Source {
	if p.committing == nil {
		return Snapshot{p.base}
	}
	return layered{p.committing.writes, Snapshot{p.base}}
}

// commit starts to commit the next group, unless it is empty or another commit is under way. If the disk is full it keeps
// the group in memory or refuses it.
func (p *pipeline) commit() error {
	s, g := p.store, p.next
	if p.committing != nil {
		return nil
	}
	var full error
	if len(g.done) == 0 {
		full = s.volume.Refusal()
	} else if full = s.volume.Check(); p.internal {
		full = nil
	}
	var err error
	if full == nil {
		err = s.saveUnsaved()
		s.unsaved.onRoom()
	}
	if len(g.done) == 0 {
		return err
	}
	err = cmp.Or(err, p.openBase()) // if opened later, the snapshot would wait for this commit
	if ceiling, raised := s.clock.ceilingFor(); raised {
		g.writes[string(MetaCeiling)], g.ceiling = Number(ceiling), ceiling
	}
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

// SubmitNow runs a transaction from within the committer, after all accepted requests. Only [Schema.Maintain] and the committer
// may call it.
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
