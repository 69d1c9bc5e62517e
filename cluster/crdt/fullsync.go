package crdt

import (
	"context"
	"slices"
	"sync"
)

// Full sync. Suppose that an entity is deleted while replica A is absent, and that the other replicas purge the
// tombstone before A returns. A would then keep the entity forever. So A requests all cells from a peer B, by sending
// an empty digest. If B's version vector covers a cell of A but B did not send that cell, the cell was deleted, and A
// drops it. The writes that A made while absent stay, because B's vector does not cover them.
//
// A finds that out from any delta. With each entry of its vector, the sender states the last write of that replica of
// which a cell was purged (Head.Purged). A receiver whose own entry is lower has never had that tombstone, and will
// never get it. The reason does not matter: the members may have stopped waiting for the receiver or never heard of it,
// or its disk may have been rolled back.

// maxFullDeltas limits how many incoming deltas are tracked at once.
const maxFullDeltas = 8

// fullSync tracks the deltas that may serve as a full sync.
type fullSync struct {
	// merging is held exclusively while a full sync drops cells and advances the vector, and shared by other merges. A
	// cell that arrived from a stale peer between the two steps would stay, under a vector that covers its tombstone.
	merging sync.RWMutex

	mu                 sync.Mutex // guards the fields below
	restoredFromBackup bool       // the cells came from a backup, so a full sync is needed anyway
	requested          bool
	// behindPurge is set while a known purge is missing. All peers answer the empty digest, and the first answer ends
	// the request. If that peer has missed the purge too, a later answer must still serve, or the faster peer would win
	// each time.
	behindPurge bool
	seen        map[uint64]*fullDelta // nil: deltas are not tracked
	filled      bool                  // cells have arrived since the store was opened
	filledBy    uint64                // the delta from which all cells of other replicas have come; 0: none
}

// fullDelta is an incoming delta that has been received without gaps so far.
type fullDelta struct {
	next   uint64              // next part expected
	hashes map[uint64]struct{} // hashes of the cells received
}

// load reads the reasons for a full sync that outlast a restart. It must precede all other calls.
func (w *fullSync) load(r Reader) error {
	restored, err := r.Get(MetaRestored)
	if err != nil {
		return err
	}
	advancing, err := r.Get(metaAdvancing)
	if err != nil {
		return err
	}
	w.restoredFromBackup = restored != nil
	if advancing != nil {
		w.request()
	}
	return nil
}

// requestIfMarked requests a full sync if the store is marked as restored.
func (w *fullSync) requestIfMarked(txn Snapshot) error {
	mark, err := txn.Get(MetaRestored)
	if mark != nil {
		w.request()
	}
	return err
}

func (w *fullSync) isRequested() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.requested
}

// request marks a full sync as needed.
func (w *fullSync) request() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.requestLocked()
}

func (w *fullSync) requestLocked() {
	w.requested = true
	if w.seen == nil {
		w.seen = map[uint64]*fullDelta{}
	}
}

func (w *fullSync) setBehindPurge(behind bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.behindPurge = behind
}

// hasOnly reports whether a delta has filled an empty store, which then has no cell that the delta's sender has purged.
func (w *fullSync) hasOnly(delta uint64) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return !w.filled || (w.filledBy == delta && delta != 0)
}

// observe records the cell hashes of a part, if all earlier parts of its delta were received. The other parameters
// describe the store before the part is merged.
func (w *fullSync) observe(p part, hasCells, hasVector bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.filled = w.filled || hasCells
	switch {
	case !w.filled && len(p.cells) > 0:
		w.filled = true
		w.filledBy = p.delta
	case !w.filled || p.delta == w.filledBy:
	case !hasVector && p.index == 0: // a join begins again, and this delta has all cells anyway
		w.filledBy = 0
		w.requestLocked()
	case len(p.cells) > 0:
		w.filledBy = 0
	}
	if w.seen == nil {
		return
	}
	if p.last && !p.from.isEmpty() {
		delete(w.seen, p.delta)
		return
	}
	d := w.seen[p.delta]
	if d == nil {
		if p.index > 0 {
			return
		}
		if len(w.seen) == maxFullDeltas {
			clear(w.seen)
		}
		d = &fullDelta{hashes: map[uint64]struct{}{}}
		w.seen[p.delta] = d
	}
	if p.index != d.next { // out of order, or a repetition
		return
	}
	d.next++
	for i := range p.cells {
		d.hashes[p.cells[i].Cell.Hash(p.cells[i].Ref)] = struct{}{}
	}
}

// hashesOf returns the hashes of all cells of a delta, given its last part, or nil if parts are missing.
func (w *fullSync) hashesOf(p *part) map[uint64]struct{} {
	w.mu.Lock()
	defer w.mu.Unlock()
	if !p.from.isEmpty() {
		return nil
	}
	if d := w.seen[p.delta]; d != nil && d.next == p.index+1 {
		return d.hashes
	}
	return nil
}

// finish ends the request.
func (w *fullSync) finish() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.requested = false
	w.restoredFromBackup = false
	if !w.behindPurge {
		w.seen = nil
	}
}

// isRestored reports whether the cells came from a backup.
func (w *fullSync) isRestored() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.restoredFromBackup
}

// MarkRestored durably records that the cells came from a backup. The replica then does a full sync with the next
// member that it reaches, which drops what was deleted since. MarkRestored blocks until Run is running.
func (s *Store) MarkRestored(ctx context.Context) error {
	return s.Submit(ctx, func(t *Tx) error {
		s.markRestored(t)
		return nil
	})
}

// markRestored sets the restored flag: in memory at once, on disk when t commits.
func (s *Store) markRestored(t *Tx) {
	t.SetKey(MetaRestored, []byte{})
	s.fullSync.mu.Lock()
	defer s.fullSync.mu.Unlock()
	s.fullSync.restoredFromBackup = true
}

// needsFullSync reports whether this replica may have cells whose tombstones it will never get. It is called for the
// last part of a delta, before the vector advances.
func (s *Store) needsFullSync(t *Tx, p *part) bool {
	switch missed := s.hasMissedPurge(t, p); {
	case missed && p.received:
		s.fullSync.setBehindPurge(true)
		return true
	case missed: // a backup cannot serve as a full sync, and there may be no other member: advance, and sync later
		t.SetKey(MetaRestored, []byte{})
	}
	return s.fullSync.isRestored() || s.fullSync.isRequested()
}

// hasMissedPurge reports whether the sender of a complete delta has purged a cell that this replica's vector does not
// cover.
func (s *Store) hasMissedPurge(t *Tx, p *part) bool {
	if len(p.purged) == 0 || p.intoEmpty || (p.received && s.fullSync.hasOnly(p.delta)) {
		return false
	}
	pending := t.pendingHeads()
	for id, seq := range p.purged {
		if s.runs.table.head(id, pending).Seq < seq && !s.unmerged.hasPassed(id, seq) {
			return true
		}
	}
	return false
}

// endFullSync completes the full sync. t is the transaction that advances the vector.
func (s *Store) endFullSync(t *Tx) error {
	s.fullSync.finish()
	for _, mark := range [][]byte{MetaRestored, metaAdvancing} {
		if b, err := t.Get(mark); err != nil {
			return err
		} else if b != nil {
			t.DeleteKey(mark)
		}
	}
	return nil
}

// dropPurged drops the local cells that the sender of a full sync has purged. A cell counts as purged if the sender's
// version vector covers it but the sender did not send it. If this replica has meanwhile edited a purged entity, the
// edited cells remain without a generation cell. They count as a tombstone, and are purged later.
func (s *Store) dropPurged(received map[uint64]struct{}, last *part) error {
	var gone []PlacedCell
	var late bool
	err := s.View(func(txn Snapshot) (err error) {
		if late, err = s.purgesLate(txn, last); err != nil {
			return err
		}
		return EachEntity(txn, nil, func(r Ref, e *Entity) error {
			for _, c := range e.Cells {
				if _, ok := received[c.Hash(r)]; !ok && last.to.Has(&c) {
					gone = append(gone, PlacedCell{r, c})
				}
			}
			return nil
		})
	})
	if err != nil || len(gone) == 0 {
		return err
	}
	s.log.Warn("removed records that the cluster deleted while this gateway was away", "cells", len(gone))
	for some := range slices.Chunk(gone, purgeBatch) {
		r := newRequest(func(t *Tx) error {
			if err := t.accepts(last.proof); err != nil {
				return err
			}
			if late {
				return t.dropLate(some)
			}
			return t.DropAll(some)
		})
		r.local = false
		if err := s.enqueue(context.Background(), r); err != nil {
			return err
		}
	}
	return nil
}

// DropAll purges the given cells, except those that have been replaced meanwhile.
func (t *Tx) DropAll(gone []PlacedCell) error {
	for _, g := range gone {
		e, err := t.Entity(g.Ref)
		if err != nil {
			return err
		}
		i, ok := e.find(g.Cell.Field)
		if !ok || e.Cells[i].Compare(&g.Cell) != 0 {
			continue
		}
		if err := t.drop(g.Ref, e, i); err != nil {
			return err
		}
		if err := t.notePurged(&g.Cell); err != nil {
			return err
		}
	}
	return nil
}

// notePurged raises Head.Purged for a cell that is purged, if the vector covers the cell.
func (t *Tx) notePurged(c *Cell) error {
	h, err := t.head(c.Stamp.Replica)
	if err != nil || c.Seq > h.Seq {
		return err
	}
	h.Purged = max(h.Purged, c.Seq)
	t.SetHead(c.Stamp.Replica, h)
	return nil
}
