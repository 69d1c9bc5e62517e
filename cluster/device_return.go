package cluster

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"

	"gatemesh/cluster/crdt"
	"gatemesh/cluster/model"
	"gatemesh/internal/fault"
)

// A configuration file is applied again and again, so it can list a key long after somebody has revoked that key. The
// file cannot tell such a key from a new key, but the store can:
//
//	the key is                                      the file adds
//	that of a device which a file has removed       that device, as it was
//	that of a device which was removed by hand      that device, blocked
//	a replaced key, or blocked                      a new device, blocked
//
// An entry with a replaced key adds nothing while the device that had the key exists; see [FormerKeys.Holders].
//
// Removal records last for UndoTime. So that a file cannot outwait the record, the removal by hand of a device that an
// applied file has listed also leaves a block, which lasts. No file lifts a block.

// fieldListedKey is the key with which an applied file has last listed the device, unless that is the device's ID. The
// file may keep that key through more replacements than fieldReplacedKeys remembers.
const fieldListedKey = "listed-key"

// MarkListed records that an applied file lists the devices with the given keys. It gives them the origin FromFile,
// unless they are self-added, and remembers the keys. It skips unknown keys.
func (w Writer) MarkListed(ctx context.Context, keys []model.Key) error {
	unmarked := map[model.Key]bool{}
	for _, d := range w.store.Devices() {
		if (d.Origin == 0 && !d.IsSelfAdded()) || d.HasUnlistedKey {
			unmarked[d.Key] = true
		}
	}
	keys = filter(keys, func(key model.Key) bool { return unmarked[key] })
	return w.updateExisting(ctx, keys, func(t *tx, key model.Key, r ref) error {
		if hasUnlistedKey(r, t.Stored(r)) {
			if err := t.Put(r, fieldListedKey, key[:]); err != nil {
				return err
			}
		}
		return t.putOrigin(r, model.FromFile)
	})
}

// hasUnlistedKey computes DeviceRecord.HasUnlistedKey.
func hasUnlistedKey(r ref, e *entity) bool {
	key := e.Value(fieldKey)
	return !bytes.Equal(key, r.ID()) && !bytes.Equal(key, e.Value(fieldListedKey)) && e.Elements(fieldIdentity) == nil
}

// FormerHolder is a device that has had a key before its present key.
type FormerHolder struct {
	ID  model.DeviceID
	Key model.Key // the present key; zero if the device is removed
}

// formerKeys returns the keys that a device has had before its present key: the replaced keys, the listed key, and the
// first key, which is usually the ID.
func formerKeys(d *model.Device, replaced []string, listed []byte) (all []model.Key) {
	add := func(b []byte) {
		if len(b) == len(model.Key{}) && model.Key(b) != d.Key && !slices.Contains(all, model.Key(b)) {
			all = append(all, model.Key(b))
		}
	}
	for _, key := range replaced {
		add([]byte(key))
	}
	add(listed)
	add(d.ID[:])
	return all
}

// errReservedKey does not name the other device, because an ordinary user may get the error.
var errReservedKey error = fault.Errorf(fault.Exists, "generate another key pair",
	"this key has been replaced, and stays reserved for its device")

// checkKeyUnreserved returns errReservedKey if a key is a former key of an existing device, other than the given one,
// which may be nil. Nobody proves that a public key is their own. Without this check, anybody could make a file's entry
// with the key stand for their device. Concurrent writes can still give a key to two devices.
func (t *tx) checkKeyUnreserved(key model.Key, device *model.DeviceID) error {
	t.devices.mu.RLock()
	defer t.devices.mu.RUnlock()
	holders := t.devices.reserved[key]
	if len(holders) == 0 || (device != nil && slices.Contains(holders, *device)) {
		return nil
	}
	return errReservedKey
}

// Return says what the store remembers of a key that no device has. The zero value stands for an unknown key.
type Return struct {
	Former  *RemovedDevice // the device that is restored; nil: a new device is added
	Blocked bool           // the device is added with a block, and no existing device may get the key
}

// FormerKeys are the keys that devices no longer have. It is a snapshot, and not safe for concurrent use.
type FormerKeys struct {
	store      *Store
	holders    map[model.Key][]FormerHolder
	byKey      map[model.Key]Return
	byIdentity map[model.DeviceID]Return
	byHand     map[model.Key]*model.Device // by key; a device that makes its own keys by its ID
}

// FormerKeys returns the keys of the devices that were removed within UndoTime, and the replaced keys of those devices
// and of the existing devices.
func (s *Store) FormerKeys() (*FormerKeys, error) {
	f := &FormerKeys{
		store:      s,
		holders:    map[model.Key][]FormerHolder{},
		byKey:      map[model.Key]Return{},
		byIdentity: map[model.DeviceID]Return{},
		byHand:     map[model.Key]*model.Device{},
	}
	err := s.View(func(txn snapshot) error {
		for _, d := range s.Devices() {
			e, err := crdt.ReadEntity(txn, refOfDevice(d.ID))
			if err != nil {
				return err
			}
			f.addHolder(FormerHolder{d.ID, d.Key}, formerKeys(&d.Device, e.Elements(fieldReplacedKeys), e.Value(fieldListedKey)))
		}
		return nil
	})
	if err != nil {
		return nil, err
	}
	removed, err := s.removalRecords(func(deviceState, *entity) bool { return true })
	if err != nil {
		return nil, err
	}
	for i := range slices.Backward(removed) { // the latest removal of a key counts
		f.addRemoved(&removed[i])
	}
	return f, nil
}

// Holders returns the devices that are known to have had a key before their present or last key. Callers must not
// change the result.
func (f *FormerKeys) Holders(former model.Key) []FormerHolder { return f.holders[former] }

func (f *FormerKeys) addHolder(h FormerHolder, keys []model.Key) {
	for _, key := range keys {
		f.holders[key] = append(f.holders[key], h)
	}
}

func (f *FormerKeys) addRemoved(d *RemovedDevice) {
	f.addHolder(FormerHolder{ID: d.ID}, formerKeys(&d.Device, d.state.elements(fieldReplacedKeys), d.state.Fields[fieldListedKey]))
	if d.byHand {
		was := d.state.asRemoved(d.ID)
		f.byHand[keyOrIdentity(&was)] = &was
	}
	if d.EnrolledAs != "" { // another device has the ID now
		f.byKey[d.Key] = Return{Blocked: true}
		return
	}
	other := f.byKey[d.Key]
	// within one millisecond the order of removals is unknown, so the removal by hand may be the latest
	tied := other.Former != nil && other.Former.Removed.Equal(d.Removed)
	f.byKey[d.Key] = Return{Former: d, Blocked: d.byHand || (tied && other.Blocked)}
	if d.Enrolment.Identity != "" {
		f.byIdentity[d.ID] = f.byKey[d.Key]
	}
}

// asRemoved returns the device of a removal record, whatever has been written under its ID since.
func (s deviceState) asRemoved(id model.DeviceID) model.Device {
	s.Removed = 0 // as from a backup, so that the tags come from s
	return s.removedDevice(id, &entity{}).Device
}

func keyOrIdentity(d *model.Device) model.Key {
	if d.Enrolment.Identity != "" {
		return model.Key(d.ID)
	}
	return d.Key
}

// WasAddedAgain reports whether the existing device d has the key or the identity of a device that was removed by hand,
// and to which an administrator had given more than whoever has added d could: a name, or a thin client's tags or
// owner. The result is false once an administrator has named d.
func (f *FormerKeys) WasAddedAgain(d *model.Device) bool {
	former := f.byHand[keyOrIdentity(d)]
	if former == nil || d.NamedBy == NamedByAdmin {
		return false
	}
	return former.NamedBy < d.NamedBy || former.ChangedSinceEnrolment()
}

// ReturnOf returns how a configuration file adds a key that no device has. The identity is the ID of the device if the
// file says that the device makes its own keys, and otherwise zero. If it is not zero, Former may have another key.
func (f *FormerKeys) ReturnOf(key model.Key, identity model.DeviceID) (Return, error) {
	if r, ok := f.byIdentity[identity]; ok {
		return r, nil
	}
	replaced := f.holders[key] != nil
	if r, ok := f.byKey[key]; ok || replaced {
		r.Blocked = r.Blocked || replaced
		return r, nil
	}
	var r Return
	err := f.store.View(func(txn snapshot) error {
		for _, id := range []model.DeviceID{key, identity} {
			if id == (model.DeviceID{}) {
				continue
			}
			e, err := crdt.ReadEntity(txn, refOfDevice(id))
			if err != nil {
				return err
			}
			r.Blocked = r.Blocked || isBlocked(e)
		}
		return nil
	})
	return r, err
}

// restoreDesired restores w.Former under the name and with the addresses of w. It returns ErrDevicesChanged if the
// removal is no longer the one that was planned with.
func (t *tx) restoreDesired(w DesiredDevice) (model.Device, error) {
	d := *w.Former
	r := refOfDevice(d.ID)
	e, err := t.Entity(r)
	if err != nil {
		return model.Device{}, err
	}
	record, err := t.Entity(removalKind.ref(d.ID[:]))
	if err != nil {
		return model.Device{}, err
	}
	state, _ := decodeRemoval(record)
	if e.Alive() || state.Removed != d.state.Removed || isRemovedByHand(record) != d.byHand {
		return model.Device{}, fmt.Errorf("%w: %q was restored or removed again", ErrDevicesChanged, d.Name)
	}
	if d.state.Fields, err = t.returningFields(w); err != nil {
		return model.Device{}, err
	}
	if err := t.restoreDevice(d); err != nil {
		return model.Device{}, err
	}
	return claimedDevice(r, t.Stored(r)), nil
}

// returningFields returns the fields with which w.Former is restored. The device keeps a former address if w gives no
// address of that IP family, and if the address is still free.
func (t *tx) returningFields(w DesiredDevice) (map[string][]byte, error) {
	fields := maps.Clone(w.Former.state.Fields)
	kept := w.Keeps(&w.Former.Device)
	for field, value := range fields {
		a, ok := netip.AddrFromSlice(value)
		if !ok || !isAddressField(field) {
			continue
		}
		claimed := false
		if slices.Contains(kept, a) {
			var err error
			if claimed, err = t.claimIfFree(a); err != nil {
				return nil, err
			}
		}
		if !claimed {
			delete(fields, field)
		}
	}
	maps.Copy(fields, w.addressCells(nil))
	fields[fieldName] = []byte(w.Name)
	return fields, nil
}

// claimIfFree reports whether an address is available, and then keeps the rest of the transaction from allocating it.
func (t *tx) claimIfFree(a netip.Addr) (bool, error) {
	_, given := t.allocated[a]
	_, reserved := t.reserved[a]
	err := t.checkAddressesFree(model.Device{Addresses: []netip.Addr{a}})
	if _, taken := errors.AsType[*AddressError](err); taken {
		return false, nil
	}
	if err != nil || given || reserved {
		return false, err
	}
	t.noteAllocated(a)
	return true, nil
}
