package cluster

import (
	"bytes"
	"fmt"
	"net/netip"
	"slices"

	"gatemesh/cluster/crdt"
)

// keyList is the value of an index entry: device keys, sorted, without duplicates.
type keyList []Key

func decodeKeys(b []byte) keyList {
	l := make(keyList, 0, len(b)/len(Key{}))
	for k := range slices.Chunk(b, len(Key{})) {
		if len(k) == len(Key{}) {
			l = append(l, Key(k))
		}
	}
	return l
}

func (l keyList) encode() []byte {
	b := make([]byte, 0, len(l)*len(Key{}))
	for _, k := range l {
		b = append(b, k[:]...)
	}
	return b
}

func compareKeys(a, b Key) int { return bytes.Compare(a[:], b[:]) }

func nameKey(name string) []byte { return crdt.KeyAt(atName, name) }

func addressKey(a netip.Addr) []byte { return crdt.KeyAt(atAddress, a.AsSlice()) }

func addressConflictKey(a netip.Addr) []byte {
	return crdt.KeyAt(atAddressConflict, a.AsSlice())
}

func missingAddressKey(k Key) []byte { return crdt.KeyAt(atMissingAddress, k[:]) }

// missesAddress reports whether a device lacks an address of a family.
func missesAddress(e *entity) bool {
	return e.Alive() && slices.ContainsFunc(families[:], func(f string) bool { return misses(e, f) })
}

// reindex updates the index entries and the number of devices after a device changed.
func (t *tx) reindex(r ref) error {
	key := Key(r.ID())
	was, is := t.Before(r), t.Shown(r)
	if was.Alive() != is.Alive() {
		n, err := crdt.ReadNumber(t, metaDevices)
		if err != nil {
			return err
		}
		if is.Alive() {
			n++
		} else {
			n--
			t.DeleteKey(timestampKey(key))
		}
		t.SetNumber(metaDevices, n)
	}
	if err := t.reindexName(key, was, is); err != nil {
		return err
	}
	if err := t.reindexAddresses(key, addressesOf(was), addressesOf(is)); err != nil {
		return err
	}
	switch missing := missesAddress(is); {
	case missing == missesAddress(was):
	case missing:
		t.SetKey(missingAddressKey(key), []byte{})
	default:
		t.DeleteKey(missingAddressKey(key))
	}
	return nil
}

func (t *tx) reindexName(key Key, was, is *entity) error {
	if was.Alive() == is.Alive() && bytes.Equal(was.Value(fieldName), is.Value(fieldName)) {
		return nil
	}
	if was.Alive() {
		if _, err := t.removeFromIndex(nameKey(string(was.Value(fieldName))), key); err != nil {
			return err
		}
	}
	if is.Alive() {
		if _, err := t.addToIndex(nameKey(string(is.Value(fieldName))), key); err != nil {
			return err
		}
	}
	return nil
}

// reindexAddresses updates the devices of each address and the list of address conflicts. Devices that share an address
// count as changed, since another one may own it now.
func (t *tx) reindexAddresses(key Key, was, is []netip.Addr) error {
	if slices.Equal(was, is) {
		return nil
	}
	for _, a := range slices.Concat(was, is) {
		update, released := t.addToIndex, !slices.Contains(is, a)
		if released {
			update = t.removeFromIndex
		}
		claims, err := update(addressKey(a), key)
		if err != nil {
			return err
		}
		if len(claims) > 1 {
			t.SetKey(addressConflictKey(a), []byte{})
			t.contested = true
		} else if released { // only that can end a conflict
			t.DeleteKey(addressConflictKey(a))
		}
		for _, k := range claims {
			t.Touch(deviceRef(k))
		}
	}
	return nil
}

// addToIndex adds a key to an index entry and returns the entry.
func (t *tx) addToIndex(at []byte, key Key) (keyList, error) {
	b, err := t.Get(at)
	if err != nil {
		return nil, err
	}
	l := decodeKeys(b)
	if i, ok := slices.BinarySearchFunc(l, key, compareKeys); !ok {
		l = slices.Insert(l, i, key)
	}
	t.SetKey(at, l.encode())
	return l, nil
}

// removeFromIndex removes a key from an index entry and returns the rest.
func (t *tx) removeFromIndex(at []byte, key Key) (keyList, error) {
	b, err := t.Get(at)
	if err != nil {
		return nil, err
	}
	l := slices.DeleteFunc(decodeKeys(b), func(k Key) bool { return k == key })
	if len(l) == 0 {
		t.DeleteKey(at)
	} else {
		t.SetKey(at, l.encode())
	}
	return l, nil
}

// wireDevice is a Device in CBOR. It is stored besides the cells that it follows from, so that a handshake need not
// ask who owns an address.
type wireDevice struct {
	_         struct{} `cbor:",toarray"`
	Name      string
	Created   string
	PSK       []byte
	Addresses [][]byte
}

func viewKey(k Key) []byte { return crdt.KeyAt(atView, k[:]) }

// updateView stores the wireDevice of a device, or deletes it with the device.
func (t *tx) updateView(r ref) error {
	key := Key(r.ID())
	if _, err := t.Entity(r); err != nil {
		return err
	}
	e := t.Shown(r)
	if !e.Alive() {
		t.DeleteKey(viewKey(key))
		return nil
	}
	d, err := deviceOf(t, key, e)
	if err != nil {
		return err
	}
	b, err := d.encode()
	if err != nil {
		return err
	}
	t.SetKey(viewKey(key), b)
	return nil
}

func (d Device) encode() ([]byte, error) {
	w := wireDevice{Name: d.Name, Created: formatTime(d.Created)}
	if d.PresharedKey != (Key{}) {
		w.PSK = d.PresharedKey[:]
	}
	for _, a := range d.Addresses {
		w.Addresses = append(w.Addresses, a.AsSlice())
	}
	b, err := encoder.Marshal(w)
	if err != nil {
		return nil, fmt.Errorf("encode device: %w", err)
	}
	return b, nil
}

// readDevice returns a committed device, or an error that wraps ErrNotFound.
func readDevice(r snapshot, key Key) (Device, error) {
	d, _, err := readDeviceAndEntity(r, key)
	return d, err
}

func readDeviceAndEntity(r snapshot, key Key) (Device, *entity, error) {
	b, err := r.Get(viewKey(key))
	if err != nil {
		return Device{}, nil, err
	}
	if b == nil {
		return Device{}, nil, fmt.Errorf("device %s: %w", KeyString(key), ErrNotFound)
	}
	var w wireDevice
	if err := decoder.Unmarshal(b, &w); err != nil {
		return Device{}, nil, fmt.Errorf("decode device: %w", err)
	}
	d := Device{Key: key, Name: w.Name, Created: parseTime(w.Created)}
	e, err := crdt.ReadShown(r, deviceRef(key))
	if err != nil {
		return Device{}, nil, err
	}
	d.Enabled, d.Details, d.RuleID, d.Enrolment = enabled(e), detailsOf(e), ruleIDOf(e), enrolmentOf(e)
	d.Exact, d.Networks = isExact(e), splitNetworks(e.Value(fieldNetworks))
	if len(w.PSK) == len(Key{}) {
		d.PresharedKey = Key(w.PSK)
	}
	d.Addresses = make([]netip.Addr, 0, len(w.Addresses))
	for _, b := range w.Addresses {
		if a, ok := netip.AddrFromSlice(b); ok {
			d.Addresses = append(d.Addresses, a)
		}
	}
	return d, e, nil
}
