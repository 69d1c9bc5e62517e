package cluster

import (
	"errors"
	"net/netip"
	"slices"

	"gatemesh/cluster/model"
)

// batchClaims finds duplicates among the new devices of one transaction. The store's indices cannot, because they are
// updated only at the end of the transaction.
type batchClaims struct {
	names     map[string]model.Key
	keys      map[model.Key]bool
	addresses map[netip.Addr]string // the device's name
}

func newBatchClaims() batchClaims {
	return batchClaims{map[string]model.Key{}, map[model.Key]bool{}, map[netip.Addr]string{}}
}

// claim records a device. It returns an *ExistsError or an *AddressError if an earlier device has the name, the key or
// an address.
func (b batchClaims) claim(name string, key model.Key, addresses []netip.Addr) error {
	if other, ok := b.names[name]; ok {
		return &ExistsError{Field: "name", Value: name, ID: model.KeyString(other)}
	}
	if b.keys[key] {
		return &ExistsError{Field: "key", Value: model.KeyString(key), ID: model.KeyString(key)}
	}
	b.names[name] = key
	b.keys[key] = true
	for _, a := range addresses {
		if other, ok := b.addresses[a]; ok {
			return &AddressError{name, a, "is also assigned to " + other}
		}
		b.addresses[a] = name
	}
	return nil
}

// ChooseAddresses checks new devices, and completes their Addresses with those that they would get now. It writes and
// reserves nothing. It returns a *BatchError that wraps an *AddressError or an error of AddDesiredDevice.
func (s *Store) ChooseAddresses(want []DesiredDevice) error {
	reserved := map[netip.Addr]struct{}{}
	batch := newBatchClaims()
	edits := make([]DeviceEdit, len(want))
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
			if err := batch.claim(w.Name, w.Key, w.Addresses); err != nil {
				return &BatchError{i, err}
			}
			if err := t.chooseAddresses(&want[i]); err != nil {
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
	if err := model.CheckDeviceName(w.Name); err != nil {
		return err
	}
	if err := t.checkNameFree(w.Name, w.Key); err != nil {
		return err
	}
	if err := t.checkKeyFree(w.Key); err != nil {
		return err
	}
	given := w.Addresses
	if len(given) > 0 {
		if err := t.checkAddressesFree(model.Device{Name: w.Name, Addresses: given}); err != nil {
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
