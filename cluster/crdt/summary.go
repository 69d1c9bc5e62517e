package crdt

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	"gatemesh/internal/gateway"
)

const (
	listedRuns  = 3  // runs of each gateway that a summary lists
	rangeGrowth = 4  // runs in the newest range of a summary, and the factor by which each older range is larger
	maxRanges   = 16 // enough for 2^32 runs
)

// vectorSummary describes a vector in a size that grows only with the logarithm of restarts and departed gateways. A
// run that has ended writes no more, so replicas nearly always agree on its entry, and a hash suffices to confirm that.
// Disagreement is most likely about recent runs, so one hash covers a small range of new runs, or a large range of old ones.
type vectorSummary struct {
	listed Vector     // the latest runs of each gateway that has not departed
	ranges []runRange // the other runs, the oldest first
}

// runRange stands for the unlisted runs whose incarnations are at most last, and above those of the range before.
type runRange struct {
	_    struct{} `cbor:",toarray"`
	Last uint64
	Hash uint64 // see rangeHashes; 0: the summary says nothing about these runs
}

// summary summarizes the vector of the table.
func (table runTable) summary(departed func(gateway.ID) bool) vectorSummary {
	current := Vector{}
	for _, r := range table {
		if r.Seq > 0 && !departed(r.id.Node()) {
			current[r.id] = r.Seq
		}
	}
	s := vectorSummary{listed: current.latest(listedRuns, MaxReplicas)}
	size := 1           // runs in the current range
	left := 0           // runs that still fit into it
	var previous uint64 // incarnation of the run before
	for _, r := range slices.Backward(table) {
		if r.Seq == 0 || s.listed[r.id] > 0 {
			continue
		}
		if left <= 0 && (len(s.ranges) == 0 || r.id.Incarnation() < previous) {
			size *= rangeGrowth
			left = size
			s.ranges = append(s.ranges, runRange{Last: r.id.Incarnation()})
		}
		left--
		previous = r.id.Incarnation()
	}
	slices.Reverse(s.ranges)
	for i, hash := range s.rangeHashes(table, nil) {
		s.ranges[i].Hash = hash
	}
	return s
}

// rangeOf returns the index of the range that a run's incarnation falls into, or len(s.ranges).
func (s vectorSummary) rangeOf(id ReplicaID) int {
	i, _ := slices.BinarySearchFunc(s.ranges, id.Incarnation(), func(r runRange, n uint64) int {
		return cmp.Compare(r.Last, n)
	})
	return i
}

// rangeHashes returns the hash that the table has for each range of s: the XOR of the hashes of its unlisted runs, with
// the lowest bit set. The heads in pending take the place of those in the table.
func (s vectorSummary) rangeHashes(table runTable, pending map[ReplicaID]Head) []uint64 {
	hashes := make([]uint64, len(s.ranges)+1) // the last element is for the runs beyond all ranges
	next := 0
	for i, r := range s.ranges {
		for ; next < len(table) && table[next].id.Incarnation() <= r.Last; next++ {
			hashes[i] ^= table[next].hash
		}
	}
	for id := range s.listed {
		hashes[s.rangeOf(id)] ^= table.get(id).hash
	}
	for id, h := range pending {
		if s.listed[id] == 0 {
			hashes[s.rangeOf(id)] ^= table.get(id).hash ^ newRun(id, h).hash
		}
	}
	for i := range hashes {
		hashes[i] |= 1
	}
	return hashes[:len(s.ranges)]
}

// confirmedBy returns s without the hashes on which the table disagrees. The result may cover less than s, but never
// more.
func (s vectorSummary) confirmedBy(table runTable) vectorSummary {
	confirmed := vectorSummary{s.listed, slices.Clone(s.ranges)}
	for i, hash := range s.rangeHashes(table, nil) {
		if hash != s.ranges[i].Hash {
			confirmed.ranges[i].Hash = 0
		}
	}
	return confirmed
}

// each calls fn with each run of the table, and the seq up to which the summarized vector covers that run. The table
// must have confirmed s.
func (s vectorSummary) each(table runTable, fn func(r *run, covered uint64)) {
	listed := slices.SortedFunc(maps.Keys(s.listed), compareRuns)
	in := 0 // index of the range that the run falls into
	for i := range table {
		r := &table[i]
		for len(listed) > 0 && compareRuns(listed[0], r.id) < 0 {
			listed = listed[1:]
		}
		for in < len(s.ranges) && s.ranges[in].Last < r.id.Incarnation() {
			in++
		}
		switch {
		case len(listed) > 0 && listed[0] == r.id:
			fn(r, s.listed[r.id])
		case in < len(s.ranges) && s.ranges[in].Hash != 0:
			fn(r, r.Seq)
		default:
			fn(r, 0)
		}
	}
}

// mayCover reports whether a cell's write is listed, or its run lies in a range that has a hash.
func (s vectorSummary) mayCover(c *Cell) bool {
	if seq, ok := s.listed[c.Stamp.Replica]; ok {
		return c.Seq <= seq
	}
	i := s.rangeOf(c.Stamp.Replica)
	return i < len(s.ranges) && s.ranges[i].Hash != 0
}

// expand rebuilds the summarized vector with the help of the reader's table. It omits the ranges on which the two
// disagree.
func (s vectorSummary) expand(table runTable) Vector {
	v := Vector{}
	maps.Copy(v, s.listed)
	s.confirmedBy(table).each(table, func(r *run, covered uint64) {
		if covered > 0 {
			v[r.id] = covered
		}
	})
	return v
}

// difference is what another replica may lack.
type difference struct {
	from vectorSummary // what the other replica has for certain
	// for each run with cells that from does not cover: the first write that from does not cover
	cells []dot
	heads map[ReplicaID]Head // the heads that from does not cover
}

// differenceTo compares the table with the summary of another replica.
func (table runTable) differenceTo(theirs vectorSummary) difference {
	d := difference{from: theirs.confirmedBy(table), heads: map[ReplicaID]Head{}}
	d.from.each(table, func(r *run, covered uint64) {
		if r.Cells > 0 && r.Last > covered {
			d.cells = append(d.cells, dot{r.id, covered + 1})
		}
		if r.Seq > covered {
			d.heads[r.id] = r.Head
		}
	})
	return d
}

// isCoveredBy reports whether the table provably includes all writes of the summarized vector. For pending see
// rangeHashes.
func (s vectorSummary) isCoveredBy(table runTable, pending map[ReplicaID]Head) bool {
	for id, seq := range s.listed {
		if table.head(id, pending).Seq < seq {
			return false
		}
	}
	for i, hash := range s.rangeHashes(table, pending) {
		if theirs := s.ranges[i].Hash; theirs != 0 && theirs != hash {
			return false
		}
	}
	return true
}

func (s vectorSummary) isEmpty() bool { return len(s.listed) == 0 && len(s.ranges) == 0 }

func (s vectorSummary) equal(o vectorSummary) bool {
	return maps.Equal(s.listed, o.listed) && slices.Equal(s.ranges, o.ranges)
}

// wireSummary is a vectorSummary in CBOR.
type wireSummary struct {
	_      struct{} `cbor:",toarray"`
	Listed wireVector
	Ranges []runRange
}

func (s vectorSummary) wire() wireSummary {
	return wireSummary{Listed: s.listed.wire(), Ranges: s.ranges}
}

func (w wireSummary) summary() (vectorSummary, error) {
	listed, err := w.Listed.vector()
	if err != nil {
		return vectorSummary{}, err
	}
	if len(w.Ranges) > maxRanges {
		return vectorSummary{}, fmt.Errorf("%w: vector of %d ranges", ErrInvalidPart, len(w.Ranges))
	}
	for i := 1; i < len(w.Ranges); i++ {
		if w.Ranges[i].Last <= w.Ranges[i-1].Last {
			return vectorSummary{}, fmt.Errorf("%w: vector with unsorted ranges", ErrInvalidPart)
		}
	}
	return vectorSummary{listed, w.Ranges}, nil
}
