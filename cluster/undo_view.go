package cluster

import (
	"maps"
	"net/netip"
	"slices"
	"time"

	"go4.org/netipx"

	"gatemesh/cluster/crdt"
	"gatemesh/cluster/model"
)

// An UndoView follows the state that the store would have without some unfinished changes. That state has every other
// write, also one that was made later to the same entity, so a revocation applies to it at once.
//
// An UndoView is not safe for concurrent use. Call its methods within [crdt.Store.Steady].
type UndoView struct {
	store   *Store
	logs    []*receivedLog
	version uint64 // of the undoIndex at the last update

	// These have only the entities that the changes have written.
	writes  crdt.Overlay    // all but the devices
	config  map[ref]*entity // those of a configSnapshot
	devices map[ref]undoneDevice
	moved   map[ref]undoneDevice // those of devices for which mayHaveMoved holds; few, even if all get new tags
	owners  map[string]bool      // by ID; true for the users whom the changes have added or enabled

	byKey    map[model.Key]*model.Device // State.devices
	branches *branchTable                // without the changes
}

// undoneDevice is a device with and without the changes. Either is nil if the device does not exist.
type undoneDevice struct {
	stored, earlier *model.Device
	claim           branchClaim // of earlier
}

// NewUndoView returns a view without the given changes. Call its Update first.
func (s *Store) NewUndoView(without []UnfinishedChange) *UndoView {
	v := &UndoView{
		store:   s,
		writes:  crdt.Overlay{},
		config:  map[ref]*entity{},
		devices: map[ref]undoneDevice{},
		moved:   map[ref]undoneDevice{},
		owners:  map[string]bool{},
		byKey:   map[model.Key]*model.Device{},
	}
	for _, c := range without {
		v.logs = append(v.logs, c.log)
	}
	return v
}

// IsWithout reports whether the view leaves out exactly the given changes.
func (v *UndoView) IsWithout(changes []UnfinishedChange) bool {
	return slices.EqualFunc(v.logs, changes, func(l *receivedLog, c UnfinishedChange) bool { return l == c.log })
}

// Update returns the state, which is valid until the next call. It also returns the entities that the changes have written
// and that may have changed since the last call, as subscribers would get them. Its time grows with their number. Call
// [Store.UnfinishedChanges] before it. After an error the view is of no further use.
func (v *UndoView) Update() (_ *State, changed []Ref, err error) {
	replaced, undone := v.takeChanged()
	err = v.store.View(func(txn snapshot) error {
		for r, cells := range replaced {
			stored, err := txn.Entity(r)
			if err != nil {
				return err
			}
			changed = v.put(changed, r, stored, withoutWrites(stored, cells, undone))
		}
		return nil
	})
	if err != nil {
		return nil, nil, err
	}

	state, err := v.state()
	return state, changed, err
}

// takeChanged returns the entities that have changed since the last call, with their replaced cells. It also returns the
// transactions of the changes.
func (v *UndoView) takeChanged() (replaced map[ref][][]byte, undone map[dot]bool) {
	x := &v.store.undoIndex
	x.reading.Lock()
	defer x.reading.Unlock()
	replaced = map[ref][][]byte{}
	for _, l := range v.logs {
		for r, e := range l.entities {
			if e.version > v.version {
				replaced[r] = nil
			}
		}
	}

	for r := range replaced {
		for _, l := range v.logs {
			if e := l.entities[r]; e != nil {
				replaced[r] = append(replaced[r], e.replaced...)
			}
		}
	}
	v.version = x.version
	return replaced, writesOf(v.logs)
}

// withoutWrites returns the entity as a replica would have it that has received none of the undone transactions.
func withoutWrites(stored *entity, replaced [][]byte, undone map[dot]bool) *entity {
	earlier := new(entity)
	merge := func(from *entity) {
		for _, c := range from.Cells {
			if !undone[dotOf(&c)] {
				earlier.Merge(c)
			}
		}
	}

	merge(stored)
	for _, encoded := range replaced {
		if e, err := crdt.DecodeEntity(encoded); err == nil { // cells are replicated unchecked
			merge(e)
		}
	}
	return earlier
}

// put records both states of an entity, and appends what has changed.
func (v *UndoView) put(changed []Ref, r ref, stored, earlier *entity) []Ref {
	if !isDevice(r) {
		v.writes[string(crdt.EntityKey(r))] = nil
		if len(earlier.Cells) > 0 {
			v.writes[string(crdt.EntityKey(r))] = earlier.Encode()
		}
		if isInSnapshot(r) {
			v.config[r] = earlier
		}
		if name := string(r.ID()); r.Kind() == KindUser && stored.Alive() {
			v.owners[PersonID(MethodPassword, userID(name, stored))] = enabledUserID(name, stored) != enabledUserID(name, earlier) &&
				!userDisabled(stored)
		}
		return append(changed, publicRef(r))
	}

	was, is := v.devices[r], v.undoDevice(r, stored, earlier)
	v.replaceDevice(r, was, is)
	for _, d := range []*model.Device{was.stored, was.earlier, is.stored, is.earlier} {
		if d == nil {
			continue
		}

		at := Ref{KindDevice, model.KeyString(d.Key)}
		if len(changed) == 0 || changed[len(changed)-1] != at {
			changed = append(changed, at)
		}
		if d.IsRouter() {
			changed = append(changed, Ref{KindBranch, at.ID})
		}
	}
	return changed
}

func (v *UndoView) undoDevice(r ref, stored, earlier *entity) (d undoneDevice) {
	if keyOf(stored) != (model.Key{}) {
		d.stored = new(claimedDevice(r, stored))
	}
	if keyOf(earlier) == (model.Key{}) {
		return d
	}
	d.earlier = new(claimedDevice(r, earlier))

	// An address that an older device has won was not this device's before the changes either.
	if record, err := v.store.DeviceRecord(keyOf(stored)); err == nil && d.stored != nil {
		d.earlier.Addresses = slices.DeleteFunc(d.earlier.Addresses, func(a netip.Addr) bool {
			return slices.Contains(d.stored.Addresses, a) && !slices.Contains(record.Addresses, a)
		})
	}

	switch {
	case d.earlier.IsStandby():
		d.claim = claimOfBranch(d.earlier, earlier.Get(model.DetailStandbyFor).Stamp.Time)
	case d.earlier.IsRouter():
		d.claim = claimOfBranch(d.earlier, earlier.Get(fieldNetworks).Stamp.Time)
	}
	return d
}

// replaceDevice updates the maps of devices.
func (v *UndoView) replaceDevice(r ref, was, is undoneDevice) {
	for _, d := range []*model.Device{was.stored, was.earlier} {
		if d != nil && (v.byKey[d.Key] == nil || v.byKey[d.Key] == was.earlier) { // else another device has had the key
			delete(v.byKey, d.Key)
		}
	}
	if is.stored != nil && v.byKey[is.stored.Key] == nil {
		v.byKey[is.stored.Key] = nil
	}
	if is.earlier != nil {
		v.byKey[is.earlier.Key] = is.earlier
	}

	v.devices[r] = is
	delete(v.moved, r)
	if is.mayHaveMoved() {
		v.moved[r] = is
	}
}

// mayHaveMoved reports whether the device is a router, or whether the changes affect when and at which addresses it can
// connect.
func (d undoneDevice) mayHaveMoved() bool {
	was, is := d.earlier, d.stored
	if was == nil || is == nil {
		return true
	}

	isAdmittedAlike := was.Key == is.Key && was.Enabled == is.Enabled && was.Expires.Equal(is.Expires)
	return was.IsRouter() || !isAdmittedAlike || !slices.Equal(was.Addresses, is.Addresses)
}

// state lays the earlier entities over the stored state.
func (v *UndoView) state() (*State, error) {
	state := v.store.State()
	state.writes = v.writes
	state.devices = v.byKey
	if len(v.config) > 0 {
		var earlier []crdt.ChangedEntity
		for r, e := range v.config {
			earlier = append(earlier, crdt.ChangedEntity{Ref: r, Entity: e})
		}
		c := state.config.Load()
		state.config.Store(c.with(v.writes, earlier, c.Epochs))
	}

	claims := v.store.branches.cloneClaims()
	maps.DeleteFunc(claims, func(key model.Key, _ branchClaim) bool {
		_, isWritten := v.byKey[key]
		return isWritten
	})
	for _, d := range v.moved {
		if d.earlier != nil && d.earlier.IsRouter() {
			claims[d.earlier.Key] = d.claim
		}
	}

	obstacles, err := state.branchObstacles()
	if err != nil {
		return nil, err
	}
	v.branches = settleBranches(slices.Collect(maps.Values(claims)), obstacles)
	state.branches = v.branches
	return state, nil
}

// Reassigned returns the addresses that lead to another device than they would without the changes, or to a device that
// could not connect without them. The engine follows the stored state, so the rules of the view would mistake who has these
// addresses. The function activeRouter returns the router that serves a branch.
//
// The result holds from now until the time "until", unless that is zero, or until the next Update.
func (v *UndoView) Reassigned(now time.Time, activeRouter func(Branch) model.Key) (all []netip.Prefix, until time.Time) {
	admitted := map[model.Key]bool{} // the devices that only the changes let in
	for _, d := range v.moved {
		var was, is []netip.Addr
		if d.earlier != nil {
			was = d.earlier.Addresses
		}
		if d.stored != nil {
			is = d.stored.Addresses
		}

		isNew := d.isAdmittedByChange(now)
		if isNew {
			admitted[d.stored.Key] = true
		}
		for _, a := range slices.Concat(was, is) {
			if isNew || slices.Contains(was, a) != slices.Contains(is, a) {
				all = append(all, netip.PrefixFrom(a, a.BitLen()))
			}
		}

		if d.earlier != nil && d.earlier.Expires.After(now) && (until.IsZero() || d.earlier.Expires.Before(until)) {
			until = d.earlier.Expires
		}
	}

	for _, d := range v.ofAdmittedOwners() {
		admitted[d.Key] = true
		for _, a := range d.Addresses {
			all = append(all, netip.PrefixFrom(a, a.BitLen()))
		}
	}

	stored := v.store.branches.table.Load()
	for _, is := range stored.all {
		was := v.branches.byKey[is.Key]
		router := activeRouter(is)
		if admitted[is.Key] || admitted[router] || (router != is.Key && router != was.Standby.Key) {
			all = append(all, is.Networks...)
		}
		all = append(all, reassignedRanges(was, is)...)
	}
	for _, was := range v.branches.all {
		if _, stays := stored.byKey[was.Key]; !stays {
			all = append(all, was.Networks...)
		}
	}
	return all, until
}

// ofAdmittedOwners returns the devices that would belong to a disabled or unknown user without the changes. The gateways
// enable a user's devices by themselves, so these writes are not part of a change.
func (v *UndoView) ofAdmittedOwners() []*model.DeviceRecord {
	if !slices.Contains(slices.Collect(maps.Values(v.owners)), true) {
		return nil
	}

	return filter(v.store.Devices(), func(d *model.DeviceRecord) bool {
		if earlier := v.byKey[d.Key]; earlier != nil {
			return v.owners[earlier.OwnerID]
		}
		return v.owners[d.OwnerID]
	})
}

// isAdmittedByChange reports whether the device exists, but its present key could not connect without the changes.
func (d undoneDevice) isAdmittedByChange(now time.Time) bool {
	switch {
	case d.stored == nil:
		return false
	case d.earlier == nil:
		return true
	}
	return d.earlier.Key != d.stored.Key || !d.earlier.Enabled || d.earlier.ExpiredAt(now)
}

// reassignedRanges returns the ranges that a branch has gained or lost, or that stand for another LAN.
func reassignedRanges(was, is Branch) (all []netip.Prefix) {
	for _, n := range slices.Concat(was.Mapped, is.Mapped) {
		if slices.Contains(was.Mapped, n) != slices.Contains(is.Mapped, n) {
			all = append(all, n.Prefix)
		}
	}
	if slices.Equal(was.Networks, is.Networks) {
		return all
	}
	return slices.Concat(all, rangesWithout(was.Networks, is.Networks), rangesWithout(is.Networks, was.Networks))
}

func rangesWithout(ranges, others []netip.Prefix) []netip.Prefix {
	var b netipx.IPSetBuilder
	for _, p := range ranges {
		b.AddPrefix(p)
	}
	for _, p := range others {
		b.RemovePrefix(p)
	}
	rest, _ := b.IPSet() // fails only for invalid prefixes
	return rest.Prefixes()
}
