package cluster

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"gatemesh/cluster/crdt"
)

// The names of package crdt that are part of this package's API.
type (
	Config       = crdt.Config
	GatewayID    = crdt.GatewayID
	Mark         = crdt.Mark
	BucketHashes = crdt.BucketHashes
	FormatError  = crdt.FormatError
)

// See package crdt.
const (
	MaxValue          = crdt.MaxValue
	DefaultMaxAbsence = crdt.DefaultMaxAbsence
)

// See package crdt.
var (
	NodeOf           = crdt.NodeOf
	ParseNode        = crdt.ParseNode
	SameVector       = crdt.SameVector
	ErrClosed        = crdt.ErrClosed
	ErrInvalidPart   = crdt.ErrInvalidPart
	ErrNeedsFullSync = crdt.ErrNeedsFullSync
	ErrTooLarge      = crdt.ErrTooLarge
)

// Short names for what nearly every file uses.
type (
	ref      = crdt.Ref
	entity   = crdt.Entity
	cell     = crdt.Cell
	reader   = crdt.Reader
	source   = crdt.Source
	snapshot = crdt.Snapshot
)

var encoder, decoder = crdt.Encoder, crdt.Decoder

// Keys in Badger, besides those of package crdt. They are not replicated.
//
//	n name                     keys of the devices with a name, sorted
//	a address                  keys of the devices with an address, sorted
//	x address                  an address that several devices have
//	l key                      a device that lacks an address of a family
//	o key                      an idempotency key, see change.go
//	t key                      last TAI64N received from a device, see device_table.go
//	j node                     when this replica first had a gateway's admission, in Unix milliseconds
const (
	atName            = 'n'
	atAddress         = 'a'
	atAddressConflict = 'x'
	atMissingAddress  = 'l'
	atTimestamp       = 't'
	atIdempotency     = 'o'
	atFirstSeen       = 'j'
)

var (
	metaDevices           = []byte("mdevices") // number of devices
	metaAdmissionsVersion = []byte("mepoch")   // raised when an admission changes
)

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
	*crdt.Store

	node   GatewayID
	log    *slog.Logger
	now    func() time.Time // wall clock
	random io.Reader

	confirmed  atomic.Bool // tokens may be used, see ConfirmTokens
	tokenLeads sync.Map    // TokenID to time.Duration: SteadyNow minus the wall clock when the token was created

	devices        deviceTable
	readOnlyReason atomic.Pointer[ReadOnlyReason] // nil: changes are accepted
	effects        atomic.Pointer[cachedEffects]
	branches       branchIndex
	ruleIndex      ruleIndex

	mu          sync.Mutex // guards subscribers
	subscribers []func([]Ref)

	// The committer's state, loaded by Open.
	addressConflicts addressConflicts
	idempotency      idempotencyLog
	actor            *Actor // of Run's context
}

// Open opens or creates a store. Errors: *InUseError if another process has it open, *FormatError if a newer version
// wrote it, *DamageError, *ReadOnlyError if there is no room to open it. Call Run to make changes possible, and Close
// at the end.
func Open(cfg Config) (_ *Store, err error) {
	cfg = cfg.WithDefaults()
	s := &Store{node: cfg.Node, log: cfg.Log, now: cfg.Now, random: cfg.Random, addressConflicts: addressConflicts{}}
	s.branches.claims = map[Key]branchClaim{}
	s.Store, err = crdt.Open(cfg, crdt.Schema{
		Kinds: replicationRules(), MayWrite: s.mayWrite, Members: admittedNodes,
		OwnWritesLost: s.adapt(s.voidTokens), Finish: s.adapt(s.updateIndexes), Committed: s.remember, Changed: s.publish,
		Maintain: s.maintain, NextMaintenance: s.addressConflicts.wait,
	})
	if err != nil {
		return nil, err
	}
	if err := s.load(); err != nil {
		_ = s.Close()
		return nil, fmt.Errorf("open store %s: %w", cfg.Dir, err)
	}
	return s, nil
}

// load initializes the in-memory state.
func (s *Store) load() error {
	err := s.View(func(txn snapshot) error {
		s.addressConflicts.load(txn)
		return cmp.Or(s.loadDevices(txn), s.idempotency.load(txn))
	})
	return cmp.Or(err, s.loadBranches(), s.loadRuleIndex())
}

// updateIndexes runs the index function of each changed entity, at the end of a transaction.
func (s *Store) updateIndexes(t *tx) error {
	for _, r := range t.Changed() {
		if index := kindOf(r).index; index != nil {
			if err := index(t, r); err != nil {
				return err
			}
		}
	}
	return nil
}

// remember updates the in-memory state after a commit.
func (s *Store) remember(group crdt.Overlay, changes []crdt.ChangedEntity) {
	for k, v := range group {
		switch k[0] {
		case atAddressConflict, atMissingAddress:
			s.addressConflicts.note(k, v != nil)
		case atIdempotency:
			s.idempotency.note(k, v)
		}
	}
	s.updateDevices(group, changes)
}

// publish updates the indexes in memory after a commit, and notifies the subscribers.
func (s *Store) publish(changes []crdt.ChangedEntity) {
	changed := make([]Ref, 0, len(changes))
	for _, c := range changes {
		if !kindOf(c.Ref).silent {
			changed = append(changed, publicRef(c.Ref))
		}
	}
	s.ruleIndex.follow(changes)
	if s.branches.follow(changes) {
		changed = append(changed, s.publishBranches()...)
	}
	s.notify(changed)
}

// maintain implements [crdt.Schema.Maintain].
func (s *Store) maintain(ctx context.Context, now time.Time) error {
	s.actor = actorOf(ctx)
	if s.addressConflicts.wait(now) == 0 {
		if err := s.reassignDue(now); err != nil {
			return fmt.Errorf("resolve address conflicts: %w", err)
		}
	}
	if err := s.expireIdempotencyKeys(); err != nil {
		return fmt.Errorf("expire idempotency keys: %w", err)
	}
	return nil
}

// tx is a transaction with cached state for address allocation.
type tx struct {
	*crdt.Tx
	branches         *branchTable            // as committed; nil: unknown
	named            *namedPrefixes          // likewise
	allocated        map[netip.Addr]struct{} // addresses allocated so far; may be nil
	reserved         map[netip.Addr]struct{} // addresses that must not be allocated; read-only
	hostReservations reservations            // cached by reservations; nil: not read yet
	allocatesIn      *Pool                   // the pool at the first allocation; nil before that
}

// newTx extends a transaction of package crdt.
func (s *Store) newTx(t *crdt.Tx) *tx {
	return &tx{Tx: t, branches: s.branches.table.Load(), named: s.ruleIndex.named.Load()}
}

// adapt returns run in the form that package crdt calls.
func (s *Store) adapt(run func(*tx) error) func(*crdt.Tx) error {
	return func(t *crdt.Tx) error { return run(s.newTx(t)) }
}

// submit is like update, but skips the audit log, the idempotency key and the read-only check.
func (s *Store) submit(ctx context.Context, run func(*tx) error) error {
	return s.Submit(ctx, s.adapt(run))
}

// updateNow is like submit, for use within maintain.
func (s *Store) updateNow(run func(*tx) error) error { return s.SubmitNow(s.adapt(run)) }

// updateAlways is like update, but also works on a read-only store, unless the disk is full.
func (s *Store) updateAlways(ctx context.Context, run func(*tx) error) error {
	run, actor := s.idempotent(ctx, run), actorOf(ctx)
	return s.submit(ctx, func(t *tx) error {
		if ctx.Err() != nil { // t is already stamped, so it orders before whatever the caller writes after canceling
			return context.Cause(ctx)
		}
		if err := run(t); err != nil || actor == nil {
			return err
		}
		return t.audit(*actor)
	})
}

// Subscribe calls fn after each commit of local or merged changes, before the write returns. It gets the changed
// entities, sorted, in a slice shared by all subscribers. fn runs in the committer: it may read, but must not block
// or write.
func (s *Store) Subscribe(fn func([]Ref)) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.subscribers = append(s.subscribers[:len(s.subscribers):len(s.subscribers)], fn)
}

// IsConfigured reports whether the store holds anything besides members, keys, logins, the audit log and the settings in
// initial. Deleted entities count until their tombstones are purged.
func (s *Store) IsConfigured(initial ...string) (configured bool, err error) {
	err = s.View(func(txn snapshot) error {
		return crdt.EachEntity(txn, nil, func(r ref, _ *entity) error {
			isInitial := r.Kind() == kindSetting && slices.Contains(initial, string(r.ID()))
			configured = configured || !kindOf(r).automatic && !isInitial
			return nil
		})
	})
	return configured, err
}

// notify calls the subscribers with what changed.
func (s *Store) notify(refs []Ref) {
	if len(refs) == 0 {
		return
	}
	slices.SortFunc(refs, compareRefs)
	refs = slices.Compact(refs)
	s.mu.Lock()
	subscribers := s.subscribers
	s.mu.Unlock()
	for _, fn := range subscribers {
		fn(refs)
	}
}

// update runs a local transaction and waits until it is durable. If ctx is canceled before the transaction starts, it does not
// run; if later, it may still be committed.
func (s *Store) update(ctx context.Context, run func(*tx) error) error {
	return s.updateAlways(ctx, s.unlessReadOnly(run))
}

func sortedKeys[K cmp.Ordered, V any](m map[K]V) []K { return slices.Sorted(maps.Keys(m)) }

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

// The acknowledgements of tombstones, which package crdt writes.
var _ = declare(kind{name: crdt.KindAck, flags: unaudited | unreviewed, automatic: true})
