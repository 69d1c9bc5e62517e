package cluster

import (
	"bytes"
	"encoding/base64"
	"fmt"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

	"gatemesh/cluster/crdt"
)

// Fields of a device. Its generation is in the cell of the empty field.
const (
	fieldName    = "name"
	fieldCreated = "created" // Unix milliseconds, decimal
	fieldPSK     = "psk"     // 32 bytes or none
	// fieldClockReset is the time of the last DeviceChange.ResetClock, encoded like fieldCreated. The cell's rank identifies the
	// reset.
	fieldClockReset = "clock-reset"
	// fieldOff is followed by the ID of the gateway that disabled the device. An odd rank means disabled, an even rank enabled
	// again. The device is enabled if no rank is odd, so enabling does not undo a concurrent disable at another gateway.
	fieldOff = "off/"
)

// MaxName is the maximum length of a name in bytes.
const MaxName = 63

// minPrefix is the minimum length of an abbreviated key or ID.
const minPrefix = 6

// Device is a WireGuard client.
type Device struct {
	Key          Key
	Name         string
	Addresses    []netip.Addr    // IPv4 first; omits addresses lost to an older device, see AddressConflicts
	Exact        bool            // it deliberately does not have exactly one address per family
	Networks     []BranchNetwork // claimed networks behind it; see Store.Branch for those that are routed
	PresharedKey Key             // zero: none
	Enabled      bool
	Created      time.Time // to the millisecond
	RuleID       string    // identifies it in rules; "" if no rule has ever named it
	Enrolment    Enrolment
	Details
}

const kindDevice = "device" // the ID is the public key

var _ = declare(kind{
	name: kindDevice, Kind: crdt.Kind{IDSize: len(Key{}), HoldBack: true}, idText: keyID, audit: auditDevice, index: (*tx).reindex,
	fields: append(detailFields(), []field{
		{name: existence, flags: revokes},
		{name: fieldName, flags: public | conflicts | keptOnRekey},
		{name: fieldPSK, flags: conflicts | revokes | keptOnRekey},
		{name: fieldOwnerOff, flags: offFlags, label: "enabled", text: enabledText},
		{name: fieldOff + "*", flags: offFlags | conflicts, label: "enabled", text: enabledText},
		{name: fieldIPv4, flags: public, label: "address", text: addressText},
		{name: fieldIPv6, flags: public, label: "address", text: addressText},
		{name: fieldIPv4 + "/*", flags: public, label: "address", text: addressText},
		{name: fieldIPv6 + "/*", flags: public, label: "address", text: addressText},
		{name: fieldNetworks, flags: public | conflicts | revokes, text: func(c *cell) string { return joinNetworks(splitNetworks(c.Value)) }},
		{name: fieldFile, flags: public, text: func(c *cell) string { return decodeDeviceFile(c.Value).endpoints() }},
		{name: fieldClient, flags: unaudited},
		{name: fieldCreated, flags: public | keptOnRekey},
		{name: fieldRuleID, flags: public | keptOnRekey},
		{name: fieldKeyInUse, flags: public},
		{name: fieldClockReset, flags: public},
		{name: fieldEnrolment, flags: public},
	}...),
})

// offFlags are the flags of the fields that disable a device. auditDevice logs the combined effect of these fields.
const offFlags = public | revokes | unaudited | crdt.Toggle

// detailFields declares a field for each of the details.
func detailFields() (all []field) {
	for _, name := range detailNames {
		f := field{name: name, flags: public | conflicts | keptOnRekey, text: detailText}
		if name == DetailTags || name == DetailExpires {
			f.flags |= revokes
		}
		all = append(all, f)
	}
	return all
}

func enabledText(c *cell) string { return strconv.FormatBool(c.Rank%2 == 0) }

func addressText(c *cell) string {
	a, _ := netip.AddrFromSlice(c.Value)
	return string(a.AppendTo(nil)) // empty for no address
}

func auditDevice(rec *AuditRecord, id []byte, was, is *entity) {
	if was.Alive() && is.Alive() && enabled(was) != enabled(is) {
		rec.Changes = slices.Insert(rec.Changes, 0, FieldChange{"enabled", yesNo(enabled(was)), yesNo(enabled(is))})
	}
	dropIfUnchanged(rec, id, was, is)
	affectsAccess := func(c FieldChange) bool { return c.Field != fieldName && c.Field != DetailNote }
	if rec.Action == "change" && !slices.ContainsFunc(rec.Changes, affectsAccess) {
		rec.Level = AuditAll
	}
}

// isDevice reports whether r refers to a device that this version can show.
func isDevice(r ref) bool { return r.Kind() == kindDevice && crdt.Kind{IDSize: len(Key{})}.Fits(r) }

func deviceRef(k Key) ref { return crdt.RefOf(kindDevice, k[:]) }

// claimedDevice builds a Device from its entity, with all addresses that it claims.
func claimedDevice(key Key, e *entity) Device {
	d := Device{Key: key, Name: string(e.Value(fieldName)), Created: parseTime(string(e.Value(fieldCreated))), Enabled: enabled(e)}
	d.Details, d.RuleID, d.Enrolment = detailsOf(e), ruleIDOf(e), enrolmentOf(e)
	if psk := e.Value(fieldPSK); len(psk) == len(Key{}) {
		d.PresharedKey = Key(psk)
	}
	d.Exact, d.Networks = isExact(e), splitNetworks(e.Value(fieldNetworks))
	d.Addresses = addressesOf(e)
	return d
}

// deviceOf is like claimedDevice, but omits addresses lost to older devices.
func deviceOf(r reader, key Key, e *entity) (Device, error) {
	d := claimedDevice(key, e)
	claimed := d.Addresses
	d.Addresses = nil
	for _, a := range claimed {
		keeper, err := ownerOfAddress(r, a)
		if err != nil {
			return Device{}, err
		}
		if keeper == key {
			d.Addresses = append(d.Addresses, a)
		}
	}
	return d, nil
}

// isOff reports whether a field is one that disables a device.
func isOff(field string) bool { return strings.HasPrefix(field, fieldOff) }

func enabled(e *entity) bool {
	for i := range e.Cells {
		if isOff(e.Cells[i].Field) && e.Cells[i].Rank%2 == 1 {
			return false
		}
	}
	return true
}

// ownerOfAddress returns the device that has an address: of several, the one with the oldest stamp. It returns the
// zero key if there is none.
func ownerOfAddress(r reader, a netip.Addr) (Key, error) {
	b, err := r.Get(addressKey(a))
	if err != nil || len(b) < len(Key{}) {
		return Key{}, err
	}
	if len(b) == len(Key{}) {
		return Key(b), nil
	}
	var keeper Key
	var oldest crdt.Stamp
	for i, k := range decodeKeys(b) {
		e, err := crdt.ReadShown(r, deviceRef(k))
		if err != nil {
			return Key{}, err
		}
		c := claimOf(e, a)
		if c != nil && (i == 0 || c.Stamp.Compare(oldest) < 0) {
			keeper, oldest = k, c.Stamp
		}
	}
	return keeper, nil
}

// FindDevice returns a device by its name, its base64 key, or a prefix of the key with at least 6 characters, in this
// order. It returns an error that wraps ErrNotFound, or an *AmbiguousError with some of the keys.
func (s *Store) FindDevice(nameOrKey string) (Device, error) {
	keys, err := s.findKeys(nameOrKey)
	switch {
	case err != nil:
		return Device{}, err
	case len(keys) == 0:
		return Device{}, fmt.Errorf("device %q: %w", nameOrKey, ErrNotFound)
	case len(keys) == 1:
		return s.Device(keys[0])
	}
	e := &AmbiguousError{Name: nameOrKey}
	for _, k := range keys {
		e.IDs = append(e.IDs, KeyString(k))
	}
	slices.Sort(e.IDs)
	return Device{}, e
}

// findKeys returns the devices with a name, or else up to 16 whose key in base64 begins with text.
func (s *Store) findKeys(text string) (keys []Key, err error) {
	if len(text) == 0 || len(text) > MaxName {
		return nil, nil
	}
	err = s.View(func(txn snapshot) error {
		b, err := txn.Get(nameKey(text))
		keys = decodeKeys(b)
		return err
	})
	if err != nil || len(keys) > 0 || len(text) < minPrefix {
		return keys, err
	}
	if key, err := ParseKey(text); err == nil {
		if _, err := s.DeviceRecord(key); err == nil {
			return []Key{key}, nil
		}
	}
	whole := strings.TrimRight(text, "=")
	head, err := base64.RawStdEncoding.DecodeString(whole[:len(whole)/4*4])
	if err != nil || len(head) == 0 || len(head) > len(Key{}) {
		return nil, nil // not the beginning of a key
	}
	kind := append([]byte{crdt.AtEntity}, crdt.RefOf(kindDevice, nil)...)
	kind[len(kind)-1] = byte(len(Key{}))
	err = s.View(func(txn snapshot) error {
		it := txn.NewIterator(crdt.Prefixed(append(kind, head...)))
		defer it.Close()
		for it.Rewind(); it.Valid() && len(keys) < 16; it.Next() {
			id := bytes.TrimPrefix(it.Item().Key(), kind)
			if len(id) != len(Key{}) || !strings.HasPrefix(KeyString(Key(id)), text) {
				continue
			}
			if _, err := s.DeviceRecord(Key(id)); err == nil {
				keys = append(keys, Key(id))
			}
		}
		return nil
	})
	return keys, err
}
