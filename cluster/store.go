package cluster

import (
	"cmp"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math/bits"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/dgraph-io/badger/v4"

	"gatemesh/cluster/disk"
)

// format is the version of the key layout in Badger, see layout.go. Version 1 was never released.
const format = 2

// Config configures a store.
type Config struct {
	Dir  string           // directory, created if missing; "" keeps everything in memory
	Node Node             // this gateway
	Now  func() time.Time // wall clock; nil means time.Now
	Log  *slog.Logger     // nil means slog.Default
	// Disk returns the free and total bytes of the volume that holds Dir; nil means MeasureDisk.
	Disk func(dir string) (free, total uint64, err error)

	random io.Reader // source of incarnations in tests; nil means crypto/rand
}

// Ref identifies an entity.
type Ref struct {
	Kind string // "device", "gateway", "setting", "admission", … or a kind of a newer version
	ID   string // a device's key in base64, a gateway's ID in hex, a setting's or user's name
}

// OfKind returns a predicate that matches references to entities of the given kinds.
func OfKind(kinds ...string) func(Ref) bool {
	return func(r Ref) bool { return slices.Contains(kinds, r.Kind) }
}

// DeviceKeys returns the keys of the devices among refs.
func DeviceKeys(refs []Ref) (keys []Key) {
	for _, r := range refs {
		if r.Kind != "device" {
			continue
		}
		if k, err := ParseKey(r.ID); err == nil {
			keys = append(keys, k)
		}
	}
	return keys
}

func compareRefs(a, b Ref) int {
	return cmp.Or(strings.Compare(a.Kind, b.Kind), strings.Compare(a.ID, b.ID))
}

// Store is the replicated configuration on disk. Its methods may be called from several goroutines. Reads return
// committed data, writes need Run.
type Store struct {
	dir    string
	node   Node
	log    *slog.Logger
	db     *badger.DB
	clock  *clock
	random io.Reader // of incarnations
	part   int       // size limit of the parts that Delta makes

	requests chan *request // unbuffered: an accepted request is answered
	raise    chan struct{} // buffered 1: the clock is above its stored ceiling
	changed  chan struct{} // buffered 1: there are local writes to push
	closing  chan struct{} // closed by Close
	stopped  chan struct{} // closed when Run has ended
	stopOnce sync.Once
	running  atomic.Bool
	cloned   atomic.Bool // another replica has writes of our incarnation that we did not make
	// irregular says that cells were held back or an address was contested since the store was opened. Until then a
	// device follows from its entity alone. It is set before the commit that causes it.
	irregular atomic.Bool

	confirmed atomic.Bool // tokens may be used, see ConfirmTokens

	replica atomic.Pointer[replicaID] // our own; only the committer changes it
	digest  atomic.Pointer[[]byte]
	mark    atomic.Pointer[Mark]
	devices atomic.Int64
	commits atomic.Uint64

	gate           gate
	volume         *disk.Volume
	unsaved        unsavedWrites
	readOnlyReason atomic.Pointer[ReadOnlyReason] // nil: changes are accepted

	effects   atomic.Pointer[cachedEffects]
	branches  branchIndex
	ruleIndex ruleIndex

	mu          sync.Mutex // guards subscribers
	subscribers []func([]Ref)

	// The committer's state, loaded by Open.
	heads            map[replicaID]head
	stateHash        uint64
	incoming         incomingDeltas
	addressConflicts addressConflicts
	access           accessCache
	idempotency      idempotencyLog
	pipeline         pipeline
	// Number of listed conflicts, and of entities with held cells.
	conflicts, held uint64
	releaseAt       time.Time         // next check of held cells
	nodes           map[Node]struct{} // ever admitted, or had an acknowledgement
	purgeDue        bool              // there may be tombstones to purge
	newAcks         bool              // acknowledgements arrived since needsFullSync last checked them

	fullSync fullSync
	actor    *Actor // of Run's context
}

// Open opens or creates a store. Errors: *InUseError if another process has it open, *FormatError if a newer version
// wrote it, *DamageError, *ReadOnlyError if there is no room to open it. Call Run to make changes possible, and Close
// at the end.
func Open(cfg Config) (*Store, error) {
	if cfg.Log == nil {
		cfg.Log = slog.Default()
	}
	if cfg.random == nil {
		cfg.random = rand.Reader
	}
	log := cfg.Log
	db, volume, err := disk.Open(cfg.Dir, cfg.Disk, log)
	if err != nil {
		return nil, err
	}
	s := &Store{
		dir: cfg.Dir, node: cfg.Node, log: log, db: db, volume: volume, random: cfg.random, part: maxPart,
		requests: make(chan *request), raise: make(chan struct{}, 1), changed: make(chan struct{}, 1),
		closing: make(chan struct{}), stopped: make(chan struct{}),
		heads: map[replicaID]head{}, addressConflicts: addressConflicts{}, nodes: map[Node]struct{}{},
	}
	s.pipeline = pipeline{store: s, send: s.send, tx: newTx(nil, nil, replicaID{}), next: newGroup(), committed: make(chan error, 1)}
	s.unsaved.changed = make(chan struct{}, 1)
	s.newIncarnation()
	if err := s.load(cfg.Now); err != nil {
		_ = volume.Close(db, cfg.Dir)
		return nil, err
	}
	return s, nil
}

// newIncarnation draws a random incarnation.
func (s *Store) newIncarnation() {
	var b [8]byte
	_, _ = io.ReadFull(s.random, b[:]) // never fails, crypto/rand
	a := newReplicaID(s.node, binary.BigEndian.Uint64(b[:]))
	s.replica.Store(&a)
}

// load reads what is kept in memory, and writes the format of a new store.
func (s *Store) load(now func() time.Time) error {
	var found, ceiling, devices uint64
	err := s.db.View(func(txn *badger.Txn) error {
		r := snapshot{txn}
		for key, to := range map[string]*uint64{
			string(metaFormat): &found, string(metaCeiling): &ceiling,
			string(metaStateHash): &s.stateHash, string(metaDevices): &devices, string(metaConflicts): &s.conflicts,
		} {
			n, err := readNumber(r, []byte(key))
			if err != nil {
				return err
			}
			*to = n
		}
		if found > format {
			return nil
		}
		s.addressConflicts.load(txn)
		if err := s.idempotency.load(txn); err != nil {
			return err
		}
		if err := s.loadNodes(txn); err != nil {
			return err
		}
		restored, err := r.get(metaRestored)
		if err != nil {
			return err
		}
		s.fullSync.restoredFromBackup = restored != nil
		heads, err := readHeads(txn)
		s.heads = heads
		s.irregular.Store(hasPrefix(txn, atHeld) || hasPrefix(txn, atAddressConflict))
		return errors.Join(err, eachHeld(txn, func(ref, *entity, *entity) { s.held++ }))
	})
	if err != nil {
		return fmt.Errorf("open store %s: %w", s.dir, err)
	}
	if found > format {
		return &FormatError{Dir: s.dir, Found: found, Known: format}
	}
	if found == 0 {
		if err := s.flush(overlay{string(metaFormat): number(format)}); err != nil {
			return fmt.Errorf("open store %s: %w", s.dir, err)
		}
	}
	if err := cmp.Or(s.loadBranches(), s.loadRuleIndex()); err != nil {
		return fmt.Errorf("open store %s: %w", s.dir, err)
	}
	s.clock = newClock(now, ceiling)
	s.publishState(devices)
	return nil
}

// remember updates what is kept in memory after a commit.
func (s *Store) remember(group overlay) {
	devices := uint64(s.devices.Load())
	for k, v := range group {
		s.access.note(k, v)
		switch k[0] {
		case atHead:
			s.heads[replicaID([]byte(k[1:]))] = decodeHead(v)
		case atAddressConflict, atMissingAddress:
			s.addressConflicts.note(k, v != nil)
		case atIdempotency:
			s.idempotency.note(k, v)
		case atHeld:
			s.held++ // may count an entity twice; releaseHeld checks
		case atEntity:
			s.noteNode(ref(k[1:]))
		}
	}
	if v, ok := group[string(metaStateHash)]; ok {
		s.stateHash = binary.BigEndian.Uint64(v)
	}
	if v, ok := group[string(metaConflicts)]; ok {
		s.conflicts = binary.BigEndian.Uint64(v)
	}
	if v, ok := group[string(metaDevices)]; ok {
		devices = binary.BigEndian.Uint64(v)
	}
	s.publishState(devices)
}

// publishState updates the values that are returned without reading.
func (s *Store) publishState(devices uint64) {
	v := vectorOf(s.heads)
	if s.fullSync.isRequested() {
		v = vector{}
	}
	d := v.digest(s.stateHash)
	s.digest.Store(&d)
	own := *s.replica.Load()
	s.mark.Store(&Mark{own, s.heads[own].seq})
	s.devices.Store(int64(devices & (1<<(bits.UintSize-1) - 1)))
}

// Close ends Run, waits for readers and closes the database. It may be called twice.
func (s *Store) Close() error {
	if !s.gate.close() {
		return nil
	}
	close(s.closing)
	s.gate.users.Wait()
	s.stopOnce.Do(func() { close(s.stopped) })
	return s.volume.Close(s.db, s.dir)
}

// gate counts the users of the store, so that Close can wait for them.
type gate struct {
	users  sync.WaitGroup
	mu     sync.Mutex // guards closed
	closed bool
}

// close closes the gate and reports whether it was open.
func (g *gate) close() bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	was := !g.closed
	g.closed = true
	return was
}

func (s *Store) enter() error {
	s.gate.mu.Lock()
	defer s.gate.mu.Unlock()
	if s.gate.closed {
		return ErrClosed
	}
	s.gate.users.Add(1)
	return nil
}

func (s *Store) leave() { s.gate.users.Done() }

// view runs fn on one committed state.
func (s *Store) view(fn func(*badger.Txn) error) error {
	if err := s.enter(); err != nil {
		return err
	}
	defer s.leave()
	return s.read(fn)
}

// Subscribe calls fn after each commit of local or merged changes, before the write returns. It gets the changed
// entities, sorted, in a slice shared by all subscribers. fn runs in the committer: it may read, but must not block
// or write.
func (s *Store) Subscribe(fn func([]Ref)) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.subscribers = append(s.subscribers[:len(s.subscribers):len(s.subscribers)], fn)
}

// Changed receives a value after local writes.
func (s *Store) Changed() <-chan struct{} { return s.changed }

// IsEmpty reports whether the store has no entities.
func (s *Store) IsEmpty() (blank bool, err error) {
	err = s.view(func(txn *badger.Txn) error {
		it := txn.NewIterator(keysOnly([]byte{atEntity}))
		defer it.Close()
		it.Rewind()
		blank = !it.Valid()
		return nil
	})
	return blank, err
}

// IsConfigured reports whether the store holds more than gateways write by themselves: members, keys, the audit log and the
// settings in initial. Logins do not count; deleted entities count until their tombstones are collected.
func (s *Store) IsConfigured(initial ...string) (configured bool, err error) {
	err = s.view(func(txn *badger.Txn) error {
		return eachEntity(txn, nil, func(r ref, _ *entity) error {
			switch r.kind() {
			case kindAdmission, kindGateway, kindKey, kindKeyStatus, kindAck, kindAudit, kindAuditCut, string(GrantLogin):
			case kindSetting:
				configured = configured || !slices.Contains(initial, string(r.id()))
			default:
				configured = true
			}
			return nil
		})
	})
	return configured, err
}

// CountDevices returns the number of devices, without reading.
func (s *Store) CountDevices() int { return int(s.devices.Load()) }
