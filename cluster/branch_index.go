package cluster

import (
	"cmp"
	"errors"
	"maps"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"

	"gatemesh/cluster/crdt"
)

// KindBranch is the Ref.Kind that notifies subscribers of a changed name or prefixes in [Store.Branches]. The device's own Ref
// is always sent too, even if the device itself did not change. Nothing is stored under this kind.
const KindBranch = "branch"

var _ = declare(kind{name: KindBranch, Kind: crdt.Kind{IDSize: len(Key{})}, idText: keyID})

// branchIndex is the in-memory index of branches, built by loadBranches.
type branchIndex struct {
	table   atomic.Pointer[branchTable]
	writing chan struct{} // capacity 1: held from the check of new networks until they are written

	mu     sync.Mutex // guards claims, which only the committer changes
	claims map[Key]branchClaim
}

// Branches returns all devices that claim networks, including disabled ones, sorted by name. It does no I/O. The slices are
// shared and must not be modified. See KindBranch for change notifications.
func (s *Store) Branches() []Branch { return s.branches.table.Load().all }

// BranchPrefixes returns the Prefixes of all branches, oldest claim first, and the Reserved prefixes of the same state. The
// slices are shared and must not be modified.
func (s *Store) BranchPrefixes() (usable, reserved []netip.Prefix) {
	t := s.branches.table.Load()
	return t.prefixes, t.reserved
}

// Branch returns a device's entry in Branches, or the zero value. It does no I/O.
func (s *Store) Branch(key Key) Branch { return s.branches.table.Load().byKey[key] }

// BranchAt returns the key of the branch to which an address is routed. It is cheap enough for the packet path.
func (s *Store) BranchAt(a netip.Addr) (Key, bool) { return s.branches.table.Load().holders.Lookup(a) }

// BranchID is like BranchAt, but returns the key as a string for quotas, or "".
func (s *Store) BranchID(a netip.Addr) string {
	if key, ok := s.BranchAt(a); ok {
		return string(key[:])
	}
	return ""
}

// loadBranches builds the branch table from the claims that loadDevices recorded.
func (s *Store) loadBranches() (err error) {
	s.branches.writing = make(chan struct{}, 1)
	s.branches.table.Store(&branchTable{})
	if len(s.branches.claims) > 0 {
		_, err = s.settleBranches()
	}
	return err
}

// note records the claim of a device, and reports whether it has changed.
func (x *branchIndex) note(key Key, e *entity) bool {
	was, is := x.claims[key], branchClaimOf(key, e)
	if was.name == is.name && was.since == is.since && slices.Equal(was.networks, is.networks) {
		return false
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.claims[key] = is; len(is.networks) == 0 {
		delete(x.claims, key)
	}
	return true
}

// follow records the claims changed by a commit, and reports whether the branch table must be rebuilt.
func (x *branchIndex) follow(changes []crdt.ChangedEntity) (stale bool) {
	for _, c := range changes {
		switch r, kind := c.Ref, c.Ref.Kind(); {
		case isDevice(r):
			stale = x.note(Key(r.ID()), c.Shown) || stale
		case len(x.claims) == 0:
		case kind == KindNetwork, kind == kindGateway, kind == kindAdmission, r == settingRef(SettingPool), r == settingRef(settingULA):
			stale = true
		}
	}
	return stale
}

// settleBranches rebuilds and publishes the branch table, and returns the devices whose entries changed.
func (s *Store) settleBranches() (changed []Key, err error) {
	obstacles, err := s.branchObstacles(NetworkEdits{})
	if err != nil {
		return nil, err
	}
	is := settleBranches(slices.Collect(maps.Values(s.branches.claims)), obstacles)
	was := s.branches.table.Swap(is)
	for _, b := range slices.Concat(was.all, is.all) {
		old, now := was.byKey[b.Key], is.byKey[b.Key]
		if old.Name != now.Name || !slices.Equal(old.Prefixes, now.Prefixes) || !slices.Equal(old.Networks, now.Networks) ||
			!slices.Equal(old.Mapped, now.Mapped) || !slices.Equal(old.Reserved(), now.Reserved()) {
			changed = append(changed, b.Key)
		}
	}
	return changed, nil
}

// publishBranches rebuilds the branch table after a commit, and returns the refs of the changed branches.
func (s *Store) publishBranches() (changed []Ref) {
	keys, err := s.settleBranches()
	if err != nil && !errors.Is(err, ErrClosed) {
		s.log.Error("settle the networks behind devices", "err", err)
	}
	for _, key := range keys {
		changed = append(changed, publicRef(deviceRef(key)), publicRef(crdt.RefOf(KindBranch, key[:])))
	}
	return changed
}

// branchObstacles returns the ranges that take precedence over branches, in the committed state with edits applied.
func (s *Store) branchObstacles(edits NetworkEdits) ([]obstacle, error) {
	pool, err1 := s.Pool()
	if errors.Is(err1, ErrNoPool) { // the pool has not been replicated yet
		err1 = nil
	}
	gateways, err2 := s.Gateways()
	networks, _, err3 := s.networksAfter(edits)
	if errors.Is(err3, ErrNoPool) {
		err3 = nil
	}
	return slices.Concat(poolObstacles(pool), networkObstacles(networks), gatewayObstacles(gateways, networks)), cmp.Or(err1, err2, err3)
}
