package cluster

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"slices"
	"sort"
	"time"

	"github.com/fxamacker/cbor/v2"
)

// Limits of replicated data.
const (
	MaxValue = 64 << 10 // bytes of a cell's value
	maxKind  = 32       // bytes of a kind
	maxID    = 128      // bytes of an id
	maxField = 64       // bytes of a field's name
	maxCell  = MaxValue + 4<<10
	maxArray = 8192 // elements of an array in CBOR

	// maxEntity limits in bytes what a local write may make of an entity: a quarter of what a commit can hold, so
	// that it still fits one after several gateways have added to it during a partition.
	maxEntity = 256 << 10
)

// Deterministic CBOR (RFC 8949, section 4.2.1), with limits.
var (
	encoder = must(cbor.CoreDetEncOptions().EncMode())
	decoder = must(cbor.DecOptions{
		DupMapKey:        cbor.DupMapKeyEnforcedAPF,
		IndefLength:      cbor.IndefLengthForbidden,
		TagsMd:           cbor.TagsForbidden,
		MaxNestedLevels:  8,
		MaxArrayElements: maxArray,
		MaxMapPairs:      64,
	}.DecMode())
)

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

// replicaID identifies one run of a gateway's store: 16 bytes of node, 8 of incarnation.
type replicaID [24]byte

func newReplicaID(n Node, incarnation uint64) (a replicaID) {
	copy(a[:], n[:])
	binary.BigEndian.PutUint64(a[16:], incarnation)
	return a
}

func (a replicaID) node() Node          { return Node(a[:16]) }
func (a replicaID) incarnation() uint64 { return binary.BigEndian.Uint64(a[16:]) }

// stamp orders writes: by hybrid time, then by replica. The zero stamp is before all others.
type stamp struct {
	time    uint64
	replica replicaID
}

func (s stamp) compare(o stamp) int {
	if c := cmp.Compare(s.time, o.time); c != 0 {
		return c
	}
	return bytes.Compare(s.replica[:], o.replica[:])
}

const stampSize = 8 + len(replicaID{})

func (s stamp) append(b []byte) []byte {
	return append(binary.BigEndian.AppendUint64(b, s.time), s.replica[:]...)
}

// wallTime returns the stamp's time to the millisecond.
func (s stamp) wallTime() time.Time { return time.UnixMilli(int64(s.time >> 16)).UTC() }

// maxSupersedes limits how many nodes a cell's history names. If a write of a node that was left out arrives again,
// it is listed as a conflict by mistake.
const maxSupersedes = 16

// newestPerNode returns the newest stamp of each node, ascending by node. It does not change its arguments.
func newestPerNode(stamps ...[]stamp) (all []stamp) {
	for _, s := range slices.Concat(stamps...) {
		i, ok := slices.BinarySearchFunc(all, s, func(a, b stamp) int {
			return bytes.Compare(a.replica[:len(Node{})], b.replica[:len(Node{})])
		})
		switch {
		case !ok:
			all = slices.Insert(all, i, s)
		case all[i].compare(s) < 0:
			all[i] = s
		}
	}
	for len(all) > maxSupersedes {
		oldest := slices.MinFunc(all, stamp.compare)
		all = slices.DeleteFunc(all, func(s stamp) bool { return s == oldest })
	}
	return all
}

// history returns the stamps of a cell and of what it supersedes.
func (c *cell) history() []stamp { return newestPerNode(c.supersedes, []stamp{c.stamp}) }

// saw reports whether the writer of c knew o or a later write of o's node. A node's writes of a field are ordered by
// stamp, so the newest one stands for the others.
func (c *cell) saw(o *cell) bool {
	return slices.ContainsFunc(c.supersedes, func(s stamp) bool {
		return s.replica.node() == o.stamp.replica.node() && s.time >= o.stamp.time
	})
}

// cell is one field of one entity. It is never modified: raw is the encoding made by its writer, which is stored and
// forwarded as it is.
type cell struct {
	field      string
	generation uint64
	rank       uint64
	stamp      stamp
	seq        uint64
	supersedes []stamp // newest overwritten stamp of each node, ascending by node
	value      []byte
	raw        []byte
}

// compare orders the cells of one field; the greatest wins.
func (c *cell) compare(o *cell) int {
	return cmp.Or(
		cmp.Compare(c.generation, o.generation),
		cmp.Compare(c.rank, o.rank),
		c.stamp.compare(o.stamp),
		bytes.Compare(c.raw, o.raw),
	)
}

// hash returns 64 bits of the SHA-256 of a cell and its entity. The hash of a state is the exclusive or of its cells'
// hashes.
func (c *cell) hash(r ref) uint64 {
	sum := sha256.Sum256(append(append(make([]byte, 0, 512), r...), c.raw...))
	return binary.BigEndian.Uint64(sum[:])
}

// Kinds of entities that this version knows.
const (
	kindDevice    = "device"
	kindGateway   = "gateway"
	kindSetting   = "setting"
	kindAdmission = "admission"
	kindConflict  = "conflict"
	kindAck       = "have" // a member's acknowledgement, see gc_ack.go
)

// ref is the kind and ID of an entity, each after its length.
type ref string

func refOf(kind string, id []byte) ref {
	return ref(string(byte(len(kind))) + kind + string(byte(len(id))) + string(id))
}

// cutRef splits a ref off the front of b.
func cutRef(b []byte) (r ref, rest []byte, ok bool) {
	n := 0
	for range 2 {
		if len(b) <= n || len(b) < n+1+int(b[n]) {
			return "", nil, false
		}
		n += 1 + int(b[n])
	}
	return ref(b[:n]), b[n:], true
}

func (r ref) kind() string { return string(r[1 : 1+r[0]]) }
func (r ref) id() []byte   { return []byte(r[2+r[0]:]) }

// isDevice reports whether it refers to a device that this version can show.
func (r ref) isDevice() bool { return r.kind() == kindDevice && int(r[1+r[0]]) == len(Key{}) }

// public returns the Ref that subscribers get.
func (r ref) public() Ref {
	id := r.id()
	switch {
	case r.isDevice(), r.kind() == KindBranch && len(id) == len(Key{}):
		return Ref{r.kind(), KeyString(Key(id))}
	case r.kind() == kindSetting:
		return Ref{kindSetting, string(id)}
	case r.kind() == kindUser:
		return Ref{kindUser, string(id)}
	case r.kind() == KindNetwork:
		return Ref{KindNetwork, string(id)}
	}
	return Ref{r.kind(), hex.EncodeToString(id)}
}

// entity is the stored cells of one entity, sorted by field. The generation is in the cell of the empty field, which
// comes first.
type entity struct{ cells []cell }

// get returns the cell of a field, nil if there is none.
func (e *entity) get(field string) *cell {
	i, ok := e.find(field)
	if !ok {
		return nil
	}
	return &e.cells[i]
}

func (e *entity) find(field string) (int, bool) {
	i := sort.Search(len(e.cells), func(i int) bool { return e.cells[i].field >= field }) // package slices copies cells
	return i, i < len(e.cells) && e.cells[i].field == field
}

// value returns the value of a field, nil if there is none.
func (e *entity) value(field string) []byte {
	if c := e.get(field); c != nil {
		return c.value
	}
	return nil
}

// generation returns the causal length: odd while the entity exists, even after a deletion, 0 if it was never
// created.
func (e *entity) generation() uint64 {
	if len(e.cells) > 0 && e.cells[0].field == "" {
		return e.cells[0].generation
	}
	return 0
}

func (e *entity) alive() bool { return e.generation()%2 == 1 }

// merge applies a cell. It returns whether the cell is now part of the entity, and the cells that it replaced. This
// is the only rule for merging: any order and repetition of the same cells gives the same result.
func (e *entity) merge(c cell) (taken bool, gone []cell) {
	if c.field != "" && c.generation < e.generation() {
		return false, nil
	}
	i, ok := e.find(c.field)
	switch {
	case !ok:
		e.cells = slices.Insert(e.cells, i, c)
	case e.cells[i].compare(&c) >= 0:
		return false, nil
	default:
		gone = append(gone, e.cells[i])
		e.cells[i] = c
	}
	if c.field == "" {
		e.cells = slices.DeleteFunc(e.cells, func(o cell) bool {
			old := o.generation < c.generation
			if old {
				gone = append(gone, o)
			}
			return old
		})
	}
	return true, gone
}

// size returns the bytes of its cells.
func (e *entity) size() (n int) {
	for i := range e.cells {
		n += len(e.cells[i].raw)
	}
	return n
}

// clone returns a copy whose cells may be replaced.
func (e *entity) clone() *entity { return &entity{slices.Clone(e.cells)} }
