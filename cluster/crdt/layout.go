package crdt

import (
	"encoding/binary"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/dgraph-io/badger/v4"

	"gatemesh/cluster/disk"
)

// Key layout in Badger. All numbers are big-endian. The caller may use keys with other first bytes, and keys with the
// prefix 'm' and other names.
//
//	e ref                      an entity: its cells
//	d replica seq ref          the entity has cells of that write, see dot.go
//	h replica                  the head of a replica, see runs.go
//	g ref                      a tombstone, see gc.go
//	W ref field                a cell of this gateway that another replica has displaced, see displaced.go
//	R replica seq ref field    a cell that names this gateway as its writer, but came from another replica
//	E id                       an epoch, see chain.go
//	m name                     a number or text about the store itself
const (
	AtEntity    = 'e'
	AtEpoch     = 'E'
	AtDot       = 'd'
	AtHead      = 'h'
	AtDisplaced = 'W'
	AtReceived  = 'R'
	atTombstone = 'g'
)

var (
	MetaFormat       = []byte("mformat")
	MetaCeiling      = []byte("mceiling")
	MetaDates        = []byte("mdates")    // see date.go
	MetaStateHash    = []byte("mprint")    // XOR of all cell hashes
	MetaChecksum     = []byte("mchecksum") // see verify.go
	MetaConflicts    = []byte("mconflicts")
	MetaEpochs       = []byte("mepochs") // see chain.go
	MetaEpochSummary = []byte("msummary")
	MetaRestored     = []byte("mforeign")   // the cells came from a backup, see fullsync.go
	MetaHeadsVersion = []byte("mheads")     // raised by each transaction that changes a head
	MetaAbsence      = []byte("mabsence")   // see absence.go
	MetaPurged       = []byte("mpurged")    // see purgedRevocations
	metaAdvancing    = []byte("madvancing") // the vector is partly advanced, see Store.advanceVector
)

// KeyAt returns the database key that consists of a prefix byte followed by rest. It allocates once.
func KeyAt[T ~string | ~[]byte](at byte, rest T) []byte {
	return append(append(make([]byte, 0, 1+len(rest)), at), rest...)
}

func EntityKey(r Ref) []byte { return KeyAt(AtEntity, r) }

func HeadKey(id ReplicaID) []byte { return KeyAt(AtHead, id[:]) }

// Reader reads one state of the store. Get returns nil for a missing key. The returned slice is valid as long as that
// state is.
type Reader interface {
	Get(key []byte) ([]byte, error)
}

// Snapshot reads a committed state.
type Snapshot struct{ txn *disk.Txn }

// Version returns Badger's number of the last commit that s contains.
func (s Snapshot) Version() uint64 { return s.txn.Version() }

// NewIterator returns an iterator over the keys of s. The caller closes the iterator. An iterator that meets damage
// ends early, and then the view or the transaction fails.
func (s Snapshot) NewIterator(o badger.IteratorOptions) *disk.Iterator { return s.txn.NewIterator(o) }

func (s Snapshot) Get(key []byte) ([]byte, error) { return s.txn.Get(key) }

// ReadEntity returns an entity, an empty one if it does not exist.
func ReadEntity(r Reader, at Ref) (*Entity, error) {
	b, err := r.Get(EntityKey(at))
	if err != nil || b == nil {
		return &Entity{}, err
	}
	return DecodeEntity(b)
}

func ReadNumber(r Reader, key []byte) (uint64, error) {
	b, err := r.Get(key)
	if err != nil || len(b) != 8 {
		return 0, err
	}
	return binary.BigEndian.Uint64(b), nil
}

// Overlay holds uncommitted writes by key. A nil value deletes the key.
type Overlay map[string][]byte

const entryOverhead = 16 // bytes that Badger adds to a key and its value

// bytes estimates the size of the overlay as Badger counts it.
func (o Overlay) bytes() (n int) {
	for k, v := range o {
		n += len(k) + len(v) + entryOverhead
	}
	return n
}

// copyTo applies the writes to a Badger transaction, which retains the values.
func (o Overlay) copyTo(txn *badger.Txn) (err error) {
	for k, v := range o {
		if v == nil {
			err = txn.Delete([]byte(k))
		} else {
			err = txn.Set([]byte(k), v)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// Source reads the entities of one state, committed or as a transaction has changed it.
type Source interface {
	Reader
	// Entity returns an entity, an empty one if it does not exist. It must not be modified.
	Entity(r Ref) (*Entity, error)
	// ListRefs adds the refs of all entities of a kind to the given set. Some of these entities may no longer exist.
	ListRefs(kind string, found map[Ref]struct{})
}

var (
	_ Source = Snapshot{}
	_ Source = layered{}
	_ Source = (*Tx)(nil)
)

func KindPrefix(kind string) string { return string(append([]byte{byte(len(kind))}, kind...)) }

// EachIn calls fn with every entity of a kind, in ID order. It reads the entities one by one, so it suits kinds that
// have few of them.
func EachIn(s Source, kind string, fn func(id []byte, e *Entity) error) error {
	found := map[Ref]struct{}{}
	s.ListRefs(kind, found)
	for _, r := range slices.Sorted(maps.Keys(found)) {
		e, err := s.Entity(r)
		if err != nil {
			return err
		}
		if len(e.Cells) == 0 {
			continue
		}
		if err := fn(r.ID(), e); err != nil {
			return err
		}
	}
	return nil
}

func (s Snapshot) Entity(r Ref) (*Entity, error) { return ReadEntity(s, r) }

func (s Snapshot) ListRefs(kind string, found map[Ref]struct{}) {
	it := s.NewIterator(Prefixed([]byte(string(AtEntity) + KindPrefix(kind))))
	defer it.Close()
	for it.Rewind(); it.Valid(); it.Next() {
		if r, _, ok := CutRef(it.Item().KeyCopy(nil)[1:]); ok {
			found[r] = struct{}{}
		}
	}
}

func (o Overlay) ListRefs(kind string, found map[Ref]struct{}) {
	for k := range o {
		if !strings.HasPrefix(k, string(AtEntity)+KindPrefix(kind)) {
			continue
		}
		if r, _, ok := CutRef([]byte(k)[1:]); ok {
			found[r] = struct{}{}
		}
	}
}

func (l layered) Entity(r Ref) (*Entity, error) { return ReadEntity(l, r) }

func (l layered) ListRefs(kind string, found map[Ref]struct{}) {
	l.over.ListRefs(kind, found)
	l.below.ListRefs(kind, found)
}

func (t *Tx) ListRefs(kind string, found map[Ref]struct{}) {
	t.group.ListRefs(kind, found)
	t.mine.ListRefs(kind, found)
	for r := range t.entities {
		if r.Kind() == kind {
			found[r] = struct{}{}
		}
	}
	t.read.ListRefs(kind, found)
}

// Each calls fn with every entity of a kind in one snapshot, in ID order. The callback may keep its arguments.
func (s *Store) Each(kind string, fn func(id []byte, e *Entity) error) error {
	return s.View(func(txn Snapshot) error { return EachOf(txn, kind, fn) })
}

func EachOf(txn Snapshot, kind string, fn func(id []byte, e *Entity) error) error {
	prefix := append([]byte{byte(len(kind))}, kind...)
	return EachEntity(txn, prefix, func(r Ref, e *Entity) error { return fn(r.ID(), e) })
}

// EachEntity calls fn with every entity whose ref begins with a prefix. fn may keep the entity.
func EachEntity(txn Snapshot, prefix []byte, fn func(r Ref, e *Entity) error) error {
	it := txn.NewIterator(Prefixed(append([]byte{AtEntity}, prefix...)))
	defer it.Close()
	for it.Rewind(); it.Valid(); it.Next() {
		r, _, ok := CutRef(it.Item().Key()[1:])
		if !ok {
			continue
		}
		var e *Entity
		err := it.Item().Value(func(b []byte) (err error) {
			e, err = DecodeEntity(b)
			return err
		})
		if err != nil {
			return fmt.Errorf("read %s: %w", r.Kind(), err)
		}
		if err := fn(r, e); err != nil {
			return err
		}
	}
	return nil
}

// layered reads uncommitted writes on top of another state.
type layered struct {
	over  Overlay
	below Source
}

// Over returns the state that the writes of o leave on top of another state.
func (o Overlay) Over(below Source) Source { return layered{o, below} }

func (l layered) Get(key []byte) ([]byte, error) {
	if b, ok := l.over[string(key)]; ok {
		return b, nil
	}
	return l.below.Get(key)
}

// Prefixed iterates over the keys with a prefix. Values are read on demand: to prefetch them, Badger starts a goroutine
// for each.
func Prefixed(prefix []byte) badger.IteratorOptions { return badger.IteratorOptions{Prefix: prefix} }

func Number(n uint64) []byte { return binary.BigEndian.AppendUint64(nil, n) }
