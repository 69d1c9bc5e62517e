package crdt

import (
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"iter"
	"maps"
	"slices"
)

const (
	MaxPart        = 256 << 10 // bytes of an encoded part
	maxPartCells   = 1024      // cells of a part
	maxTransaction = 192 << 10 // bytes of one local transaction, which must fit one part
	cellOverhead   = 16        // bytes around a cell in a part
	partOverhead   = 96
)

// wirePart is one part of a delta in CBOR.
//
//	part 0        cells; or the epochs, if the receiver may lack some; see chain.go
//	part 1        cells
//	part n, last  cells, the vector that the delta was made for, the entries of the vector that advance
//
// If more than MaxReplicas entries advance, the parts before the last carry some of them.
type wirePart struct {
	Delta  uint64       `cbor:"1,keyasint"` // random, the same in all parts
	Index  uint64       `cbor:"2,keyasint"`
	Last   bool         `cbor:"3,keyasint,omitempty"`
	Cells  []wireCells  `cbor:"4,keyasint,omitempty"`
	From   *wireSummary `cbor:"5,keyasint,omitempty"`
	To     *wireVector  `cbor:"6,keyasint,omitempty"`
	Proof  []byte       `cbor:"7,keyasint,omitempty"` // see epochs.go
	Epochs *wireEpochs  `cbor:"8,keyasint,omitempty"`
	Purged []uint64     `cbor:"15,keyasint,omitempty"` // Head.Purged for each entry of To; empty if all are 0
}

// wireCells holds some cells of one entity.
type wireCells struct {
	_     struct{} `cbor:",toarray"`
	Kind  string
	ID    []byte
	Cells []byte // a list of cells, see encoding.go
}

// encodePlaced encodes the cells of a part. Adjacent cells of one entity share an element of the result.
func encodePlaced(cells []PlacedCell) (all []wireCells) {
	var previous []byte
	for i := range cells {
		c := &cells[i]
		if i == 0 || c.Ref != cells[i-1].Ref {
			all = append(all, wireCells{Kind: c.Ref.Kind(), ID: c.Ref.ID()})
			previous = nil
		}
		w := &all[len(all)-1]
		w.Cells = appendCell(w.Cells, previous, c.Cell.Raw)
		previous = c.Cell.Raw
	}
	return all
}

// decodePlaced decodes the cells of a part: at most maxPartCells, whose encodings have at most MaxPart bytes in all. An
// error wraps ErrInvalidPart.
func decodePlaced(all []wireCells) ([]PlacedCell, error) {
	count, size := 0, 0
	for _, w := range all {
		n, bytes, err := measureCells(w.Cells, MaxPart-size)
		if err != nil {
			return nil, err
		}
		count += n
		size += bytes
		validRef := len(w.Kind) > 0 && len(w.Kind) <= maxKind && len(w.ID) > 0 && len(w.ID) <= MaxID
		if n == 0 || count > maxPartCells || !validRef {
			return nil, fmt.Errorf("%w: cells out of bounds", ErrInvalidPart)
		}
	}
	placed := make([]PlacedCell, 0, count)
	for _, w := range all {
		cells, err := decodeCells(w.Cells, MaxPart)
		if err != nil {
			return nil, err
		}
		r := RefOf(w.Kind, w.ID)
		for i := range cells {
			placed = append(placed, PlacedCell{r, cells[i]})
		}
	}
	return placed, nil
}

// Delta yields the cells that a replica with the given digest lacks. A nil digest stands for an empty store. The cells
// are read from one snapshot and yielded in parts of at most 256 KiB, which the caller owns. If no cells are missing,
// Delta yields nothing. An error ends the iteration; for a malformed digest the error is ErrInvalidPart. Close blocks
// until the iteration has ended. A damaged store yields only a *disk.DamagedError.
func (s *Store) Delta(digest []byte) iter.Seq2[[]byte, error] {
	return func(yield func([]byte, error) bool) {
		from, theirs, err := decodeDigest(digest)
		if err == nil {
			err = s.View(func(txn Snapshot) error { return s.delta(txn, from, theirs, yield) })
		}
		if err != nil && !errors.Is(err, errStopped) {
			yield(nil, err)
		}
	}
}

// errStopped means that the consumer stopped an iteration.
var errStopped = errors.New("stopped by the consumer")

func (s *Store) delta(txn Snapshot, from vectorSummary, theirs epochSummary, yield func([]byte, error) bool) error {
	intact := func() error { return unlessDamaged(txn.txn, s.Damage()) }
	if err := intact(); err != nil {
		return err
	}
	ours, err := readSummary(txn)
	if err != nil {
		return err
	}
	first, cells, err := offer(txn, ours, theirs)
	if err != nil {
		return err
	}
	p := &packer{yield: yield, intact: intact, limit: s.part - partOverhead}
	_, _ = rand.Read(p.id[:]) // never fails, crypto/rand
	if cells {
		p.proof = ours.Proof
	}
	if first != nil {
		if err := p.sendEpochs(*first); err != nil {
			return err
		}
		if len(first.Secrets) > 0 && theirs.Chain != nil {
			from = vectorSummary{}
		}
	}
	if !cells {
		return nil
	}
	return s.sendCells(txn, from, p)
}

// sendCells sends the cells that a vector does not cover, and the last part.
func (s *Store) sendCells(txn Snapshot, theirs vectorSummary, p *packer) error {
	if theirs.isEmpty() {
		if _, err := s.verifyChecksum(txn); err != nil {
			return err
		}
	}
	var missing difference
	var stored uint64 // cells
	var cloned bool
	own := s.Replica()
	err := s.runs.view(txn, func(ours runTable) {
		missing = ours.differenceTo(theirs)
		cloned = theirs.listed[own] > ours.get(own).Seq
		if theirs.isEmpty() {
			stored = ours.countCells()
		}
	})
	if err != nil {
		return err
	}
	if cloned {
		s.suspectClone(own)
	}
	if err := p.addMissing(txn, missing.cells); err != nil {
		return err
	}
	if theirs.isEmpty() && p.cells != stored { // the receiver may drop the cells that a full delta lacks
		return s.condemn(txn, errIncompleteIndex)
	}
	if p.index == 0 && len(p.part) == 0 && len(missing.heads) == 0 {
		return nil
	}
	return p.last(missing.from, missing.heads)
}

// packer builds the parts of a delta in the order of each replica's writes, because the receiver may be in service: a
// restored gateway is, even while it joins. Cells of one transaction share a part, so that they become visible together.
type packer struct {
	yield  func([]byte, error) bool
	intact func() error // called before each part is sent; nil: the caller checks the store
	proof  []byte
	limit  int // maximum bytes of a part that holds several transactions
	id     [8]byte
	index  uint64
	cells  uint64 // added so far

	part, transaction         []PlacedCell // cells of finished transactions, and of the current one
	partSize, transactionSize int
}

// addMissing adds the cells of the given writes and of the later writes of their replicas.
func (p *packer) addMissing(txn Snapshot, firsts []dot) error {
	entities := NewReadahead(txn)
	var cells []Cell
	err := eachIndexedFrom(txn, firsts, func(write dot, r Ref) (more bool, err error) {
		list, err := entities.Get(EntityKey(r))
		if err != nil {
			return false, err
		}
		if cells, err = appendCellsOf(cells[:0], list, write); err != nil {
			return false, fmt.Errorf("read %s: %w", r.Kind(), err)
		}
		if len(cells) == 0 {
			return false, errMissingCell(r)
		}
		if len(p.transaction) > 0 && p.transaction[0].Cell.dot() != write {
			if err := p.pack(); err != nil {
				return false, err
			}
		}
		for i := range cells {
			if err := p.add(r, &cells[i]); err != nil {
				return false, err
			}
		}
		return true, nil
	})
	if err != nil {
		return err
	}
	return p.pack()
}

// add adds a cell to the current transaction.
func (p *packer) add(r Ref, c *Cell) error {
	p.cells++
	p.transaction = append(p.transaction, PlacedCell{r, *c})
	p.transactionSize += len(r) + len(c.Raw) + cellOverhead
	if p.transactionSize > maxTransaction || len(p.transaction) == maxPartCells/2 {
		return p.pack() // oversized transaction, written by a program version with other limits
	}
	return nil
}

// pack ends the current transaction. It adds the transaction to the part, or starts a new part with it.
func (p *packer) pack() error {
	if len(p.transaction) == 0 {
		return nil
	}
	if len(p.part) > 0 && (p.partSize+p.transactionSize > p.limit || len(p.part)+len(p.transaction) > maxPartCells) {
		if err := p.send(wirePart{}); err != nil {
			return err
		}
	}
	p.part = append(p.part, p.transaction...)
	p.partSize += p.transactionSize
	p.transaction = p.transaction[:0]
	p.transactionSize = 0
	return nil
}

// last sends the vectors, which end the delta.
func (p *packer) last(from vectorSummary, to map[ReplicaID]Head) error {
	const entry = len(ReplicaID{}) + 2*9 // with two numbers
	if size := (len(from.listed) + len(from.ranges) + len(to)) * entry; p.partSize+size > p.limit {
		if err := p.send(wirePart{}); err != nil {
			return err
		}
	}
	rest := slices.SortedFunc(maps.Keys(to), compareReplicas)
	for n := min(MaxReplicas, max(1, p.limit/entry)); len(rest) > n; rest = rest[n:] {
		if err := p.send(partWithHeads(rest[:n], to)); err != nil {
			return err
		}
	}
	w := partWithHeads(rest, to)
	w.Last = true
	w.From = new(from.wire())
	return p.send(w)
}

// partWithHeads returns a part that advances the vector of the given replicas, which must be sorted.
func partWithHeads(replicas []ReplicaID, heads map[ReplicaID]Head) wirePart {
	w := wirePart{To: &wireVector{}}
	for _, id := range replicas {
		w.To.Replicas = append(w.To.Replicas, id[:]...)
		w.To.Seqs = append(w.To.Seqs, heads[id].Seq)
		w.Purged = append(w.Purged, heads[id].Purged)
	}
	if !slices.ContainsFunc(w.Purged, func(seq uint64) bool { return seq > 0 }) {
		w.Purged = nil
	}
	return w
}

// heads returns the entries of To, and the nonzero entries of Purged. An error wraps ErrInvalidPart.
func (w *wirePart) heads() (to, purged Vector, err error) {
	if to, err = w.To.vector(); err != nil {
		return nil, nil, err
	}
	if len(w.Purged) > 0 && len(w.Purged) != len(to) {
		return nil, nil, fmt.Errorf("%w: vector of %d entries and %d purges", ErrInvalidPart, len(to), len(w.Purged))
	}
	purged = Vector{}
	for i, seq := range w.Purged {
		if seq > w.To.Seqs[i] {
			return nil, nil, fmt.Errorf("%w: purge beyond the vector", ErrInvalidPart)
		}
		if seq > 0 {
			purged[ReplicaID(w.To.Replicas[i*len(ReplicaID{}):])] = seq
		}
	}
	return to, purged, nil
}

func (p *packer) send(w wirePart) error {
	if p.intact != nil {
		if err := p.intact(); err != nil {
			return err
		}
	}
	w.Delta = binary.BigEndian.Uint64(p.id[:])
	w.Index = p.index
	w.Cells = encodePlaced(p.part)
	w.Proof = p.proof
	b, err := Encoder.Marshal(w)
	if err != nil {
		return fmt.Errorf("encode delta: %w", err)
	}
	p.index++
	p.part = p.part[:0]
	p.partSize = 0
	if !p.yield(b, nil) {
		return errStopped
	}
	return nil
}
