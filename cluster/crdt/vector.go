package crdt

import (
	"bytes"
	"cmp"
	"fmt"
	"maps"
	"slices"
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

// WireDigest is a digest in CBOR: a version vector and the state hash. The hash distinguishes states that have equal vectors but
// different cells above the vector.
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
		return nil, fmt.Errorf("%w: vector names a replica twice", ErrInvalidPart)
	}
	return v, nil
}

// digest returns the encoding; equal states give equal bytes.
func (v Vector) digest(stateHash uint64) []byte {
	return must(Encoder.Marshal(v.Wire(stateHash)))
}

// DecodeDigest returns the vector of a digest. Empty input is the digest of an empty store.
func DecodeDigest(b []byte) (Vector, error) {
	if len(b) == 0 {
		return Vector{}, nil
	}
	if len(b) > 64<<10 {
		return nil, fmt.Errorf("%w: digest of %d bytes", ErrInvalidPart, len(b))
	}
	var w WireDigest
	if err := Decoder.Unmarshal(b, &w); err != nil {
		return nil, fmt.Errorf("%w: digest: %w", ErrInvalidPart, err)
	}
	return w.Vector()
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

// KnownWritesOf returns the vector of a gateway's writes. It omits incarnations without stored cells and, beyond maxReplicas,
// those with the fewest cells.
func (s *Store) KnownWritesOf(t *Tx, n GatewayID) (Vector, error) {
	heads := map[ReplicaID]Head{}
	for a := range s.heads {
		h, err := t.head(a)
		if err != nil {
			return nil, err
		}
		if a.Node() == n && h.Cells > 0 {
			heads[a] = h
		}
	}
	all := slices.SortedFunc(maps.Keys(heads), func(a, b ReplicaID) int {
		return cmp.Or(cmp.Compare(heads[b].Cells, heads[a].Cells), compareReplicas(a, b))
	})
	known := Vector{}
	for _, a := range all[:min(len(all), maxReplicas)] {
		if h := heads[a]; h.Seq > 0 {
			known[a] = h.Seq
		}
	}
	return known, nil
}
