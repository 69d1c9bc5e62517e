package cluster

import (
	"cmp"
	"encoding/binary"
	"fmt"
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
	stampLimit  uint64                  // of local writes; lower after the wall clock was set back
	mayWrite    func(kind string) error // checks the data format; nil: allowed
	branches    *branchTable            // as committed; nil: unknown
	named       *namedPrefixes          // likewise

	seq         uint64          // of local writes; 0 before the first
	written     int             // bytes of local cells
	shownBefore map[ref]*entity // as readers got it before
	entities    map[ref]*entity
	held        map[ref]*entity         // as readers get it, if it has held cells
	refs        map[ref]struct{}        // changed entities
	heads       map[replicaID]txHead    // that were read; finish writes the changed ones
	hashes      uint64                  // exclusive or of the hashes of the cells that came and went
	losses      []placedCell            // writes that were overwritten without having been seen
	rolledBack  map[Node]struct{}       // members whose disk was rolled back; may be nil
	allocated   map[netip.Addr]struct{} // addresses allocated so far; may be nil
	reserved    map[netip.Addr]struct{} // addresses that must not be allocated; read-only
	ofHosts     reservations            // nil: not read yet
	allocatesIn *Pool                   // as it was at the first allocation; nil: there was none
}

// txHead is a head as a transaction has it.
type txHead struct {
	head
	changed bool
}

func newTx(read source, group overlay, a replicaID) *tx {
	t := &tx{}
	t.reset()
	t.read, t.group, t.replica = read, group, a
	return t
}

// reset empties t for the next transaction. It keeps the maps of a small one, which are most of what a small write allocates.
func (t *tx) reset() {
	*t = tx{
		mine: emptied(t.mine), heads: emptied(t.heads), refs: emptied(t.refs),
		shownBefore: emptied(t.shownBefore), entities: emptied(t.entities), held: emptied(t.held),
	}
}

// emptied returns m without entries, or a new map if m is nil or has grown: that would stay slow to clear and to range over.
func emptied[M ~map[K]V, K comparable, V any](m M) M {
	if m == nil || len(m) > 8 {
		return M{}
	}
	clear(m)
	return m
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
	if len(e.cells) == 0 && r.isDevice() {
		e.cells = make([]cell, 0, 6) // generation, name, time of creation, two addresses, file
	}
	t.entities[r] = e
	t.shownBefore[r] = e.clone()
	if !r.canHold() || len(e.cells) == 0 {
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
	h.cells += uint64(n)
	t.setHead(c.stamp.replica, h)
	t.hashes ^= c.hash(r)
	return nil
}

func (t *tx) head(a replicaID) (head, error) {
	if h, ok := t.heads[a]; ok {
		return h.head, nil
	}
	b, err := t.get(headKey(a))
	if err != nil {
		return head{}, err
	}
	t.heads[a] = txHead{head: decodeHead(b)}
	return decodeHead(b), nil
}

func (t *tx) setHead(a replicaID, h head) { t.heads[a] = txHead{h, true} }

// storeAccounts writes the heads and the state hash.
func (t *tx) storeAccounts() error {
	for a, h := range t.heads {
		if h.changed {
			t.set(headKey(a), h.encode())
		}
	}
	if t.hashes == 0 {
		return nil
	}
	sum, err := readNumber(t, metaStateHash)
	t.setNumber(metaStateHash, sum^t.hashes)
	return err
}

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
	if t.mayWrite != nil {
		if err := t.mayWrite(r.kind()); err != nil {
			return err
		}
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
	c = c.encoded()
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
	for _, r := range sortedKeys(t.refs) {
		t.store(r)
		if err := t.raiseAdmissionsVersion(r); err != nil {
			return err
		}
		t.noteFirstSeen(r)
		if err := t.reindexTombstone(r); err != nil {
			return err
		}
		t.storeHeld(r)
		if err := t.countConflicts(r); err != nil {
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
	return t.storeAccounts()
}

// store writes an entity, or deletes it if it has no cells.
func (t *tx) store(r ref) {
	var b []byte
	if e := t.entities[r]; len(e.cells) > 0 {
		b = e.encode()
	}
	t.mine[string(atEntity)+string(r)] = b
}

// sortedKeys returns the keys of a map in order, with one allocation at most.
func sortedKeys[K cmp.Ordered, V any](m map[K]V) []K {
	keys := make([]K, 0, len(m))
	for k := range m {
		keys = append(keys, k)
	}
	slices.Sort(keys)
	return keys
}
