package crdt

import (
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"iter"

	"github.com/fxamacker/cbor/v2"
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
//	part 0        cells; or the epochs, if the receiver may lack some
//	part 1        cells
//	part n, last  cells, the vector that the delta was made for, the entries of the vector that advance
//
// If more than MaxReplicas entries advance, the parts before the last carry some of them.
type wirePart struct {
	Delta  uint64           `cbor:"1,keyasint"` // random, the same in all parts
	Index  uint64           `cbor:"2,keyasint"`
	Last   bool             `cbor:"3,keyasint,omitempty"`
	Cells  []wirePlacedCell `cbor:"4,keyasint,omitempty"`
	From   *wireSummary     `cbor:"5,keyasint,omitempty"`
	To     *wireVector      `cbor:"6,keyasint,omitempty"`
	Proof  []byte           `cbor:"7,keyasint,omitempty"` // see epochs.go
	Epochs *wireEpochs      `cbor:"8,keyasint,omitempty"`
}

// wirePlacedCell is a cell with its entity.
type wirePlacedCell struct {
	_    struct{} `cbor:",toarray"`
	Kind string
	ID   []byte
	Cell cbor.RawMessage
}

// Delta yields the cells that a replica with the given digest lacks. A nil digest stands for an empty store. The cells are read
// from one snapshot and yielded in parts of at most 256 KiB, which the caller owns. If no cells are missing, Delta yields
// nothing. An error ends the iteration; for a malformed digest the error is ErrInvalidPart. Close blocks until the iteration has
// ended.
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
	ours, err := readSummary(txn)
	if err != nil {
		return err
	}
	first, cells, err := offer(txn, ours, theirs)
	if err != nil {
		return err
	}
	p := &packer{yield: yield, limit: s.part - partOverhead}
	_, _ = rand.Read(p.id[:]) // never fails, crypto/rand
	if cells {
		p.proof = ours.Proof
	}
	if first != nil {
		if err := p.send(wirePart{Epochs: first}); err != nil {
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
	heads, err := ReadHeads(txn)
	if err != nil {
		return err
	}
	ours := vectorOf(heads)
	from, confirmed := theirs.expand(ours)
	if own := *s.replica.Load(); from[own] > heads[own].Seq {
		s.suspectClone(own)
	}
	to := ours.above(from)
	if err := p.addMissing(txn, from); err != nil {
		return err
	}
	if p.index == 0 && len(p.part) == 0 && len(to) == 0 {
		return nil
	}
	return p.last(confirmed, to)
}

// packer builds the parts of a delta. Cells of one transaction share a part, so that they become visible together.
type packer struct {
	yield func([]byte, error) bool
	proof []byte
	limit int // maximum bytes of a part that holds several transactions
	id    [8]byte
	index uint64

	part, transaction         []wirePlacedCell // cells of finished transactions, and of the current one
	partSize, transactionSize int

	entityRef Ref // last entity read
	entity    *Entity
}

// addMissing adds the cells that the given version vector does not cover, replica by replica.
func (p *packer) addMissing(txn Snapshot, from Vector) error {
	it := txn.NewIterator(KeysOnly([]byte{AtDot}))
	defer it.Close()
	var at ReplicaID
	var seq uint64
	for it.Rewind(); it.Valid(); {
		a, n, r, field, ok := CutDot(it.Item().Key())
		if !ok {
			it.Next()
			continue
		}
		if known := from[a]; n <= known {
			it.Seek(dotsAbove(a, known))
			continue
		}
		if a != at || n != seq {
			if err := p.pack(); err != nil {
				return err
			}
			at, seq = a, n
		}
		if err := p.add(txn, r, field); err != nil {
			return err
		}
		it.Next()
	}
	return p.pack()
}

func (p *packer) add(r Reader, at Ref, field string) error {
	if p.entity == nil || p.entityRef != at {
		e, err := ReadEntity(r, at)
		if err != nil {
			return err
		}
		p.entityRef, p.entity = at, e
	}
	c := p.entity.Get(field)
	if c == nil {
		return fmt.Errorf("index lists a missing cell of %s", at.Kind())
	}
	if full := p.addCell(wirePlacedCell{Kind: at.Kind(), ID: at.ID(), Cell: c.Raw}); full {
		return p.pack() // oversized transaction, written by a program version with other limits
	}
	return nil
}

// addCell adds a cell to the current transaction.
func (p *packer) addCell(c wirePlacedCell) (full bool) {
	p.transaction = append(p.transaction, c)
	p.transactionSize += 2 + len(c.Kind) + len(c.ID) + len(c.Cell) + cellOverhead // a ref has two length bytes
	return p.transactionSize > maxTransaction || len(p.transaction) == maxPartCells/2
}

// pack adds the current transaction to the part, or starts a new part with it.
func (p *packer) pack() error {
	if len(p.transaction) == 0 {
		return nil
	}
	if len(p.part) > 0 && (p.partSize+p.transactionSize > p.limit || len(p.part)+len(p.transaction) > maxPartCells) {
		if err := p.send(wirePart{}); err != nil {
			return err
		}
	}
	p.part, p.partSize = append(p.part, p.transaction...), p.partSize+p.transactionSize
	p.transaction, p.transactionSize = nil, 0
	return nil
}

// last sends the vectors, which end the delta.
func (p *packer) last(from vectorSummary, to Vector) error {
	const entry = len(ReplicaID{}) + 2*9 // with a seq and a hash
	if size := (len(from.listed) + len(to)) * entry; p.partSize+size > p.limit {
		if err := p.send(wirePart{}); err != nil {
			return err
		}
	}
	rest := to.replicas()
	for n := min(MaxReplicas, max(1, p.limit/entry)); len(rest) > n; rest = rest[n:] {
		if err := p.send(wirePart{To: new(to.only(rest[:n]).wire())}); err != nil {
			return err
		}
	}
	return p.send(wirePart{Last: true, From: new(from.wire()), To: new(to.only(rest).wire())})
}

func (p *packer) send(w wirePart) error {
	w.Delta, w.Index, w.Cells, w.Proof = binary.BigEndian.Uint64(p.id[:]), p.index, p.part, p.proof
	b, err := Encoder.Marshal(w)
	if err != nil {
		return fmt.Errorf("encode delta: %w", err)
	}
	p.index++
	p.part, p.partSize = nil, 0
	if !p.yield(b, nil) {
		return errStopped
	}
	return nil
}
