package crdt

import (
	"bytes"
	"cmp"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"iter"
	"maps"
	"slices"

	"github.com/fxamacker/cbor/v2"
)

// maxReplicas limits a vector, so that its encoding fits 64 KiB.
const maxReplicas = 1600

// Vector is a version vector: for each replica, the seq up to which all writes are known.
type Vector map[ReplicaID]uint64

// vectorOf returns the version vector of heads, without replicas that have no stored cells. A missing entry is harmless: the
// peer just sends its cells of that replica.
func vectorOf(heads map[ReplicaID]Head) Vector {
	v := Vector{}
	for a, h := range heads {
		if h.Seq > 0 && h.Cells > 0 {
			v[a] = h.Seq
		}
	}
	return v
}

// covers reports whether v includes all writes in o.
func (v Vector) covers(o Vector) bool {
	for a, seq := range o {
		if v[a] < seq {
			return false
		}
	}
	return true
}

// WireDigest is a digest in CBOR: a version vector and the state hash. Equal vectors do not imply equal states, because a replica may
// have cells that its vector does not cover yet. The hash detects that difference.
type WireDigest struct {
	_         struct{} `cbor:",toarray"`
	Replicas  []byte   // 24 bytes each, sorted
	Seqs      []uint64
	StateHash uint64
}

func (v Vector) Wire(stateHash uint64) WireDigest {
	w := WireDigest{StateHash: stateHash}
	for _, a := range slices.SortedFunc(maps.Keys(v), compareReplicas) {
		w.Replicas = append(w.Replicas, a[:]...)
		w.Seqs = append(w.Seqs, v[a])
	}
	return w
}

func compareReplicas(a, b ReplicaID) int { return bytes.Compare(a[:], b[:]) }

func (w WireDigest) Vector() (Vector, error) {
	n := len(w.Seqs)
	if n > maxReplicas || len(w.Replicas) != n*len(ReplicaID{}) {
		return nil, fmt.Errorf("%w: vector of %d seqs and %d bytes of replicas", ErrInvalidPart, n, len(w.Replicas))
	}
	v := make(Vector, n)
	for i, seq := range w.Seqs {
		if seq == 0 || seq >= MaxCount {
			return nil, fmt.Errorf("%w: vector with seq %d", ErrInvalidPart, seq)
		}
		v[ReplicaID(w.Replicas[i*len(ReplicaID{}):])] = seq
	}
	if len(v) != n {
		return nil, fmt.Errorf("%w: vector lists a replica twice", ErrInvalidPart)
	}
	return v, nil
}

// digest returns the encoding; equal states give equal bytes.
func (v Vector) digest(stateHash uint64) []byte {
	return must(Encoder.Marshal(v.Wire(stateHash)))
}

// DecodeDigest returns the vector of a digest. Empty input is the digest of an empty store.
func DecodeDigest(b []byte) (Vector, error) {
	v, _, err := decodeDigest(b)
	return v, err
}

// decodeDigest reads a digest: a WireDigest and, if the replica has a chain, its summary.
func decodeDigest(b []byte) (v Vector, st epochSummary, err error) {
	if len(b) == 0 {
		return Vector{}, st, nil
	}
	if len(b) > 64<<10 {
		return nil, st, fmt.Errorf("%w: digest of %d bytes", ErrInvalidPart, len(b))
	}
	var w WireDigest
	if b, err = Decoder.UnmarshalFirst(b, &w); err == nil && len(b) > 0 {
		err = Decoder.Unmarshal(b, &st)
	}
	if err != nil {
		return nil, st, fmt.Errorf("%w: digest: %w", ErrInvalidPart, err)
	}
	v, err = w.Vector()
	return v, st, err
}

// ReadHeads reads the heads of all replicas.
func ReadHeads(txn Snapshot) (map[ReplicaID]Head, error) {
	heads := map[ReplicaID]Head{}
	it := txn.NewIterator(Prefixed([]byte{AtHead}))
	defer it.Close()
	for it.Rewind(); it.Valid(); it.Next() {
		k := it.Item().Key()
		if len(k) != 1+len(ReplicaID{}) {
			continue
		}
		b, err := it.Item().ValueCopy(nil)
		if err != nil {
			return nil, fmt.Errorf("read heads: %w", err)
		}
		heads[ReplicaID(k[1:])] = DecodeHead(b)
	}
	return heads, nil
}

// KnownWrites returns the version vector as of the last commit. It omits incarnations without stored cells. If more than maxReplicas
// incarnations remain, it omits those with the fewest cells.
func (s *Store) KnownWrites() (Vector, error) {
	var heads map[ReplicaID]Head
	err := s.read(func(txn Snapshot) (err error) {
		heads, err = ReadHeads(txn)
		return err
	})
	known := vectorOf(heads)
	all := slices.SortedFunc(maps.Keys(known), func(a, b ReplicaID) int {
		return cmp.Or(cmp.Compare(heads[b].Cells, heads[a].Cells), compareReplicas(a, b))
	})
	for _, a := range all[min(len(all), maxReplicas):] {
		delete(known, a)
	}
	return known, err
}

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
//	part n, last  cells, the vector that the delta was made for, the vector to advance to
type wirePart struct {
	Delta  uint64           `cbor:"1,keyasint"` // random, the same in all parts
	Index  uint64           `cbor:"2,keyasint"`
	Last   bool             `cbor:"3,keyasint,omitempty"`
	Cells  []wirePlacedCell `cbor:"4,keyasint,omitempty"`
	From   *WireDigest      `cbor:"5,keyasint,omitempty"`
	To     *WireDigest      `cbor:"6,keyasint,omitempty"`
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

// Digest returns the version vector and the state hash: equal bytes mean equal contents. The slice must not be
// modified.
func (s *Store) Digest() []byte { return *s.digest.Load() }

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

func (s *Store) delta(txn Snapshot, from Vector, theirs epochSummary, yield func([]byte, error) bool) error {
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
			from = Vector{}
		}
	}
	if !cells {
		return nil
	}
	return s.sendCells(txn, from, p)
}

// sendCells sends the cells that a vector does not cover, and the last part.
func (s *Store) sendCells(txn Snapshot, from Vector, p *packer) error {
	heads, err := ReadHeads(txn)
	if err != nil {
		return err
	}
	if own := *s.replica.Load(); from[own] > heads[own].Seq {
		s.suspectClone(own)
	}
	to := vectorOf(heads)
	if len(from) == 0 { // also list replicas whose cells are all gone, so that the receiver rejects stale copies of those cells
		to = withEmptyReplicas(to, heads, maxReplicas)
	}
	if err := p.addMissing(txn, from); err != nil {
		return err
	}
	if p.index == 0 && len(p.part) == 0 && from.covers(to) {
		return nil
	}
	return p.last(from, to)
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

// last sends the final part.
func (p *packer) last(from, to Vector) error {
	const entry = len(ReplicaID{}) + 9
	if size := (len(from) + len(to)) * entry; p.partSize+size > p.limit {
		if err := p.send(wirePart{}); err != nil {
			return err
		}
	}
	f, t := from.Wire(0), to.Wire(0)
	return p.send(wirePart{Last: true, From: &f, To: &t})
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
