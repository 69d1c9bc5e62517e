package cluster

import (
	"encoding/binary"
	"fmt"
	"maps"
	"net/netip"
	"slices"
)

// tx is one transaction in the committer. It sees the earlier ones of the same group.
type tx struct {
	read    source  // committed state
	group   overlay // earlier transactions of the group
	mine    overlay
	replica replicaID
	time    uint64 // hybrid time of local writes
	// Cells stamped later are held back, see clockskew.go.
	futureLimit uint64
	stampLimit  uint64                              // of local writes; lower after the wall clock was set back
	mayWrite    func(what string, format int) error // checks the data format; nil: allowed
	branches    *branchTable                        // as committed; nil: unknown
	understood  int                                 // the newest format that mayWrite has allowed

	seq         uint64          // of local writes; 0 before the first
	written     int             // bytes of local cells
	shownBefore map[ref]*entity // as readers got it before
	entities    map[ref]*entity
	held        map[ref]*entity         // as readers get it, if it has held cells
	refs        map[ref]struct{}        // changed entities
	losses      []placedCell            // writes that were overwritten without having been seen
	rolledBack  map[Node]struct{}       // members whose disk was rolled back; may be nil
	allocated   map[netip.Addr]struct{} // addresses allocated so far; may be nil
	reserved    map[netip.Addr]struct{} // addresses that must not be allocated; read-only
	ofHosts     reservations            // nil: not read yet
	allocatesIn *Pool                   // as it was at the first allocation; nil: there was none
}

func newTx(read source, group overlay, a replicaID) *tx {
	return &tx{
		read: read, group: group, mine: overlay{}, replica: a,
		shownBefore: map[ref]*entity{}, entities: map[ref]*entity{}, held: map[ref]*entity{}, refs: map[ref]struct{}{},
	}
}

func (t *tx) get(key []byte) ([]byte, error) {
	if b, ok := t.mine[string(key)]; ok {
		return b, nil
	}
	if b, ok := t.group[string(key)]; ok {
		return b, nil
	}
	return t.read.get(key)
}

// uncommitted reports whether t sees a write of a key that has not been published.
func (t *tx) uncommitted(key []byte) bool {
	committing, _ := t.read.(layered)
	_, mine := t.mine[string(key)]
	_, group := t.group[string(key)]
	_, earlier := committing.over[string(key)]
	return mine || group || earlier
}

func (t *tx) set(key, value []byte) { t.mine[string(key)] = value }
func (t *tx) delete(key []byte)     { t.mine[string(key)] = nil }

// entity returns an entity as this transaction has changed it.
func (t *tx) entity(r ref) (*entity, error) {
	if e, ok := t.entities[r]; ok {
		return e, nil
	}
	e, err := readEntity(t, r)
	if err != nil {
		return nil, err
	}
	t.entities[r] = e
	t.shownBefore[r] = e.clone()
	if !r.canHold() {
		return e, nil
	}
	b, err := t.get(heldKey(r))
	if err != nil || b == nil {
		return e, err
	}
	h, err := decodeEntity(b)
	if err != nil {
		return nil, err
	}
	t.shownBefore[r] = h.clone()
	e.release(h, t.futureLimit)
	t.held[r] = h
	return e, nil
}

// apply merges one cell. All changes, local or received, go through it.
func (t *tx) apply(r ref, c cell) error {
	e, err := t.entity(r)
	if err != nil {
		return err
	}
	var was *entity
	if c.stamp.time > t.futureLimit {
		was = e.clone()
	}
	taken, gone := e.merge(c)
	t.noteLosses(r, e, c, taken, gone)
	if r.canHold() {
		t.holdBack(r, was, c, taken)
	}
	if !taken {
		return nil
	}
	t.refs[r] = struct{}{}
	for i := range gone {
		t.delete(dotKey(r, &gone[i]))
		if err := t.account(r, &gone[i], -1); err != nil {
			return err
		}
	}
	t.set(dotKey(r, &c), []byte{})
	return t.account(r, &c, 1)
}

// account adds a cell to the counters and hashes, or removes it.
func (t *tx) account(r ref, c *cell, n int) error {
	h, err := t.head(c.stamp.replica)
	if err != nil {
		return err
	}
	h.cells += uint64(n) //nolint:gosec // n is 1 or -1, and what is counted out was counted in
	t.setHead(c.stamp.replica, h)
	sum, err := readNumber(t, metaStateHash)
	if err != nil {
		return err
	}
	t.setNumber(metaStateHash, sum^c.hash(r))
	return nil
}

func (t *tx) head(a replicaID) (head, error) {
	b, err := t.get(headKey(a))
	return decodeHead(b), err
}

func (t *tx) setHead(a replicaID, h head) { t.set(headKey(a), h.encode()) }

func (t *tx) setNumber(key []byte, n uint64) { t.set(key, binary.BigEndian.AppendUint64(nil, n)) }

// put writes a field in the entity's current generation.
func (t *tx) put(r ref, field string, value []byte) error {
	return t.write(r, cell{field: field, value: value})
}

// write stamps a cell and applies it. Generation 0 means the current one. c.supersedes may name writes that the cell
// has seen besides those in the store.
func (t *tx) write(r ref, c cell) error {
	if len(c.value) > MaxValue || len(r.id()) > maxID || len(c.field) > maxField {
		return fmt.Errorf("%s %s: value %w: at most %d bytes", r.kind(), c.field, ErrTooLarge, MaxValue)
	}
	if err := t.needFormat(r.kind(), formats[r.kind()]); err != nil {
		return err
	}
	e, err := t.entity(r)
	if err != nil {
		return err
	}
	if c.generation == 0 {
		c.generation = e.generation()
	}
	c.stamp = stamp{t.time, t.replica}
	if c.field == "" { // creating or deleting the entity supersedes all its fields
		for i := range e.cells {
			c.supersedes = newestPerNode(c.supersedes, e.cells[i].history())
		}
	}
	if old := e.get(c.field); old != nil {
		c.supersedes = newestPerNode(c.supersedes, old.history())
		switch far := old.stamp.time >= t.stampLimit && r.canHold(); {
		case !far:
			c.rank = max(c.rank, old.rank)
			c.stamp.time = max(c.stamp.time, old.stamp.time+1)
		case c.rank <= old.rank:
			c.rank += (old.rank-c.rank)/2*2 + 2 // keep a causal length odd or even
		}
	}
	if t.seq == 0 {
		h, err := t.head(t.replica)
		if err != nil {
			return err
		}
		h.seq++
		t.seq = h.seq
		t.setHead(t.replica, h)
	}
	c.seq = t.seq
	if c, err = c.encoded(); err != nil {
		return err
	}
	if n := e.size() + len(c.raw); n > maxEntity && !c.isEviction(r) { // full or not, it can be evicted
		return fmt.Errorf("%s of %d bytes %w: at most %d", r.kind(), n, ErrTooLarge, maxEntity)
	}
	if t.written += len(r) + len(c.raw) + cellOverhead; t.written > maxTransaction {
		return fmt.Errorf("transaction beyond %d bytes: %w", maxTransaction, ErrTooLarge)
	}
	return t.apply(r, c)
}

// finish writes the entities, indices and views.
func (t *tx) finish() error {
	for _, r := range slices.Sorted(maps.Keys(t.refs)) {
		if err := t.store(r); err != nil {
			return err
		}
		if err := t.raiseAdmissionsVersion(r); err != nil {
			return err
		}
		if err := t.storeHeld(r); err != nil {
			return err
		}
		if err := t.countConflicts(r); err != nil {
			return err
		}
		if err := t.reindexTombstone(r); err != nil {
			return err
		}
		if r.isDevice() {
			if err := t.reindex(r); err != nil {
				return err
			}
		}
	}
	for r := range t.refs {
		if r.isDevice() {
			if err := t.updateView(r); err != nil {
				return err
			}
		}
	}
	return nil
}

// store writes an entity, or deletes it if it has no cells.
func (t *tx) store(r ref) error {
	if len(t.entities[r].cells) == 0 {
		t.delete(entityKey(r))
		return nil
	}
	b, err := t.entities[r].encode()
	if err != nil {
		return fmt.Errorf("encode entity: %w", err)
	}
	t.set(entityKey(r), b)
	return nil
}
