package crdt

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"maps"
	"slices"

	"gatemesh/internal/gateway"
)

const (
	// MaxReplicas limits the entries of one encoded vector, so that a digest fits maxDigest and a cell can hold the vector.
	MaxReplicas = 1400
	maxDigest   = 64 << 10 // bytes
	listedRuns  = 3        // runs of each gateway that a summary lists
)

// Vector is a version vector: for each replica, the seq up to which all writes are known. A store's vector has an entry for every run
// of a gateway that has ever written.
type Vector map[ReplicaID]uint64

// vectorOf returns the version vector of heads.
func vectorOf(heads map[ReplicaID]Head) Vector {
	v := make(Vector, len(heads))
	for a, h := range heads {
		if h.Seq > 0 {
			v[a] = h.Seq
		}
	}
	return v
}

// Has reports whether the vector covers a cell.
func (v Vector) Has(c *Cell) bool { return c.Seq <= v[c.Stamp.Replica] }

// above returns the entries of v that o does not cover.
func (v Vector) above(o Vector) Vector {
	rest := Vector{}
	for a, seq := range v {
		if seq > o[a] {
			rest[a] = seq
		}
	}
	return rest
}

// only returns the entries of v for the given replicas.
func (v Vector) only(replicas []ReplicaID) Vector {
	some := make(Vector, len(replicas))
	for _, a := range replicas {
		if seq := v[a]; seq > 0 {
			some[a] = seq
		}
	}
	return some
}

func compareReplicas(a, b ReplicaID) int { return bytes.Compare(a[:], b[:]) }

// replicas returns the replicas of v, sorted.
func (v Vector) replicas() []ReplicaID { return slices.SortedFunc(maps.Keys(v), compareReplicas) }

// byGateway returns the runs of each gateway, the earliest first. The gateways are sorted.
func (v Vector) byGateway() (gateways [][]ReplicaID) {
	all, start := v.replicas(), 0
	for i, a := range all {
		if i+1 == len(all) || all[i+1].Node() != a.Node() {
			gateways, start = append(gateways, all[start:i+1]), i+1
		}
	}
	return gateways
}

// latest returns at most limit entries of v, and at most perGateway of one gateway. It takes the last run of every gateway first, then
// the run before the last, and so on.
func (v Vector) latest(perGateway, limit int) Vector {
	gateways, some := v.byGateway(), Vector{}
	for back := 1; back <= perGateway && len(some) < min(limit, len(v)); back++ {
		for _, runs := range gateways {
			if i := len(runs) - back; i >= 0 && len(some) < limit {
				some[runs[i]] = v[runs[i]]
			}
		}
	}
	return some
}

// hash returns a hash of the given entries. It is never 0.
func (v Vector) hash(runs []ReplicaID) uint64 {
	var b []byte
	for _, a := range runs {
		b = binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(b, a.Incarnation()), v[a])
	}
	sum := sha256.Sum256(b)
	return binary.BigEndian.Uint64(sum[:]) | 1
}

// wireVector is a vector of at most MaxReplicas entries in CBOR.
type wireVector struct {
	_        struct{} `cbor:",toarray"`
	Replicas []byte   // 24 bytes each, sorted
	Seqs     []uint64
}

func (v Vector) wire() (w wireVector) {
	for _, a := range v.replicas() {
		w.Replicas, w.Seqs = append(w.Replicas, a[:]...), append(w.Seqs, v[a])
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

// vectorSummary describes a vector in a size that does not grow with restarts. A run that has ended writes no more, so replicas nearly
// always agree on a gateway's earlier runs, and a hash suffices to confirm that.
type vectorSummary struct {
	listed  Vector                // the latest runs of each gateway
	earlier map[gateway.ID]uint64 // hash of the entries before a gateway's listed runs; absent if there are none
}

func (v Vector) summary() vectorSummary {
	s := vectorSummary{v.latest(listedRuns, MaxReplicas), map[gateway.ID]uint64{}}
	for n, runs := range s.earlierRuns(v) {
		s.earlier[n] = v.hash(runs)
	}
	return s
}

// earlierRuns returns the runs in v that precede the listed runs of their gateway, sorted.
func (s vectorSummary) earlierRuns(v Vector) map[gateway.ID][]ReplicaID {
	first, earlier := map[gateway.ID]uint64{}, map[gateway.ID][]ReplicaID{}
	for _, runs := range s.listed.byGateway() {
		first[runs[0].Node()] = runs[0].Incarnation()
	}
	for a := range v {
		if a.Incarnation() < first[a.Node()] {
			earlier[a.Node()] = append(earlier[a.Node()], a)
		}
	}
	for _, runs := range earlier {
		slices.SortFunc(runs, func(a, b ReplicaID) int { return cmp.Compare(a.Incarnation(), b.Incarnation()) })
	}
	return earlier
}

// expand rebuilds the summarized vector with the help of the reader's own vector. It omits the earlier runs of a gateway if the two
// vectors disagree on them. So the result may cover less than the summarized vector, but never more. The second result is s without the
// hashes that disagree.
func (s vectorSummary) expand(own Vector) (Vector, vectorSummary) {
	v, confirmed := Vector{}, vectorSummary{s.listed, map[gateway.ID]uint64{}}
	maps.Copy(v, s.listed)
	for n, runs := range s.earlierRuns(own) {
		if own.hash(runs) != s.earlier[n] {
			continue
		}
		confirmed.earlier[n] = s.earlier[n]
		for _, a := range runs {
			v[a] = own[a]
		}
	}
	return v, confirmed
}

// isCoveredBy reports whether v provably includes all writes of the summarized vector.
func (s vectorSummary) isCoveredBy(v Vector) bool {
	runs := s.earlierRuns(v)
	for n, hash := range s.earlier {
		if v.hash(runs[n]) != hash {
			return false
		}
	}
	return len(s.listed.above(v)) == 0
}

func (s vectorSummary) isEmpty() bool { return len(s.listed) == 0 }

func (s vectorSummary) equal(o vectorSummary) bool {
	return maps.Equal(s.listed, o.listed) && maps.Equal(s.earlier, o.earlier)
}

// wireSummary is a vectorSummary in CBOR.
type wireSummary struct {
	_       struct{} `cbor:",toarray"`
	Listed  wireVector
	Earlier []uint64 // one for each gateway in Listed, in the order of their IDs; 0: no earlier runs
}

func (s vectorSummary) wire() wireSummary {
	w := wireSummary{Listed: s.listed.wire()}
	for _, runs := range s.listed.byGateway() {
		w.Earlier = append(w.Earlier, s.earlier[runs[0].Node()])
	}
	return w
}

func (w wireSummary) summary() (vectorSummary, error) {
	listed, err := w.Listed.vector()
	if err != nil {
		return vectorSummary{}, err
	}
	s, gateways := vectorSummary{listed, map[gateway.ID]uint64{}}, listed.byGateway()
	if len(w.Earlier) != len(gateways) {
		return vectorSummary{}, fmt.Errorf("%w: vector of %d gateways and %d hashes", ErrInvalidPart, len(gateways), len(w.Earlier))
	}
	for i, hash := range w.Earlier {
		if hash != 0 {
			s.earlier[gateways[i][0].Node()] = hash
		}
	}
	return s, nil
}

// wireDigest is a digest in CBOR. Equal vectors do not imply equal states, because a replica may have cells that its vector does not
// cover yet. The state hash detects that difference.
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

// Digest returns a summary of the version vector, and the state hash: equal bytes mean equal contents. The slice must not be modified.
func (s *Store) Digest() []byte { return *s.digest.Load() }

// ExpandDigest returns the version vector of the replica that has the given digest. The result lacks the earlier runs of a gateway if
// the two replicas disagree on those runs. Empty input is the digest of an empty store. For a malformed digest the error wraps
// ErrInvalidPart.
func (s *Store) ExpandDigest(digest []byte) (Vector, error) {
	theirs, _, err := decodeDigest(digest)
	if err != nil {
		return nil, err
	}
	var v Vector
	err = s.View(func(txn Snapshot) error {
		heads, err := ReadHeads(txn)
		v, _ = theirs.expand(vectorOf(heads))
		return err
	})
	return v, err
}

// KnownWrites returns the version vector as of the last commit, without the replicas that have no stored cells.
func (s *Store) KnownWrites() (v Vector, err error) {
	err = s.read(func(txn Snapshot) error {
		heads, err := ReadHeads(txn)
		maps.DeleteFunc(heads, func(_ ReplicaID, h Head) bool { return h.Cells == 0 })
		v = vectorOf(heads)
		return err
	})
	return v, err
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
