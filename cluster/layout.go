package cluster

import (
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/dgraph-io/badger/v4"
)

// Keys in Badger. All numbers are big-endian.
//
//	e ref                      an entity: its cells
//	d replica seq ref field    the dot of a stored cell: its writer, and the number of the write
//	h replica                  the head of a replica: seq (8), number of its stored cells (8)
//	n name                     keys of the devices with a name, sorted
//	a address                  keys of the devices with an address, sorted
//	x address                  an address that several devices have
//	l key                      a device that lacks an address of a family
//	v key                      a device as readers get it, see device_index.go
//	g ref                      a tombstone, see gc.go
//	m name                     a number or text about the store itself
//	o key                      an idempotency key, see idempotency.go
//	f ref                      an entity without its held cells, see clockskew.go
//	t key                      last TAI64N received from a device, see device_timestamps.go
//	j node                     when this replica first had a gateway's admission, in Unix milliseconds
const (
	atEntity          = 'e'
	atDot             = 'd'
	atHead            = 'h'
	atName            = 'n'
	atAddress         = 'a'
	atAddressConflict = 'x'
	atMissingAddress  = 'l'
	atView            = 'v'
	atMeta            = 'm'
	atTimestamp       = 't'
	atIdempotency     = 'o'
	atHeld            = 'f'
	atTombstone       = 'g'
	atFirstSeen       = 'j'
)

var (
	metaFormat            = []byte("mformat")
	metaCeiling           = []byte("mceiling")
	metaStateHash         = []byte("mprint")   // exclusive or of the hashes of all cells
	metaDevices           = []byte("mdevices") // number of devices
	metaConflicts         = []byte("mconflicts")
	metaRestored          = []byte("mforeign") // the cells came from a backup, see fullsync.go
	metaAdmissionsVersion = []byte("mepoch")   // raised when an admission changes
)

// keyAt returns a key of the database, made with one allocation.
func keyAt[T ~string | ~[]byte](at byte, rest T) []byte {
	return append(append(make([]byte, 0, 1+len(rest)), at), rest...)
}

func entityKey(r ref) []byte { return keyAt(atEntity, r) }

func dotKey(r ref, c *cell) []byte {
	b := make([]byte, 0, 1+len(c.stamp.replica)+8+len(r)+len(c.field))
	b = append(append(b, atDot), c.stamp.replica[:]...)
	b = binary.BigEndian.AppendUint64(b, c.seq)
	b = append(b, r...)
	return append(b, c.field...)
}

// dotsAbove returns the key at which the dots of a replica above a seq begin.
func dotsAbove(a replicaID, seq uint64) []byte {
	return binary.BigEndian.AppendUint64(append([]byte{atDot}, a[:]...), seq+1)
}

// cutDot splits a key made by dotKey.
func cutDot(b []byte) (a replicaID, seq uint64, r ref, field string, ok bool) {
	if len(b) < 1+len(a)+8 {
		return a, 0, "", "", false
	}
	a, b = replicaID(b[1:1+len(a)]), b[1+len(a):]
	seq, b = binary.BigEndian.Uint64(b), b[8:]
	r, b, ok = cutRef(b)
	return a, seq, r, string(b), ok
}

func headKey(a replicaID) []byte { return keyAt(atHead, a[:]) }

// head is how much this store has of a replica's writes.
type head struct {
	seq   uint64 // every cell up to it is here, or one that supersedes it
	cells uint64 // number of stored cells
}

func decodeHead(b []byte) head {
	if len(b) != 16 {
		return head{}
	}
	return head{binary.BigEndian.Uint64(b), binary.BigEndian.Uint64(b[8:])}
}

func (h head) encode() []byte {
	return binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(make([]byte, 0, 16), h.seq), h.cells)
}

// reader reads one state of the store. It returns nil for a missing key. The slice is valid as long as the state.
type reader interface {
	get(key []byte) ([]byte, error)
}

// snapshot reads a committed state.
type snapshot struct{ txn *badger.Txn }

func (s snapshot) get(key []byte) ([]byte, error) {
	item, err := s.txn.Get(key)
	if errors.Is(err, badger.ErrKeyNotFound) {
		return nil, nil
	}
	if err != nil {
		return nil, fmt.Errorf("read store: %w", err)
	}
	b, err := item.ValueCopy(nil)
	if err != nil {
		return nil, fmt.Errorf("read store: %w", err)
	}
	return b, nil
}

// readEntity returns an entity, an empty one if it does not exist.
func readEntity(r reader, at ref) (*entity, error) {
	b, err := r.get(entityKey(at))
	if err != nil || b == nil {
		return &entity{}, err
	}
	return decodeEntity(b)
}

func readNumber(r reader, key []byte) (uint64, error) {
	b, err := r.get(key)
	if err != nil || len(b) != 8 {
		return 0, err
	}
	return binary.BigEndian.Uint64(b), nil
}

// overlay holds uncommitted writes; nil deletes.
type overlay map[string][]byte

// bytes estimates the size that Badger will count.
func (o overlay) bytes() (n int) {
	for k, v := range o {
		n += len(k) + len(v) + 16
	}
	return n
}

// copyTo makes the writes in a Badger transaction, which keeps the values.
func (o overlay) copyTo(txn *badger.Txn) (err error) {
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

// source reads the entities of one state, committed or as a transaction has changed it.
type source interface {
	reader
	// entity returns an entity, an empty one if it does not exist. It must not be modified.
	entity(r ref) (*entity, error)
	// listRefs adds the refs of a kind to found. Some may not exist any more.
	listRefs(kind string, found map[ref]struct{})
}

var (
	_ source = snapshot{}
	_ source = layered{}
	_ source = (*tx)(nil)
)

func kindPrefix(kind string) string { return string(append([]byte{byte(len(kind))}, kind...)) }

// eachIn calls fn with every entity of a kind, by ID. It reads them one by one, so it suits kinds with few entities.
func eachIn(s source, kind string, fn func(id []byte, e *entity) error) error {
	found := map[ref]struct{}{}
	s.listRefs(kind, found)
	for _, r := range slices.Sorted(maps.Keys(found)) {
		e, err := s.entity(r)
		if err != nil {
			return err
		}
		if len(e.cells) == 0 {
			continue
		}
		if err := fn(r.id(), e); err != nil {
			return err
		}
	}
	return nil
}

func (s snapshot) entity(r ref) (*entity, error) { return readEntity(s, r) }

func (s snapshot) listRefs(kind string, found map[ref]struct{}) {
	it := s.txn.NewIterator(keysOnly([]byte(string(atEntity) + kindPrefix(kind))))
	defer it.Close()
	for it.Rewind(); it.Valid(); it.Next() {
		if r, _, ok := cutRef(it.Item().KeyCopy(nil)[1:]); ok {
			found[r] = struct{}{}
		}
	}
}

func (o overlay) listRefs(kind string, found map[ref]struct{}) {
	for k := range o {
		if !strings.HasPrefix(k, string(atEntity)+kindPrefix(kind)) {
			continue
		}
		if r, _, ok := cutRef([]byte(k)[1:]); ok {
			found[r] = struct{}{}
		}
	}
}

func (l layered) entity(r ref) (*entity, error) { return readEntity(l, r) }

func (l layered) listRefs(kind string, found map[ref]struct{}) {
	l.over.listRefs(kind, found)
	l.below.listRefs(kind, found)
}

func (t *tx) listRefs(kind string, found map[ref]struct{}) {
	t.group.listRefs(kind, found)
	t.mine.listRefs(kind, found)
	for r := range t.entities {
		if r.kind() == kind {
			found[r] = struct{}{}
		}
	}
	t.read.listRefs(kind, found)
}

// eachEntity calls fn with every entity of a kind, by ID, of one committed state. fn may keep its arguments.
func (s *Store) eachEntity(kind string, fn func(id []byte, e *entity) error) error {
	return s.view(func(txn *badger.Txn) error { return eachOf(txn, kind, fn) })
}

func eachOf(txn *badger.Txn, kind string, fn func(id []byte, e *entity) error) error {
	prefix := append([]byte{byte(len(kind))}, kind...)
	return eachEntity(txn, prefix, func(r ref, e *entity) error { return fn(r.id(), e) })
}

// eachEntity calls fn with every entity whose ref begins with a prefix. fn may keep the entity.
func eachEntity(txn *badger.Txn, prefix []byte, fn func(r ref, e *entity) error) error {
	it := txn.NewIterator(prefixed(append([]byte{atEntity}, prefix...)))
	defer it.Close()
	for it.Rewind(); it.Valid(); it.Next() {
		r, _, ok := cutRef(it.Item().Key()[1:])
		if !ok {
			continue
		}
		b, err := it.Item().ValueCopy(nil)
		if err != nil {
			return fmt.Errorf("read %s: %w", r.kind(), err)
		}
		e, err := decodeEntity(b)
		if err != nil {
			return err
		}
		if err := fn(r, e); err != nil {
			return err
		}
	}
	return nil
}

// layered reads uncommitted writes on top of another state.
type layered struct {
	over  overlay
	below source
}

func (l layered) get(key []byte) ([]byte, error) {
	if b, ok := l.over[string(key)]; ok {
		return b, nil
	}
	return l.below.get(key)
}

// prefixed iterates over the keys with a prefix, and their values.
func prefixed(prefix []byte) badger.IteratorOptions {
	o := badger.DefaultIteratorOptions
	o.Prefix, o.PrefetchSize = prefix, 32
	return o
}

func keysOnly(prefix []byte) badger.IteratorOptions {
	return badger.IteratorOptions{Prefix: prefix}
}

func number(n uint64) []byte { return binary.BigEndian.AppendUint64(nil, n) }
