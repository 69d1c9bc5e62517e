package cluster

import (
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"sync/atomic"

	"gatemesh/cluster/crdt"
	"gatemesh/cluster/model"
)

// configReader has the methods that read only a configSnapshot. A Store and a State share them.
type configReader struct {
	config atomic.Pointer[configSnapshot]
}

// State reads what the access rules and the files of devices depend on: either as it is stored, or as a dry run would
// leave it. So one piece of code serves both the running gateway and the checks of a change. The methods are those of
// [Store]. Use a State at once: it is no snapshot, but it does not follow all later writes either.
type State struct {
	configReader
	store    *Store
	branches *branchTable

	// These are nil without a dry run.
	writes  crdt.Overlay
	devices map[model.Key]*model.Device // by the keys that the dry run affects; nil: no device has the key
}

// State returns the stored state.
func (s *Store) State() *State {
	v := &State{store: s, branches: s.branches.table.Load()}
	v.config.Store(s.config.Load())
	return v
}

// Device returns a device, whose slices must not be modified, or an error that wraps ErrNotFound.
func (v *State) Device(key model.Key) (model.Device, error) {
	d, affected := v.devices[key]
	switch {
	case !affected:
		return v.store.Device(key)
	case d == nil:
		return model.Device{}, fmt.Errorf("device %s: %w", model.KeyString(key), model.ErrNotFound)
	}
	return *d, nil
}

// DevicesCalled returns the devices with a name. There are several only after concurrent writes.
func (v *State) DevicesCalled(name string) (all []model.Device, err error) {
	if len(name) > model.MaxName {
		return nil, nil
	}
	var keys []model.Key
	err = v.store.View(func(txn snapshot) (err error) {
		keys, err = keysAt(v.writes.Over(txn), nameKey(name))
		return err
	})
	for _, key := range keys {
		if d, err := v.Device(key); err == nil { // else it was removed meanwhile
			all = append(all, d)
		}
	}
	return all, err
}

// HasDeviceIn reports whether a device has an address in a prefix.
func (v *State) HasDeviceIn(prefix netip.Prefix) (found bool, err error) {
	for _, d := range v.devices {
		if d != nil && slices.ContainsFunc(d.Addresses, prefix.Contains) {
			return true, nil
		}
	}
	err = v.store.View(func(txn snapshot) error {
		for a := range addressesIn(txn, prefix) {
			if holders, written := v.writes[string(addressKey(a))]; !written || holders != nil {
				found = true
				break
			}
		}
		return nil
	})
	return found, err
}

// Branches is like [Store.Branches].
func (v *State) Branches() []Branch { return v.branches.all }

// BranchPrefixes returns two lists over all branches: the prefixes in Branch.Prefixes, oldest claim first, and the
// prefixes from [Branch.Reserved]. They are shared and must not be modified.
func (v *State) BranchPrefixes() (usable, reserved []netip.Prefix) {
	return v.branches.prefixes, v.branches.reserved
}

// each calls fn with every entity of a kind, in ID order.
func (v *State) each(txn snapshot, kind string, fn func(id []byte, e *entity) error) error {
	written := map[ref]struct{}{}
	v.writes.ListRefs(kind, written)
	if len(written) == 0 {
		return crdt.EachOf(txn, kind, fn)
	}
	// One scan is much faster than a look-up of each entity.
	all := map[ref]*entity{}
	err := crdt.EachOf(txn, kind, func(id []byte, e *entity) error {
		all[crdt.RefOf(kind, id)] = e
		return nil
	})
	if err != nil {
		return err
	}
	for r := range written {
		if all[r], err = v.writes.Over(txn).Entity(r); err != nil {
			return err
		}
	}
	for _, r := range slices.Sorted(maps.Keys(all)) {
		if len(all[r].Cells) == 0 {
			continue
		}
		if err := fn(r.ID(), all[r]); err != nil {
			return err
		}
	}
	return nil
}
