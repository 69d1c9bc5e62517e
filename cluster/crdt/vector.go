package crdt

import (
	"bytes"
	"fmt"
	"maps"
	"slices"
)

const (
	// MaxReplicas limits the entries of one encoded vector, so that a digest fits maxDigest and a cell can hold the
	// vector.
	MaxReplicas = 1400
	maxDigest   = 64 << 10 // bytes
)

// Vector is a version vector: for each replica, the seq up to which all writes are known. A store's vector has an entry
// for every run of a gateway that has ever written.
type Vector map[ReplicaID]uint64

// Has reports whether the vector covers a cell.
func (v Vector) Has(c *Cell) bool { return c.Seq <= v[c.Stamp.Replica] }

// above returns the entries of v that o does not cover.
func (v Vector) above(o Vector) Vector {
	rest := Vector{}
	for id, seq := range v {
		if seq > o[id] {
			rest[id] = seq
		}
	}
	return rest
}

// only returns the entries of v for the given replicas.
func (v Vector) only(replicas []ReplicaID) Vector {
	some := make(Vector, len(replicas))
	for _, id := range replicas {
		if seq := v[id]; seq > 0 {
			some[id] = seq
		}
	}
	return some
}

func compareReplicas(a, b ReplicaID) int { return bytes.Compare(a[:], b[:]) }

// replicas returns the replicas of v, sorted.
func (v Vector) replicas() []ReplicaID { return slices.SortedFunc(maps.Keys(v), compareReplicas) }

// byGateway returns the runs of each gateway, the earliest first. The gateway with the newest run comes first.
func (v Vector) byGateway() (gateways [][]ReplicaID) {
	all := v.replicas()
	start := 0
	for i, a := range all {
		if i+1 == len(all) || all[i+1].Node() != a.Node() {
			gateways = append(gateways, all[start:i+1])
			start = i + 1
		}
	}
	slices.SortFunc(gateways, func(a, b []ReplicaID) int { return compareRuns(b[len(b)-1], a[len(a)-1]) })
	return gateways
}

// latest returns at most limit entries of v, and at most perGateway of one gateway. It takes the last run of every
// gateway first, then the run before the last, and so on.
func (v Vector) latest(perGateway, limit int) Vector {
	gateways := v.byGateway()
	some := Vector{}
	for back := 1; back <= perGateway && len(some) < min(limit, len(v)); back++ {
		for _, runs := range gateways {
			if i := len(runs) - back; i >= 0 && len(some) < limit {
				some[runs[i]] = v[runs[i]]
			}
		}
	}
	return some
}

// newest returns the n entries of v with the greatest incarnations.
func (v Vector) newest(n int) Vector {
	all := slices.SortedFunc(maps.Keys(v), compareRuns)
	return v.only(all[max(0, len(all)-n):])
}

// wireVector is a vector of at most MaxReplicas entries in CBOR.
type wireVector struct {
	_        struct{} `cbor:",toarray"`
	Replicas []byte   // 24 bytes each, sorted
	Seqs     []uint64
}

func (v Vector) wire() (w wireVector) {
	for _, id := range v.replicas() {
		w.Replicas = append(w.Replicas, id[:]...)
		w.Seqs = append(w.Seqs, v[id])
	}
	return w
}

func (w wireVector) vector() (Vector, error) {
	n := len(w.Seqs)
	if n > MaxReplicas || len(w.Replicas) != n*len(ReplicaID{}) {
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

// Encode returns the vector as the value of a cell. Beyond MaxReplicas entries it omits the gateways' earliest runs.
func (v Vector) Encode() []byte {
	return must(Encoder.Marshal(v.latest(MaxReplicas, MaxReplicas).wire()))
}

// DecodeVector reads a result of [Vector.Encode]. An error wraps ErrInvalidPart.
func DecodeVector(b []byte) (Vector, error) {
	var w wireVector
	if err := Decoder.Unmarshal(b, &w); err != nil {
		return nil, fmt.Errorf("%w: vector: %w", ErrInvalidPart, err)
	}
	return w.vector()
}

// MayOmit reports whether [Vector.Encode] may have omitted a replica from v, which is a result of DecodeVector.
func (v Vector) MayOmit(a ReplicaID) bool {
	if len(v) < MaxReplicas {
		return false
	}
	for b := range v {
		if b.Node() == a.Node() && b.Incarnation() <= a.Incarnation() {
			return false
		}
	}
	return true
}

// wireDigest is a digest in CBOR. Equal vectors do not imply equal states, because a replica may have cells that its
// vector does not cover yet. The state hash detects that difference.
type wireDigest struct {
	Vector    wireSummary  `cbor:"1,keyasint"`
	StateHash uint64       `cbor:"2,keyasint"`
	Epochs    epochSummary `cbor:"3,keyasint"`
}

// encodeDigest returns a digest; equal states give equal bytes.
func encodeDigest(v vectorSummary, stateHash uint64, epochs epochSummary) []byte {
	return must(Encoder.Marshal(wireDigest{v.wire(), stateHash, epochs}))
}

// decodeDigest reads a digest. Empty input is the digest of an empty store.
func decodeDigest(b []byte) (v vectorSummary, epochs epochSummary, err error) {
	if len(b) == 0 {
		return v, epochs, nil
	}
	if len(b) > maxDigest {
		return v, epochs, fmt.Errorf("%w: digest of %d bytes", ErrInvalidPart, len(b))
	}
	var w wireDigest
	if err := Decoder.Unmarshal(b, &w); err != nil {
		return v, epochs, fmt.Errorf("%w: digest: %w", ErrInvalidPart, err)
	}
	v, err = w.Vector.summary()
	return v, w.Epochs, err
}

// Digest returns a summary of the version vector, and the state hash: equal bytes mean equal contents. The slice must
// not be modified.
func (s *Store) Digest() []byte { return *s.digest.Load() }

// compare calls fn with the summary in another replica's digest, and with the heads of a snapshot; see
// publishedRuns.view.
func (s *Store) compare(txn Snapshot, digest []byte, fn func(theirs vectorSummary, ours runTable)) error {
	theirs, _, err := decodeDigest(digest)
	if err != nil {
		return err
	}
	return s.runs.view(txn, func(ours runTable) { fn(theirs, ours) })
}

// ExpandDigest returns the version vector of the replica that has the given digest. The result lacks ranges of ended
// runs on which the two replicas disagree. Empty input is the digest of an empty store. For a malformed digest the
// error wraps ErrInvalidPart.
func (s *Store) ExpandDigest(digest []byte) (v Vector, err error) {
	err = s.View(func(txn Snapshot) error {
		return s.compare(txn, digest, func(theirs vectorSummary, ours runTable) { v = theirs.expand(ours) })
	})
	return v, err
}

// Coverage returns a function that reports whether an earlier digest of this store covers a stored cell. It is cheaper
// than ExpandDigest, and may also return true for a cell of an ended run that no vector covers yet.
func (s *Store) Coverage(digest []byte) (covers func(*Cell) bool, err error) {
	var v vectorSummary
	err = s.View(func(txn Snapshot) error {
		return s.compare(txn, digest, func(theirs vectorSummary, ours runTable) { v = theirs.confirmedBy(ours) })
	})
	return v.mayCover, err
}

// EachMissing is like [EachDot] for the cells that the replica with the given digest may lack, the oldest run first.
// For a malformed digest the error wraps ErrInvalidPart.
func (s *Store) EachMissing(txn Snapshot, digest []byte, fn func(r Ref, e *Entity, c *Cell) bool) error {
	var missing difference
	err := s.compare(txn, digest, func(theirs vectorSummary, ours runTable) { missing = ours.differenceTo(theirs) })
	if err != nil {
		return err
	}
	return eachDotFrom(txn, missing.cells, fn)
}

// KnownWrites returns the version vector as of the last commit, without the replicas that have no stored cells.
func (s *Store) KnownWrites() (Vector, error) {
	v := Vector{}
	err := s.read(func(txn Snapshot) error {
		return s.runs.view(txn, func(table runTable) {
			for _, r := range table {
				if r.Seq > 0 && r.Cells > 0 {
					v[r.id] = r.Seq
				}
			}
		})
	})
	return v, err
}
