package cluster

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/base64"
	"fmt"
	"slices"
	"strings"

	"gatemesh/cluster/crdt"
	"gatemesh/internal/fault"
)

// Key is a WireGuard public key.
type Key = [32]byte

// KeyString returns the key as WireGuard's tools write it: 44 characters of base64.
func KeyString(k Key) string { return base64.StdEncoding.EncodeToString(k[:]) }

// ParseKey reads a key in the form of KeyString. It returns an error that wraps ErrInvalidKey for any other text, and
// for points of low order, with which no handshake can succeed (RFC 7748, section 6.1).
func ParseKey(s string) (Key, error) {
	b, err := base64.StdEncoding.Strict().DecodeString(s)
	if err != nil || len(b) != 32 || len(s) != 44 {
		return Key{}, fmt.Errorf("%w: want 44 characters of base64", ErrInvalidKey)
	}
	k := Key(b)
	if err := validKey(k); err != nil {
		return Key{}, err
	}
	return k, nil
}

// lowOrder lists the u-coordinates below 2^255 of the low-order points on the curve and its twist, in little-endian form. As in
// libsodium, they are 0, 1, the two points of order 8, p-1, p and p+1.
var lowOrder = [...]Key{
	{},
	{0: 1},
	{
		0xe0, 0xeb, 0x7a, 0x7c, 0x3b, 0x41, 0xb8, 0xae, 0x16, 0x56, 0xe3, 0xfa, 0xf1, 0x9f, 0xc4, 0x6a,
		0xda, 0x09, 0x8d, 0xeb, 0x9c, 0x32, 0xb1, 0xfd, 0x86, 0x62, 0x05, 0x16, 0x5f, 0x49, 0xb8, 0x00,
	},
	{
		0x5f, 0x9c, 0x95, 0xbc, 0xa3, 0x50, 0x8c, 0x24, 0xb1, 0xd0, 0xb1, 0x55, 0x9c, 0x83, 0xef, 0x5b,
		0x04, 0x44, 0x5c, 0xc4, 0x58, 0x1c, 0x8e, 0x86, 0xd8, 0x22, 0x4e, 0xdd, 0xd0, 0x9f, 0x11, 0x57,
	},
	nearPrime(0xec), nearPrime(0xed), nearPrime(0xee),
}

// nearPrime returns 2^255 - 256 + low.
func nearPrime(low byte) (k Key) {
	for i := range k {
		k[i] = 0xff
	}
	k[0], k[31] = low, 0x7f
	return k
}

// validKey rejects points of low order. X25519 with such a point gives zero for every private key, because private keys are multiples
// of the cofactor. No other point gives zero.
func validKey(k Key) error {
	k[31] &= 0x7f // X25519 ignores this bit
	if slices.Contains(lowOrder[:], k) {
		return fmt.Errorf("%w: point of low order", ErrInvalidKey)
	}
	return nil
}

// DeviceID identifies a device's entity, and does not change when the device gets a new key. It is derived from the device's
// first key, so that two gateways that add one key at the same time add one device: the ID is that key, hashed as often as it takes to
// differ from the IDs of existing devices. A device with an [Identity] has the ID of that identity.
type DeviceID [32]byte

func (id DeviceID) ref() ref { return crdt.RefOf(kindDevice, id[:]) }

func compareIDs(a, b DeviceID) int { return bytes.Compare(a[:], b[:]) }

// fieldKey holds the public key of a device. Of two concurrent replacements one wins, and the other is listed as a conflict.
const fieldKey = "key"

// fieldReplacedKeys is the set of the device's last maxReplacedKeys former keys. The device is refused while it has one of them. That
// happens if a gateway removes the device and brings it back while another gateway replaces its key.
const (
	fieldReplacedKeys = "replaced-keys"
	maxReplacedKeys   = 8
)

// errReplacedKey says that a device cannot be enabled, because it has a key of fieldReplacedKeys.
var errReplacedKey error = fault.Errorf(fault.Invalid,
	"choose the new key in `gatemesh cluster conflicts`, or use `gatemesh device rekey`",
	"the device's key has been replaced at another gateway")

// hasReplacedKey is false for a device with an identity, whose machine can take any key back.
func hasReplacedKey(e *entity) bool {
	return e.Has(fieldReplacedKeys, string(e.Value(fieldKey))) && e.Elements(fieldIdentity) == nil
}

// wasReplaced reports whether the key had been replaced before the device was deleted. The tombstone shows that until it is purged.
func wasReplaced(e *entity, key Key) bool {
	isKey := func(c cell) bool { return crdt.BaseField(c.Field) == fieldReplacedKeys && bytes.Equal(c.Value, key[:]) }
	return slices.ContainsFunc(e.Cells, isKey) && !e.Has(fieldReplacedKeys, string(key[:]))
}

// keyOf returns the key of a device. The result is zero if the device is deleted, or its key has not been replicated yet.
func keyOf(e *entity) Key {
	if b := e.Value(fieldKey); e.Alive() && len(b) == len(Key{}) {
		return Key(b)
	}
	return Key{}
}

func keyCellText(c *cell) string { return base64.StdEncoding.EncodeToString(c.Value) }

func keyIndexKey(k Key) []byte { return crdt.KeyAt(atKey, k[:]) }

func sharedKeyKey(k Key) []byte { return crdt.KeyAt(atSharedKey, k[:]) }

// deviceWithKey returns the device that has a key, or an error that wraps ErrNotFound. Of several devices it returns the one with the
// smallest ID.
func deviceWithKey(s source, key Key) (ref, *entity, error) {
	ids, err := readIndex(s, keyIndexKey(key))
	if err != nil {
		return "", nil, err
	} else if len(ids) == 0 {
		return "", nil, fmt.Errorf("device %s: %w", KeyString(key), ErrNotFound)
	}
	e, err := s.Entity(ids[0].ref())
	return ids[0].ref(), e, err
}

// freeID returns the given ID, or its first repeated hash that no existing device has.
func (t *tx) freeID(id DeviceID) (DeviceID, error) {
	for {
		if e, err := t.Entity(id.ref()); err != nil || !e.Alive() {
			return id, err
		}
		id = sha256.Sum256(id[:])
	}
}

// checkKeyFree returns an *ExistsError if a device has the key.
func (t *tx) checkKeyFree(key Key) error {
	b, err := t.Get(keyIndexKey(key))
	if b != nil {
		return &ExistsError{Field: "key", Value: KeyString(key), ID: KeyString(key)}
	}
	return err
}

// reindexKey moves a device in the index of keys. A zero key means none. Local writes call it at once, so that the rest of the
// transaction finds the device. A second call with the same arguments changes nothing.
func (t *tx) reindexKey(id DeviceID, was, is Key) error {
	if was != is && was != (Key{}) {
		rest, err := t.removeFromIndex(keyIndexKey(was), id)
		if err != nil {
			return err
		}
		if len(rest) == 1 {
			t.DeleteKey(sharedKeyKey(was))
		} else if len(rest) == 0 {
			t.DeleteKey(timestampKey(was))
			t.DeleteKey(lastRouteKey(was))
		}
	}
	if was == is || is == (Key{}) {
		return nil
	}
	all, err := t.addToIndex(keyIndexKey(is), id)
	if len(all) > 1 {
		t.SetKey(sharedKeyKey(is), []byte{})
	}
	return err
}

// RekeyDeviceWithFile replaces a device's public key and records its configuration file, in one transaction. If psk is not nil, it
// replaces the preshared key. Errors: ErrNotFound or ErrInvalidKey (both wrapped), *ExistsError, ErrSharedKey, ErrOwnKey, ErrBlocked.
func (w Writer) RekeyDeviceWithFile(ctx context.Context, old, key Key, psk *Key, f DeviceFile) (Device, error) {
	if err := validKey(key); err != nil {
		return Device{}, err
	}
	return w.updateDevice(ctx, f, func(t *tx) (Device, error) {
		r, e, err := deviceWithKey(t, old)
		if err != nil {
			return Device{}, err
		}
		if err := t.rekeyDevice(r, key, f.ClusterKey); err != nil {
			return Device{}, err
		}
		if err := t.putPresharedKey(r, psk); err != nil {
			return Device{}, err
		}
		return deviceOf(t, r, e)
	})
}

// rekeyDevice gives a device another key, and clears what was recorded about the holder of the old key. The last argument is the
// cluster's key in the device's new file, or zero if that is unknown. The transaction must have read the device.
func (t *tx) rekeyDevice(r ref, key, clusterKey Key) error {
	e := t.Stored(r)
	if source, _ := identityOf(e); source != "" {
		return fmt.Errorf("%s: %w", e.Value(fieldName), ErrOwnKey)
	}
	if err := t.checkRekey(r, key); err != nil {
		return err
	}
	fields := map[string][]byte{fieldFile: nil, fieldClient: nil}
	if e.Get(fieldKeyInUse) != nil {
		fields[fieldKeyInUse] = []byte(KeyText(clusterKey))
	}
	if enrolment, ephemeral := bytes.CutSuffix(e.Value(fieldEnrolment), []byte(ephemeralMark)); ephemeral {
		fields[fieldEnrolment] = enrolment // the holder of the new key cannot enrol again
	}
	if err := t.replaceKey(r, key); err != nil {
		return err
	}
	return t.PutChanged(r, fields)
}

// replaceKey writes the key of a device that the transaction has read.
func (t *tx) replaceKey(r ref, key Key) error {
	old := keyOf(t.Stored(r))
	if err := t.checkKeyUnshared(old); err != nil {
		return err
	}
	if err := t.checkKeyFree(key); err != nil {
		return err
	}
	if err := t.Put(r, fieldKey, key[:]); err != nil {
		return err
	}
	if err := t.putReplacedKey(r, old, key); err != nil {
		return err
	}
	return t.reindexKey(DeviceID(r.ID()), old, key)
}

// putReplacedKey records that a device has got a key in place of the old one.
func (t *tx) putReplacedKey(r ref, old, key Key) error {
	former := slices.SortedFunc(t.Stored(r).Additions(fieldReplacedKeys), func(a, b *cell) int { return b.Stamp.Compare(a.Stamp) })
	elements := []string{string(old[:])}
	for _, c := range former {
		if len(elements) < maxReplacedKeys && !bytes.Equal(c.Value, key[:]) {
			elements = append(elements, string(c.Value))
		}
	}
	return t.PutElements(r, fieldReplacedKeys, elements...)
}

// Concurrent writes can give one key to two devices: a gateway adds the key while another gateway makes it the new key of an
// existing device. Either device may have a restriction that the other lacks. So the key is refused until an administrator has chosen
// a device. Until then readers get only the device with the smallest ID, as disabled.

// ErrSharedKey says that a device cannot be enabled or get a new key, because another device has its key too.
var ErrSharedKey error = fault.Errorf(fault.Invalid,
	"`gatemesh cluster conflicts` lets you choose one of the devices",
	"another device has the same key")

// checkKeyUnshared returns ErrSharedKey if several devices have a key.
func (t *tx) checkKeyUnshared(key Key) error {
	b, err := t.Get(sharedKeyKey(key))
	if b != nil {
		return ErrSharedKey
	}
	return err
}

// sharedKeys returns a conflict for each key that several devices have.
func sharedKeys(txn snapshot) (all []Conflict, err error) {
	it := txn.NewIterator(crdt.Prefixed([]byte{atSharedKey}))
	defer it.Close()
	for it.Rewind(); it.Valid(); it.Next() {
		var key Key
		copy(key[:], it.Item().Key()[1:])
		ids, err := readIndex(txn, keyIndexKey(key))
		if err != nil {
			return nil, err
		}
		c := Conflict{Reason: SameKey, Ref: Ref{kindDevice, KeyString(key)}, Field: fieldKey, holders: ids[:min(len(ids), 2)]}
		c.ID = derivedID(SameKey, string(c.holders.encode()))
		for i, id := range c.holders {
			e, err := txn.Entity(id.ref())
			if err != nil || e.Get(fieldKey) == nil {
				return nil, err
			}
			side := []*ConflictSide{&c.Stands, &c.Other}[i]
			*side, c.order = sideOf(id.ref(), e.Get(fieldKey)), e.Get(fieldKey).Stamp
			side.Text = fmt.Sprintf("device %s %v", titleOf(id.ref(), e), addressesOf(e))
			c.Name = cmp.Or(c.Name, titleOf(id.ref(), e))
		}
		all = append(all, c)
	}
	return all, nil
}

// resolveSharedKey removes the device that was not chosen. If that device is disabled, the chosen device is disabled too.
func (t *tx) resolveSharedKey(c Conflict, other bool) error {
	chosen, rejected := c.holders[0].ref(), c.holders[1].ref()
	if other {
		chosen, rejected = rejected, chosen
	}
	kept, err := t.Entity(chosen)
	if err != nil {
		return err
	}
	gone, err := t.Entity(rejected)
	if err != nil {
		return err
	}
	if KeyString(keyOf(kept)) != c.Ref.ID || keyOf(gone) != keyOf(kept) {
		return fmt.Errorf("conflict %q: %w", c.ID, ErrNotFound)
	}
	if !enabled(gone) {
		if err := t.Add(chosen, fieldOff, offDisabled); err != nil {
			return err
		}
	}
	return t.discardDevice(rejected)
}

// findKeys returns the keys of the devices whose name equals text. If there are none, it returns up to 16 keys whose base64 form
// begins with text.
func (s *Store) findKeys(text string) (keys []Key, err error) {
	if len(text) == 0 || len(text) > MaxName {
		return nil, nil
	}
	err = s.View(func(txn snapshot) error {
		if keys, err = keysAt(txn, nameKey(text)); err != nil || len(keys) > 0 || len(text) < minPrefix {
			return err
		}
		whole := strings.TrimRight(text, "=")
		head, err := base64.RawStdEncoding.DecodeString(whole[:len(whole)/4*4])
		if err != nil || len(head) == 0 || len(head) > len(Key{}) {
			return nil // not the beginning of a key
		}
		it := txn.NewIterator(crdt.Prefixed(crdt.KeyAt(atKey, head)))
		defer it.Close()
		for it.Rewind(); it.Valid() && len(keys) < 16; it.Next() {
			if k := it.Item().Key()[1:]; len(k) == len(Key{}) && strings.HasPrefix(KeyString(Key(k)), text) {
				keys = append(keys, Key(k))
			}
		}
		return nil
	})
	return keys, err
}

// keysAt returns the distinct keys of the devices in an index entry.
func keysAt(s source, at []byte) (keys []Key, err error) {
	ids, err := readIndex(s, at)
	for _, id := range ids {
		e, err := s.Entity(id.ref())
		if err != nil {
			return nil, err
		}
		if key := keyOf(e); key != (Key{}) && !slices.Contains(keys, key) {
			keys = append(keys, key)
		}
	}
	return keys, err
}
