package cluster

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"net/netip"
	"slices"
	"time"

	"gatemesh/cluster/crdt"
)

type (
	dryRunKey   struct{}
	progressKey struct{}
)

// WithDryRun returns a context with which a write of devices is checked on a snapshot and changes nothing. The write returns the
// error that it would return now.
func WithDryRun(ctx context.Context) context.Context {
	return context.WithValue(ctx, dryRunKey{}, true)
}

// IsDryRun reports whether ctx comes from WithDryRun.
func IsDryRun(ctx context.Context) bool { return ctx.Value(dryRunKey{}) != nil }

// WithProgress returns a context with which a change that is split into several transactions calls report as it proceeds. The
// argument of report is the number of devices written so far.
func WithProgress(ctx context.Context, report func(done int)) context.Context {
	return context.WithValue(ctx, progressKey{}, report)
}

func reportProgress(ctx context.Context, done int) {
	if report, ok := ctx.Value(progressKey{}).(func(int)); ok {
		report(done)
	}
}

// UndoTime is how long after TakeDevices a restore still respects a concurrent removal of a tag.
const UndoTime = 10 * time.Minute

// RemovedDevice is the full state of a device at its removal, which a tombstone does not keep.
type RemovedDevice struct {
	Device
	fields   map[string][]byte
	elements []cell // the additions to its sets
}

// TakeDevices removes devices, atomically like Apply, and returns the state that RestoreDevices needs. The keys must be distinct.
// If a device does not exist, the error wraps ErrNotFound.
func (s *Store) TakeDevices(ctx context.Context, keys []Key) ([]RemovedDevice, error) {
	removed, steps := make([]RemovedDevice, len(keys)), make([]step, len(keys))
	for i, key := range keys {
		steps[i] = func(t *tx) (err error) { // if the step runs several times, the last run is the one that was committed
			removed[i], err = t.takeDevice(key)
			return err
		}
	}
	if err := s.updateAll(ctx, steps); err != nil {
		return nil, err // if ctx ended, the committer may still write to removed
	}
	return removed, nil
}

func (t *tx) takeDevice(key Key) (r RemovedDevice, err error) {
	at, e, err := deviceWithKey(t, key)
	if err != nil {
		return r, err
	}
	if r.Device, err = deviceOf(t, at, e); err != nil {
		return r, err
	}
	r.fields = map[string][]byte{}
	for _, c := range e.Cells {
		lost := isAddressField(c.Field) && len(c.Value) > 0 && !slices.Contains(r.Addresses, addressOf(e, c.Field))
		if c.IsAddition() {
			r.elements = append(r.elements, cell{Field: c.Field, Rank: c.Rank, Value: slices.Clone(c.Value)})
		} else if c.Field != existence && c.Field != fieldClockReset && !c.InSet() && !lost {
			r.fields[c.Field] = slices.Clone(c.Value)
		}
	}
	return r, t.removeDevice(key)
}

// RestoreDevices re-adds removed devices, atomically like Apply. If the name or key of a device has been taken meanwhile, the
// error is a *BatchError that wraps an *ExistsError. If an address has been taken, the *BatchError wraps an *AddressError.
func (s *Store) RestoreDevices(ctx context.Context, removed []RemovedDevice) error {
	steps, batch := make([]step, len(removed)), newBatchClaims()
	for i, r := range removed {
		if err := batch.claim(r.Name, r.Key, r.Addresses); err != nil {
			return &BatchError{i, err}
		}
		steps[i] = func(t *tx) error {
			if err := cmp.Or(t.checkKeyFree(r.Key), t.checkNameFree(r.Name, r.Key), t.checkAddressesFree(r.Device)); err != nil {
				return &BatchError{i, err}
			}
			d, err := t.createDevice(r.ID, r.Key, maps.Clone(r.fields))
			if err == nil && d.ID != r.ID && r.Enrolment.Identity != "" { // the machine has enrolled again
				return &BatchError{i, &ExistsError{Field: "identity", Value: KeyString(r.ID), ID: KeyString(keyOf(t.Stored(r.ID.ref())))}}
			}
			for _, c := range r.elements {
				if set := crdt.BaseField(c.Field); set == DetailTags {
					err = cmp.Or(err, t.Restore(d.ID.ref(), c))
				} else { // a restriction must stay even if another gateway has replaced it, and then removed the device too
					err = cmp.Or(err, t.Add(d.ID.ref(), set, string(c.Value)))
				}
			}
			return err
		}
	}
	return s.updateAll(ctx, steps)
}

// batchClaims finds duplicates among the new devices of one transaction. The store's indices cannot, because they are updated
// only at the end of the transaction.
type batchClaims struct {
	names     map[string]Key
	keys      map[Key]bool
	addresses map[netip.Addr]string // the device's name
}

func newBatchClaims() batchClaims {
	return batchClaims{map[string]Key{}, map[Key]bool{}, map[netip.Addr]string{}}
}

// claim records a device. It returns an *ExistsError or an *AddressError if an earlier device has the name, the key or an address.
func (b batchClaims) claim(name string, key Key, addresses []netip.Addr) error {
	if other, ok := b.names[name]; ok {
		return &ExistsError{Field: "name", Value: name, ID: KeyString(other)}
	}
	if b.keys[key] {
		return &ExistsError{Field: "key", Value: KeyString(key), ID: KeyString(key)}
	}
	b.names[name], b.keys[key] = key, true
	for _, a := range addresses {
		if other, ok := b.addresses[a]; ok {
			return &AddressError{name, a, "is also assigned to " + other}
		}
		b.addresses[a] = name
	}
	return nil
}

// ChooseAddresses checks new devices, and completes their Addresses with those that they would get now. It writes and reserves
// nothing. It returns a *BatchError that wraps an *AddressError or an error of AddDesiredDevice.
func (s *Store) ChooseAddresses(want []DesiredDevice) error {
	reserved, batch, edits := map[netip.Addr]struct{}{}, newBatchClaims(), make([]DeviceEdit, len(want))
	for i, w := range want {
		for _, a := range w.Addresses {
			reserved[a] = struct{}{}
		}
		edits[i].New = &want[i]
	}
	err := s.View(func(txn snapshot) error {
		t := s.newTx(s.NewTx(txn))
		t.reserved = reserved
		for i, w := range want {
			if err := cmp.Or(batch.claim(w.Name, w.Key, w.Addresses), t.chooseAddresses(&want[i])); err != nil {
				return &BatchError{i, err}
			}
		}
		return nil
	})
	if err != nil {
		return err
	}
	err = s.CheckBranches(edits, nil, NetworkEdits{})
	if branch, ok := errors.AsType[*BranchError](err); ok {
		return &BatchError{slices.IndexFunc(want, func(w DesiredDevice) bool { return w.Name == branch.Device }), err}
	}
	return err
}

func (t *tx) chooseAddresses(w *DesiredDevice) error {
	if err := CheckDeviceName(w.Name); err != nil {
		return err
	}
	if err := cmp.Or(t.checkNameFree(w.Name, w.Key), t.checkKeyFree(w.Key)); err != nil {
		return err
	}
	given := w.Addresses
	if len(given) > 0 {
		if err := t.checkAddressesFree(Device{Name: w.Name, Addresses: given}); err != nil {
			return err
		}
	}
	w.Addresses = make([]netip.Addr, 0, len(families))
	for _, f := range families {
		switch own := filter(given, func(a netip.Addr) bool { return familyOf(a) == f }); len(own) {
		case 0:
			a, err := t.allocate(w.Key, f)
			if err != nil {
				return err
			}
			if a.IsValid() { // the address is invalid if an imported IPv6 prefix is full
				w.Addresses = append(w.Addresses, a)
			}
		case 1:
			w.Addresses = append(w.Addresses, own[0])
		default:
			return &AddressError{w.Name, own[1], "is the device's second address of that IP version"}
		}
	}
	return nil
}
