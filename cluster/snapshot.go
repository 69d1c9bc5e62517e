package cluster

import (
	"maps"
	"slices"
	"sync"

	"gatemesh/cluster/crdt"
	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
)

// A configSnapshot is an immutable copy in memory of the epochs, and of the kinds that are often read: gateways,
// admissions, settings, networks and keys. Reading it does no I/O and cannot fail. Each change copies its maps, so it
// suits only kinds of which a cluster has few entities.
//
// Each transaction that changes one of these entities raises the number at metaConfigVersion. The store then publishes
// a new snapshot, at the earlier of two moments:
//
//   - The committer has seen the commit end. That is before the write or the merge returns, and before subscribers are
//     called.
//   - A reader has found the greater number in Badger. So whoever reads from Badger and then checks a gateway's
//     membership never combines the keys of a renewal with the members from before the renewal.
type configSnapshot struct {
	version  uint64
	values   crdt.Overlay // by key in Badger
	entities map[ref]*entity
	membership

	// These are decoded at their first use. Their results are shared.
	gateways        func() []model.Gateway
	currentGateways func() []model.Gateway
	gatewayNames    func() map[gateway.ID]string
	admissions      func() map[gateway.ID]currentAdmission
	admitted        func() []Admission
	networks        func() []model.Network
	evictions       func() []Eviction
	keyring         func() Keyring
	wireGuardKeys   func() WireGuardKeys
	backupPeerKeys  func() BackupPeerKeys
}

// isInSnapshot reports whether a configSnapshot has an entity. A change of the epochs counts as a change of an admission;
// see epochsChanged.
func isInSnapshot(r ref) bool {
	k := kinds[r.Kind()]
	return k != nil && k.inSnapshot
}

// Get implements [crdt.Source], as do Entity and ListRefs. So the functions that decode within a transaction also
// decode a snapshot, and return no error then.
func (c *configSnapshot) Get(key []byte) ([]byte, error) { return c.values[string(key)], nil }

func (c *configSnapshot) Entity(r ref) (*entity, error) { return c.entity(r), nil }

func (c *configSnapshot) ListRefs(kind string, found map[ref]struct{}) {
	for r := range c.entities {
		if r.Kind() == kind {
			found[r] = struct{}{}
		}
	}
}

// entity returns an empty entity if there is none.
func (c *configSnapshot) entity(r ref) *entity {
	if e := c.entities[r]; e != nil {
		return e
	}
	return &entity{}
}

// snapshotKeys are the keys of a configSnapshot that belong to no entity.
var snapshotKeys = [][]byte{crdt.MetaEpochs, crdt.MetaEpochSummary, metaConfigVersion}

// with returns the snapshot after a commit with the given writes and changes, which leaves the given epochs. It ignores
// what does not belong in a snapshot.
func (c *configSnapshot) with(writes crdt.Overlay, changes []crdt.ChangedEntity, epochs crdt.Epochs) *configSnapshot {
	next := &configSnapshot{values: crdt.Overlay{}, entities: map[ref]*entity{}}
	maps.Copy(next.values, c.values)
	maps.Copy(next.entities, c.entities)
	for _, key := range snapshotKeys {
		if value, written := writes[string(key)]; written {
			next.values[string(key)] = value
		}
	}
	for _, changed := range changes {
		switch key := string(crdt.EntityKey(changed.Ref)); {
		case !isInSnapshot(changed.Ref):
		case len(changed.Entity.Cells) == 0:
			delete(next.values, key)
			delete(next.entities, changed.Ref)
		default:
			next.values[key] = writes[key]
			next.entities[changed.Ref] = changed.Entity
		}
	}
	forgotten := c.forgotten
	if slices.ContainsFunc(changes, func(x crdt.ChangedEntity) bool { return x.Ref.Kind() == KindForgotten }) {
		forgotten = must(readForgotten(next))
	}
	next.membership = must(membershipUnder(epochs, forgotten, next))
	next.version = must(crdt.ReadNumber(next, metaConfigVersion))
	next.gateways = sync.OnceValue(next.decodeGateways)
	next.currentGateways = sync.OnceValue(next.decodeCurrentGateways)
	next.gatewayNames = sync.OnceValue(next.decodeGatewayNames)
	next.admissions = sync.OnceValue(next.decodeAdmissions)
	next.admitted = sync.OnceValue(next.validAdmissions)
	next.networks = sync.OnceValue(func() []model.Network { return must(next.membership.networks(next)) })
	next.keyring = sync.OnceValue(func() Keyring { return must(readKeyring(next, &next.membership)) })
	next.wireGuardKeys = sync.OnceValue(func() WireGuardKeys { return new(next.keyring()).wireGuardKeys() })
	next.backupPeerKeys = sync.OnceValue(next.deriveBackupPeerKeys)
	next.evictions = sync.OnceValue(next.sortedEvictions)
	return next
}

// readConfigSnapshot builds the snapshot of a committed state.
func readConfigSnapshot(txn snapshot) (_ *configSnapshot, err error) {
	refs := map[ref]struct{}{}
	for name, k := range kinds {
		if k.inSnapshot {
			txn.ListRefs(name, refs)
		}
	}
	keys := slices.Clone(snapshotKeys)
	all := []crdt.ChangedEntity{}
	for r := range refs {
		e, err := txn.Entity(r)
		if err != nil {
			return nil, err
		}
		keys, all = append(keys, crdt.EntityKey(r)), append(all, crdt.ChangedEntity{Ref: r, Entity: e})
	}
	values := crdt.Overlay{}
	for _, key := range keys {
		if values[string(key)], err = txn.Get(key); err != nil {
			return nil, err
		}
	}
	epochs, err := crdt.ReadEpochs(txn)
	if err != nil {
		return nil, err
	}
	return new(configSnapshot).with(values, all, epochs), nil
}

// raiseConfigVersion raises the version if the transaction has changed an entity of the snapshot.
func (t *tx) raiseConfigVersion(changed []ref) error {
	if !slices.ContainsFunc(changed, isInSnapshot) {
		return nil
	}
	version, err := crdt.ReadNumber(t, metaConfigVersion)
	if err != nil {
		return err
	}
	t.SetNumber(metaConfigVersion, version+1)
	return nil
}

// updateConfig publishes the snapshot after a commit.
func (s *Store) updateConfig(writes crdt.Overlay, changes []crdt.ChangedEntity) {
	if _, changed := writes[string(metaConfigVersion)]; !changed {
		return
	}
	c := s.config.Load()
	epochs := c.Epochs
	if _, changed := writes[string(crdt.MetaEpochs)]; changed {
		epochs = must(s.EpochsAfter(writes)) // without the epochs, evicted gateways would stay members
	}
	s.publishConfig(c.with(writes, changes, epochs))
}

// catchUpConfig implements [crdt.Schema.Reading]: it publishes the snapshot of txn, unless the committer has done so
// already.
func (s *Store) catchUpConfig(txn snapshot) error {
	version, err := crdt.ReadNumber(txn, metaConfigVersion)
	if err != nil || version <= s.config.Load().version {
		return err
	}
	c, err := readConfigSnapshot(txn)
	if err != nil {
		return err
	}
	s.publishConfig(c)
	return nil
}

// publishConfig replaces the published snapshot, unless that is at least as new.
func (s *Store) publishConfig(next *configSnapshot) {
	for {
		c := s.config.Load()
		if c.version >= next.version || s.config.CompareAndSwap(c, next) {
			return
		}
	}
}

// membershipOf returns the membership of a committed state. It decodes the membership only if that state is not the
// snapshot's.
func (c *configSnapshot) membershipOf(committed source) (membership, error) {
	version, err := crdt.ReadNumber(committed, metaConfigVersion)
	if err != nil || version == c.version {
		return c.membership, err
	}
	return readMembership(committed)
}

// viewMembership reads one committed state together with its membership.
func (s *Store) viewMembership(fn func(txn snapshot, v *membership) error) error {
	return s.View(func(txn snapshot) error {
		v, err := s.config.Load().membershipOf(txn)
		if err != nil {
			return err
		}
		return fn(txn, &v)
	})
}

// membership returns the membership as the transaction has changed it. Its maps and slices must not be modified.
func (t *tx) membership() (membership, error) {
	if t.Uncommitted(metaConfigVersion) || slices.ContainsFunc(t.Changed(), isInSnapshot) {
		return readMembership(t)
	}
	return t.config.membershipOf(t)
}

// committedConfig returns a source of the snapshot's kinds in the state before the transaction's group, and their
// membership.
func (t *tx) committedConfig() (source, membership, error) {
	version, err := crdt.ReadNumber(t.Committed(), metaConfigVersion)
	if err != nil || version == t.config.version {
		return t.config, t.config.membership, err
	}
	v, err := readMembership(t.Committed())
	return t.Committed(), v, err
}
