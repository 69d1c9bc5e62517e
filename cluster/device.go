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
	// fieldOff is a field name prefix, followed by the ID of the gateway that disabled the device. An odd rank means disabled, and an
	// even rank means enabled again. The device is enabled only if none of these fields has an odd rank. So if gateway A enables a
	// device while gateway B concurrently disables it, the device stays disabled.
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
	NamedBy      Namer
	Addresses    []netip.Addr    // IPv4 first; omits addresses lost to an older device, see AddressConflicts
	Exact        bool            // in some IP family, the device deliberately has no address or more than one
	Networks     []BranchNetwork // networks claimed behind the device; Store.Branch returns the routed ones
	PresharedKey Key             // zero: none
	Enabled      bool
	Created      time.Time // to the millisecond
	RuleID       string    // identifies the device in rules; "" if no rule has ever named it
	Enrolment    Enrolment
	Details
}

const kindDevice = "device" // the ID is the public key

var _ = declare(kind{
	name: kindDevice, Kind: crdt.Kind{IDSize: len(Key{}), OwnStamps: true}, idText: keyID, audit: auditDevice, index: (*tx).reindex,
	fields: append(detailFields(), []field{
		{name: existence, flags: revokes},
		{name: fieldName, flags: public | conflicts | keptOnRekey},
		{name: fieldNamedBy, flags: public | keptOnRekey},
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
	affectsAccess := func(c FieldChange) bool {
		return c.Field != fieldName && c.Field != fieldNamedBy && c.Field != DetailNote
	}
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
	d.NamedBy = namerOf(e)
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

// ownerOfAddress returns the device that has an address, or the zero key if there is none. If several devices claim the address,
// the claim with the oldest stamp wins.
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
		e, err := crdt.ReadEntity(r, deviceRef(k))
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

// FindDevice looks up a device by name, then by base64 key, then by a key prefix of at least 6 characters. If nothing matches,
// the error wraps ErrNotFound. If several devices match, the error is an *AmbiguousError that lists some of their keys.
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

// findKeys returns the keys of the devices whose name equals text. If there are none, it returns up to 16 keys whose base64 form
// begins with text.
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

// Each address of a device is a field: fieldIPv4 and fieldIPv6 for the first of a family, "ip4/2" and so on for more. A missing
// cell has not been replicated yet; an empty cell means that the device has no such address.
const (
	fieldIPv4     = "ip4"      // 4 bytes
	fieldIPv6     = "ip6"      // 16 bytes
	fieldNetworks = "networks" // BranchNetworks, separated by spaces; see also sinceMark
)

// families are the fields of a device's first addresses.
var families = [...]string{fieldIPv4, fieldIPv6}

// MaxNetworks is the maximum number of networks behind one device.
const MaxNetworks = 1024

const maxAddresses = 16 // per device; also limits the gateways' own addresses

var tooManyAddresses = fmt.Sprintf("exceeds the limit of %d addresses per device", maxAddresses)

// familyOf returns the field of the first address of a's family.
func familyOf(a netip.Addr) string {
	if a.Is4() {
		return fieldIPv4
	}
	return fieldIPv6
}

func isAddressField(field string) bool {
	family, _, _ := strings.Cut(field, "/")
	return family == fieldIPv4 || family == fieldIPv6
}

// addressFields returns the address fields for which a device has cells, IPv4 first. e may be nil.
func addressFields(e *entity) (fields []string) {
	if e == nil {
		return nil
	}
	for i := range e.Cells {
		if isAddressField(e.Cells[i].Field) {
			fields = append(fields, e.Cells[i].Field)
		}
	}
	return fields
}

// addressOf returns the address in a field of a device. It is invalid if the device is deleted or the field holds no address.
func addressOf(e *entity, field string) netip.Addr {
	a, ok := netip.AddrFromSlice(e.Value(field))
	if !ok || !e.Alive() || !strings.HasPrefix(field, familyOf(a)) {
		return netip.Addr{}
	}
	return a
}

// addressesOf returns all addresses that a device claims, IPv4 first.
func addressesOf(e *entity) (all []netip.Addr) {
	for i := range e.Cells {
		if field := e.Cells[i].Field; isAddressField(field) {
			if a := addressOf(e, field); a.IsValid() && !slices.Contains(all, a) {
				all = append(slices.Grow(all, max(1, len(families)-len(all))), a)
			}
		}
	}
	return all
}

// claimOf returns the cell by which a device claims an address, or nil.
func claimOf(e *entity, a netip.Addr) *cell {
	for _, field := range addressFields(e) {
		if addressOf(e, field) == a {
			return e.Get(field)
		}
	}
	return nil
}

// omitsAddress reports whether an address field is deliberately empty.
func omitsAddress(e *entity, field string) bool {
	c := e.Get(field)
	return c != nil && len(c.Value) == 0
}

// misses reports whether a device lacks an address that it should have.
func misses(e *entity, family string) bool {
	return !addressOf(e, family).IsValid() && !omitsAddress(e, family)
}

// isExact computes Device.Exact.
func isExact(e *entity) bool {
	return slices.ContainsFunc(families[:], func(f string) bool { return omitsAddress(e, f) || len(e.Value(f+"/2")) > 0 })
}

// addressCells returns the field values that give a device the desired addresses and networks. The parameter e is the device's
// current entity, or nil for a new device.
func (w *DesiredDevice) addressCells(e *entity) map[string][]byte {
	fields, count := map[string][]byte{}, map[string]int{}
	if w.Exact {
		for _, field := range append(addressFields(e), families[:]...) {
			fields[field] = []byte{}
		}
	}
	for _, a := range w.Addresses {
		field := familyOf(a)
		if count[field]++; count[field] > 1 {
			field += "/" + strconv.FormatInt(int64(count[field]), 36) // one digit, so that the fields sort
		}
		fields[field] = a.AsSlice()
	}
	for _, field := range addressFields(e) {
		if fields[field] == nil && count[field[:len(fieldIPv4)]] > 0 {
			fields[field] = []byte{} // the addresses of a family are replaced together
		}
	}
	var has []BranchNetwork
	if e != nil {
		has = splitNetworks(e.Value(fieldNetworks))
	}
	if w.Networks != nil && !slices.Equal(w.Networks, has) { // do not rewrite an unchanged claim, so that it keeps its age
		fields[fieldNetworks] = []byte(joinNetworks(w.Networks))
	}
	return fields
}

// ChangesAddresses reports whether d would gain or lose an address.
func (w *DesiredDevice) ChangesAddresses(d *Device) bool {
	return len(w.Addresses)+len(w.keeps(d)) != len(d.Addresses) ||
		slices.ContainsFunc(w.Addresses, func(a netip.Addr) bool { return !slices.Contains(d.Addresses, a) })
}

// ChangesNetworks reports whether applying w would change the networks of d.
func (w *DesiredDevice) ChangesNetworks(d *Device) bool {
	return w.Networks != nil && !slices.Equal(w.Networks, d.Networks)
}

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
	was, is := t.Before(r), t.Stored(r)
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
			t.DeleteKey(lastRouteKey(key))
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

// reindexAddresses updates the index from addresses to devices, and the list of address conflicts. It marks all devices that
// share an affected address as changed, since the owner of the address may have changed.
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
