package crdt

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"gatemesh/cluster/disk"
	"gatemesh/internal/epoch"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
)

// PlacedCell is a cell with its entity.
type PlacedCell struct {
	Ref  Ref
	Cell Cell
}

// part is a decoded part of a delta.
type part struct {
	delta     uint64
	index     uint64
	last      bool
	cells     []PlacedCell
	from      vectorSummary // only in the last part
	to        Vector        // entries to advance
	purged    Vector        // Head.Purged of the sender, for the entries of to
	proof     []byte
	epochs    *wireEpochs // nil in most parts
	received  bool        // the part came from another gateway, not from a backup
	intoEmpty bool        // the part is of a backup, and the store has no vector yet
	cellsOnly bool        // the part belongs to no delta
	repair    bool        // merge cells even if the vector already covers them
	// set by merge in the last part if all parts were merged; to then has the entries of all parts
	complete  bool
	advancing bool // set by merge if entries of to are left for another transaction
	// set by merge if the delta is a full sync; local cells that the delta lacks must be dropped first
	fullSync bool
	dropped  bool // the cells that the full sync lacks have been dropped
	changed  int  // set by merge: the number of entities that the part has changed
}

// DecodePart decodes a part. An error wraps ErrInvalidPart.
func DecodePart(b []byte) (part, error) {
	if len(b) > MaxPart {
		return part{}, fmt.Errorf("%w: part of %d bytes", ErrInvalidPart, len(b))
	}
	var w wirePart
	if err := Decoder.Unmarshal(b, &w); err != nil {
		return part{}, fmt.Errorf("%w: part: %w", ErrInvalidPart, err)
	}
	badEpochs := w.Epochs != nil && (w.Index > 0 || len(w.Epochs.Secrets) > maxAwaited)
	badVectors := w.Last != (w.From != nil) || (w.Last && w.To == nil)
	if w.Index >= MaxCount || badEpochs || badVectors {
		return part{}, fmt.Errorf("%w: part out of bounds", ErrInvalidPart)
	}
	cells, err := decodePlaced(w.Cells)
	if err != nil {
		return part{}, err
	}
	p := part{delta: w.Delta, index: w.Index, last: w.Last, cells: cells, proof: w.Proof, epochs: w.Epochs}
	if w.From != nil {
		p.from, err = w.From.summary()
	}
	if err == nil && w.To != nil {
		p.to, p.purged, err = w.heads()
	}
	return p, err
}

// Merge merges one part of a delta. It returns when the part is durable or, if the disk refuses it, kept in memory (see
// Unsaved and Outdated). If the result behind is true, earlier parts are missing, and the caller should request a new
// delta. An invalid part changes nothing, and the error wraps ErrInvalidPart. The cells of a replica in another epoch
// are ignored. The caller must not modify b during the call. Merge blocks until Run is running.
func (s *Store) Merge(b []byte) (behind bool, err error) {
	p, err := DecodePart(b)
	if err != nil {
		return false, err
	}
	if err := s.enter(); err != nil {
		return false, err
	}
	defer s.leave()
	p.received = true
	behind, err = s.takePart(p)
	if errors.Is(err, disk.ErrReadOnly) {
		s.unsaved.onRefusal()
	}
	return behind, err
}

// takePart learns the epochs in a part, and then adds the part to a base or merges it.
func (s *Store) takePart(p part) (behind bool, err error) {
	if p.epochs != nil {
		more := p.epochs.More
		p.epochs = s.chains.add(p.delta, p.epochs)
		if p.epochs == nil {
			return !more, nil
		}
		e, learned, err := s.learn(gateway.ID{}, p.epochs)
		if errors.Is(err, epoch.ErrMissingParent) { // the delta was made for another digest
			return true, nil
		} else if err != nil {
			return false, err
		}
		if len(e.enterable(p.epochs.Secrets)) > 0 {
			s.bases.begin(p.delta, p.epochs.Secrets)
		}
		behind = learned && len(e.Awaited()) > 0
	}
	if complete, ok, err := s.bases.add(&p, s.schema.Kinds); complete != nil {
		return false, s.enterBase(complete)
	} else if ok {
		return false, err
	}
	hasCells, hasVector := s.runs.state()
	s.fullSync.observe(p, hasCells, hasVector)
	if err := s.takeLate(&p); errors.Is(err, ErrOtherEpoch) {
		return behind, nil
	} else if err != nil {
		return false, err
	}
	gap, err := s.mergePart(p)
	if errors.Is(err, disk.ErrReadOnly) { // retry: a local change in the same group may have caused the refusal
		gap, err = s.mergePart(p)
	}
	if errors.Is(err, ErrOtherEpoch) {
		err = nil
	}
	return behind || gap, err
}

// mergePart merges a part, and completes a full sync if the part ends one.
func (s *Store) mergePart(p part) (behind bool, err error) {
	s.fullSync.merging.RLock()
	behind, err = s.commitPart(&p)
	s.fullSync.merging.RUnlock()
	if err == nil && p.fullSync {
		behind, err = s.completeFullSync(&p)
	}
	if err != nil || behind || !p.last {
		return behind, err
	}

	// The vector has advanced.
	s.unmerged.noteReceived(p.to)
	return false, errors.Join(s.purgeLarge(), s.forgetMerged(), s.noteReturns(p.to))
}

// completeFullSync drops the cells that a full sync lacks, and advances the vector. p is its last part.
func (s *Store) completeFullSync(p *part) (behind bool, err error) {
	s.fullSync.merging.Lock()
	defer s.fullSync.merging.Unlock()
	kept := s.fullSync.hashesOf(p)
	if kept == nil {
		return true, nil // another delta completed the full sync meanwhile
	}
	if err := s.dropPurged(kept, p); err != nil {
		return false, err
	}
	p.dropped = true
	if behind, err = s.commitPart(p); err != nil || behind {
		return behind, err
	}
	return false, s.enqueue(context.Background(), newRequest(func(t *Tx) error { return s.acknowledge(t, 0, true) }))
}

// commitPart runs the transactions of a part. It splits the part in halves if large entities make it too big for one
// transaction.
func (s *Store) commitPart(p *part) (behind bool, err error) {
	r := newRequest(func(t *Tx) (err error) {
		behind, err = s.merge(t, p)
		return err
	})
	r.local = false
	r.received = p.received
	r.failed = func() { s.incoming.drop(p.delta); p.complete = false }
	err = s.enqueue(context.Background(), r)

	// One entity is too large by itself. Merge the others, unless the part is of a backup, which nobody sends again.
	if large, ok := errors.AsType[*entityTooLargeError](err); ok && p.received && !p.repair {
		if err := s.receive(func(t *Tx) error { return s.beginPause(t, large.ref) }); err != nil {
			return false, err
		}
		return s.commitPart(p)
	}

	// The entities are too large together.
	if errors.Is(err, ErrTooLarge) && len(p.cells) > 1 {
		half := middleOf(p.cells)
		first := part{cells: p.cells[:half], cellsOnly: true, received: p.received, repair: p.repair, proof: p.proof}
		if _, err := s.commitPart(&first); err != nil {
			return false, err
		}

		p.cells = p.cells[half:]
		behind, err = s.commitPart(p)
		p.changed += first.changed
		return behind, err
	}

	if err != nil {
		return false, err
	}
	if p.advancing {
		return s.commitPart(p)
	}
	return behind, nil
}

// middleOf returns an index that splits at least two cells. It is between two writes if there are several, so that the
// cells of one write become visible together.
func middleOf(cells []PlacedCell) int {
	var starts []int
	for i := 1; i < len(cells); i++ {
		if cells[i].Cell.dot() != cells[i-1].Cell.dot() {
			starts = append(starts, i)
		}
	}
	if len(starts) == 0 {
		return len(cells) / 2
	}
	return starts[len(starts)/2]
}

// merge is the transaction of Merge.
func (s *Store) merge(t *Tx, p *part) (behind bool, err error) {
	t.merges = true
	p.advancing = false
	if err := t.accepts(p.proof); err != nil {
		return false, err
	}
	if p.index == 0 && !p.cellsOnly && s.endPauses() {
		return true, nil // takeLate may have skipped cells of this very part
	}
	if err := s.detectRollback(t, p.cells); err != nil {
		return false, err
	}
	for _, r := range p.cells {
		kind := s.schema.Kinds.Of(r.Ref)
		if kind.rejects(r.Ref, &r.Cell) {
			continue
		}
		s.clock.see(r.Cell.Stamp.Time)
		known, err := t.isCovered(&r.Cell)
		if err != nil {
			return false, err
		}
		if known && !p.repair && !(kind.revives(&r.Cell) && s.fullSync.isRestored()) { // RestorePart skipped these
			continue // stored, superseded, or deleted and purged
		}
		if s.unmerged.skips(&r) {
			continue
		}
		if err := t.applyReceived(r.Ref, r.Cell); err != nil {
			return false, err
		}
	}
	p.changed = len(t.refs)
	s.large.note(t)
	s.purgeDue = s.purgeDue || p.repair // purged tombstones may have returned
	if err := s.detectClone(t, p); err != nil {
		return false, err
	}
	if err := t.listConflicts(); err != nil {
		return false, err
	}
	if p.cellsOnly {
		return false, nil
	}
	if !p.complete && !s.incoming.advance(p) {
		return true, nil
	}
	if !p.last {
		return false, s.incoming.checkSize()
	}
	if enough, err := s.mayAdvance(t, p); err != nil || !enough {
		return true, err
	}
	return s.advanceVector(t, p)
}

// advanceVector raises up to MaxReplicas entries of the vector after a complete delta, and sets p.advancing if more are
// left.
func (s *Store) advanceVector(t *Tx, p *part) (behind bool, err error) {
	ours := s.runs.table
	pending := t.pendingHeads()
	if !p.from.isCoveredBy(ours, pending) { // the sender has omitted every cell that p.from covers
		return true, nil
	}
	var due []ReplicaID
	for id, seq := range p.to {
		if s.unmerged.capped(id, seq) > ours.head(id, pending).Seq {
			due = append(due, id)
		}
	}
	slices.SortFunc(due, compareRuns)
	for _, id := range due[:min(len(due), MaxReplicas)] {
		h := ours.head(id, pending)
		h.Seq = s.unmerged.capped(id, p.to[id])
		h.Purged = min(max(h.Purged, p.purged[id]), h.Seq)
		t.SetHead(id, h)
	}
	// A partly advanced vector may accept stale cells of purged entities, so a crash between the transactions must
	// cause a full sync.
	p.advancing = len(due) > MaxReplicas
	if p.advancing {
		t.SetKey(metaAdvancing, []byte{})
	} else if len(p.to) > MaxReplicas {
		t.DeleteKey(metaAdvancing)
	}
	return false, nil
}

// isCovered reports whether the vector covers a cell.
func (t *Tx) isCovered(c *Cell) (bool, error) {
	h, err := t.head(c.Stamp.Replica)
	return h.Seq >= c.Seq, err
}

// mayAdvance reports whether the vector may advance after a complete delta. It returns false while this replica needs a
// full sync. If the delta is itself the full sync, mayAdvance sets p.fullSync.
func (s *Store) mayAdvance(t *Tx, p *part) (bool, error) {
	if p.dropped {
		if s.hasMissedPurge(t, p) {
			s.fullSync.setBehindPurge(false) // this delta makes up for the purge
		}
		return true, s.endFullSync(t)
	}
	needed := s.needsFullSync(t, p)
	p.fullSync = s.fullSync.hashesOf(p) != nil
	if p.fullSync {
		return false, nil
	}
	if needed {
		s.fullSync.request()
	}
	return !needed, nil
}

// detectClone sets s.cloned if the part has writes of our incarnation that we did not make.
func (s *Store) detectClone(t *Tx, p *part) error {
	own, err := t.head(t.Replica)
	if err != nil {
		return err
	}
	above := p.to[t.Replica] > own.Seq || slices.ContainsFunc(p.cells, func(r PlacedCell) bool {
		return r.Cell.Stamp.Replica == t.Replica && r.Cell.Seq > own.Seq
	})
	if above {
		s.cloned.Store(true)
	}
	return nil
}

// suspectClone records that another replica has writes of our incarnation that we did not make. It does not block.
func (s *Store) suspectClone(id ReplicaID) {
	if !s.cloned.Swap(true) {
		s.log.Debug("a peer has writes by this gateway that are missing locally", "replica", fmt.Sprintf("%x", id))
	}
	loop.Wake(s.raise)
}

const (
	maxDeltas   = 256     // incoming deltas that are tracked
	maxAdvances = 4 << 20 // entries of the vector in all those deltas, or in a base
)

// incomingDeltas tracks the progress of incoming deltas. If a delta's entry is dropped, the delta is requested again.
type incomingDeltas struct {
	byID  map[uint64]*incomingDelta
	order []uint64 // oldest first
}

type incomingDelta struct {
	next       uint64 // next part expected
	to, purged Vector // entries from the parts before the last
}

// advance reports whether all parts up to p were received. Parts may be repeated. If p is the last part, advance
// completes it.
func (in *incomingDeltas) advance(p *part) bool {
	d := in.byID[p.delta]
	if d == nil && p.index == 0 {
		d = in.begin(p.delta)
	}
	if d == nil || p.index > d.next {
		return false
	}
	d.next = max(d.next, p.index+1)
	p.complete = p.last
	if !p.last {
		maps.Copy(d.to, p.to)
		maps.Copy(d.purged, p.purged)
	} else if len(d.to) > 0 {
		maps.Copy(p.to, d.to)
		maps.Copy(p.purged, d.purged)
		in.drop(p.delta) // frees the entries
	}
	return true
}

// checkSize gives up all deltas if they hold too many entries.
func (in *incomingDeltas) checkSize() error {
	n := 0
	for _, d := range in.byID {
		n += len(d.to)
	}
	if n <= maxAdvances {
		return nil
	}
	*in = incomingDeltas{}
	return fmt.Errorf("the incoming version vectors have more than %d entries", maxAdvances)
}

func (in *incomingDeltas) begin(id uint64) *incomingDelta {
	if in.byID == nil {
		in.byID = map[uint64]*incomingDelta{}
	}
	if len(in.order) == maxDeltas {
		in.drop(in.order[0])
	}
	in.byID[id] = &incomingDelta{to: Vector{}, purged: Vector{}}
	in.order = append(in.order, id)
	return in.byID[id]
}

func (in *incomingDeltas) drop(id uint64) {
	delete(in.byID, id)
	in.order = slices.DeleteFunc(in.order, func(o uint64) bool { return o == id })
}

// detectRollback calls Schema.OwnWritesLost if the received cells include writes by this gateway that are missing from
// its disk. That happens if the disk was rolled back, or if a clone of this gateway has run.
func (s *Store) detectRollback(t *Tx, rs []PlacedCell) error {
	for _, r := range rs {
		id := r.Cell.Stamp.Replica
		if id.Node() != s.node {
			continue
		}
		h, err := t.head(id)
		if err != nil {
			return err
		}
		e, err := t.Entity(r.Ref)
		if err != nil {
			return err
		}
		if c := e.Get(r.Cell.Field); r.Cell.Seq <= h.Seq || (c != nil && c.Compare(&r.Cell) == 0) {
			continue
		}
		return s.schema.OwnWritesLost(t)
	}
	return nil
}

// RestorePart merges a part of a backup. Unlike in Merge, the part cannot serve as a full sync. See [Kind.NotRestored]
// and [RestoredPrefix] for the cells that are skipped. If the store has a chain, and the backup is of another epoch, the first part fails
// with ErrOtherEpoch.
func (s *Store) RestorePart(data []byte) error {
	p, err := DecodePart(data)
	if err != nil {
		return err
	}
	if err := s.enter(); err != nil {
		return err
	}
	defer s.leave()
	if p.epochs != nil {
		err := s.read(func(txn Snapshot) error {
			st, err := readSummary(txn)
			if err == nil && st.Chain != nil && !st.matches(p.proof) {
				return ErrOtherEpoch
			}
			return err
		})
		if err != nil {
			return err
		}
		all := s.chains.add(p.delta, p.epochs)
		if p.epochs.More {
			return nil
		} else if all == nil {
			return errors.New("the epochs of the backup are incomplete")
		}
		if _, _, err := s.learn(gateway.ID{}, all); err != nil {
			return err
		}
	}
	_, hasVector := s.runs.state()
	p.intoEmpty = !hasVector
	if p.intoEmpty {
		p.cells = s.schema.Kinds.refileSkipped(p.cells)
	}
	p.cells = slices.DeleteFunc(p.cells, func(c PlacedCell) bool { return s.schema.Kinds.Of(c.Ref).revives(&c.Cell) })
	if _, err := s.mergePart(p); err != nil || !p.last {
		return err
	}
	return s.read(s.fullSync.requestIfMarked)
}

// RestoredPrefix begins the name of a kind that takes the entities which a restore into an empty store would skip. The
// rest of the name is the kind of those entities. Their cells keep their stamps, so a full sync with a member that has
// seen the originals drops them.
const RestoredPrefix = "restored-"

// refileSkipped moves the cells that a restore would skip to their kind with RestoredPrefix, if that is declared.
func (all Kinds) refileSkipped(cells []PlacedCell) []PlacedCell {
	// The tombstone from an earlier restore would outrank the moved cells.
	cells = slices.DeleteFunc(cells, func(c PlacedCell) bool {
		return strings.HasPrefix(c.Ref.Kind(), RestoredPrefix) && c.Cell.Generation%2 == 0
	})
	for i, c := range cells {
		if !all.Of(c.Ref).revives(&c.Cell) {
			continue
		}
		name := RestoredPrefix + c.Ref.Kind()
		if _, declared := all[name]; declared {
			cells[i].Ref = RefOf(name, c.Ref.ID())
		}
	}
	return cells
}

// DecodeCells returns the cells of a part. An error wraps ErrInvalidPart.
func DecodeCells(b []byte) ([]PlacedCell, error) {
	p, err := DecodePart(b)
	return p.cells, err
}

// renewIncarnation switches to a new incarnation after a clone of this machine wrote with the current incarnation (see
// ReplicaID). It rewrites our cells under the new incarnation. It also resets the head of the old incarnation, so that
// the clone's cells can be merged.
func (s *Store) renewIncarnation() error {
	s.pipeline.drain()
	if s.renewing == nil { // else a fault of the disk has interrupted the last call
		s.renewing = s.replica.Load()
		s.newIncarnation()
		s.log.Warn("another copy of this gateway has written to the cluster; using a new incarnation", "node", s.node)
	}
	old := *s.renewing
	for first := true; ; first = false {
		cells, err := s.writtenAs(old, 256)
		if err != nil {
			return err
		}
		if len(cells) == 0 && !first {
			s.renewing = nil
			return nil
		}
		err = s.SubmitNow(func(t *Tx) error {
			h, err := t.head(old)
			if err != nil {
				return err
			}
			h.Seq = 0
			h.Purged = 0
			t.SetHead(old, h)
			return t.rewrite(cells)
		})
		if err != nil {
			return err
		}
	}
}

// writtenAs returns up to limit cells that this store has written as the given replica.
func (s *Store) writtenAs(id ReplicaID, limit int) (cells []PlacedCell, err error) {
	err = s.read(func(txn Snapshot) error {
		t := s.NewTx(txn)
		var markErr error
		err := EachDot(txn, id[:], nil, func(r Ref, _ *Entity, c *Cell) bool {
			var written bool
			if written, markErr = t.wrote(r, c); written {
				cells = append(cells, PlacedCell{r, *c})
			}
			return markErr == nil && len(cells) < limit
		})
		return errors.Join(err, markErr)
	})
	return cells, err
}

// rewrite writes the given cells again under the current incarnation. It writes as many as fit in a transaction, but at
// least one.
func (t *Tx) rewrite(cells []PlacedCell) error {
	for _, old := range cells {
		e, err := t.Entity(old.Ref)
		if err != nil {
			return err
		}
		c := e.Get(old.Cell.Field)
		if c == nil {
			continue
		}
		if t.written > maxTransaction/2 {
			return nil
		}
		again := Cell{Field: c.Field, Generation: c.Generation, Rank: c.Rank, Value: c.Value, Suspended: c.Suspended}
		if err := t.Write(old.Ref, again); err != nil {
			return err
		}
	}
	return nil
}
