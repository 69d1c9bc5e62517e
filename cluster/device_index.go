package cluster

import (
	"bytes"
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
		} else if released { // only a release can end a conflict
			t.DeleteKey(addressConflictKey(a))
		}
		for _, k := range claims {
			if _, err := t.Entity(deviceRef(k)); err != nil {
				return err
			}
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
