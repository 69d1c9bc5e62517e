package cluster

import (
	"errors"
	"maps"
	"math/rand/v2"
	"net/netip"
	"slices"
	"time"

	"gatemesh/cluster/crdt"
)

// During a partition two gateways may assign the same address to two devices. Every replica resolves this the same way: the
// older stamp keeps the address, and the other device has no address of that family until it is reassigned.
//
// The gateway that wrote the losing address reassigns it as soon as it sees the conflict. In case that gateway is gone, any
// other does so conflictDelay to 2*conflictDelay after seeing the conflict. Of two concurrent reassignments the later stamp
// wins. Each gateway picks an address that is free in its view, so the process terminates.
const conflictDelay = 10 * time.Second

// missingAddressDelay is how long a device may lack an address of a family before any gateway assigns one. It is long because
// the address may not have been replicated yet, and a device must not get two.
const missingAddressDelay = 10 * time.Minute

// maxReassigned limits how many devices one pass reassigns per conflict.
const maxReassigned = 1000

// addressConflicts maps index keys (atAddressConflict, atMissingAddress) to the time after which any gateway may resolve them.
// The time is zero for keys not examined yet.
type addressConflicts map[string]time.Time

func (c addressConflicts) load(txn snapshot) {
	for _, at := range []byte{atAddressConflict, atMissingAddress} {
		it := txn.NewIterator(crdt.KeysOnly([]byte{at}))
		for it.Rewind(); it.Valid(); it.Next() {
			c.note(string(it.Item().Key()), true)
		}
		it.Close()
	}
}

// note tracks that a key was set or deleted.
func (c addressConflicts) note(key string, set bool) {
	if set {
		c[key] = time.Time{}
	} else {
		delete(c, key)
	}
}

// wait returns the time until the next entry is due, at most an hour.
func (c addressConflicts) wait(now time.Time) time.Duration {
	wait := time.Hour
	for _, due := range c {
		wait = min(wait, max(due.Sub(now), 0))
	}
	return wait
}

// reassignDue assigns new addresses to devices that lost theirs: at once if this gateway had assigned the lost one,
// otherwise when the delay is over.
func (s *Store) reassignDue(now time.Time) error {
	for _, key := range slices.Sorted(maps.Keys(s.addressConflicts)) {
		due := s.addressConflicts[key]
		if due.After(now) {
			continue
		}
		all, missing, wait := !due.IsZero(), key[0] == atMissingAddress, conflictDelay
		if missing {
			wait = missingAddressDelay
		}
		s.addressConflicts[key] = now.Add(wait + rand.N(wait))
		if missing && !all {
			continue // seen for the first time
		}
		if err := s.reassign(key, all); err != nil {
			return err
		}
	}
	return nil
}

// reassign resolves one index key, one device per transaction.
func (s *Store) reassign(key string, all bool) error {
	at, more := []byte(key[1:]), true
	for n := 0; more && n < maxReassigned; n++ {
		err := s.updateNow(func(t *tx) (err error) {
			if key[0] == atMissingAddress {
				more, err = t.assignMissing(at)
			} else {
				more, err = t.reassignLoser(at, all)
			}
			if err == nil && s.actor != nil {
				err = t.audit(*s.actor)
			}
			return err
		})
		if errors.Is(err, ErrPoolFull) || errors.Is(err, ErrNoPool) {
			s.log.Warn("no free address for a device", "for", indexText(at), "err", err)
			return nil
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// reassignLoser assigns a new address to one device that lost the conflicting address, and reports whether it found such a
// device.
func (t *tx) reassignLoser(conflict []byte, all bool) (done bool, err error) {
	a, ok := netip.AddrFromSlice(conflict)
	if !ok {
		return false, nil
	}
	b, err := t.Get(addressKey(a))
	if err != nil {
		return false, err
	}
	keeper, err := ownerOfAddress(t, a)
	if err != nil {
		return false, err
	}
	for _, k := range decodeKeys(b) {
		e, err := t.Entity(deviceRef(k))
		if err != nil {
			return false, err
		}
		shown := t.Shown(deviceRef(k))
		c := claimOf(shown, a)
		if k == keeper || c == nil || shown.Generation() != e.Generation() || !all && c.Stamp.Replica.Node() != t.Replica.Node() {
			continue
		}
		if err := t.ListConflict(crdt.PlacedCell{Ref: deviceRef(k), Cell: *c}); err != nil { // the device needs a new configuration
			return false, err
		}
		return true, t.assignNew(k, c.Field)
	}
	return false, nil
}

// indexText returns the device key or address of an index key, for logs.
func indexText(at []byte) string {
	if len(at) == len(Key{}) {
		return KeyString(Key(at))
	}
	a, _ := netip.AddrFromSlice(at)
	return a.String()
}

// assignMissing assigns one address to a device that lacks it, and reports whether it did.
func (t *tx) assignMissing(device []byte) (done bool, err error) {
	if len(device) != len(Key{}) {
		return false, nil
	}
	r := deviceRef(Key(device))
	e, err := t.Entity(r)
	if err != nil {
		return false, err
	}
	shown := t.Shown(r)
	for _, field := range families {
		if shown.Generation() != e.Generation() || !misses(shown, field) {
			continue
		}
		return true, t.assignNew(Key(device), field)
	}
	return false, nil
}

// assignNew gives a device a free address of a family.
func (t *tx) assignNew(key Key, field string) error {
	a, err := t.allocate(key, field)
	if err != nil {
		return err
	}
	return t.Put(deviceRef(key), field, a.AsSlice())
}

// AddressClaim is one of several devices with the same address.
type AddressClaim struct {
	Address netip.Addr
	Device  Key
	Name    string
	Keeps   bool      // this is the oldest claim, which wins; the others get new addresses
	By      GatewayID // gateway that assigned it
	At      time.Time
}

// AddressConflicts returns the claims on all addresses that several devices share. Conflicts are normally resolved within
// seconds after a partition heals.
func (s *Store) AddressConflicts() (all []AddressClaim, err error) {
	err = s.View(func(txn snapshot) error {
		it := txn.NewIterator(crdt.KeysOnly([]byte{atAddressConflict}))
		defer it.Close()
		for it.Rewind(); it.Valid(); it.Next() {
			a, ok := netip.AddrFromSlice(it.Item().KeyCopy(nil)[1:])
			if !ok {
				continue
			}
			claims, err := claimsOn(txn, a)
			if err != nil {
				return err
			}
			all = append(all, claims...)
		}
		return nil
	})
	return all, err
}

func claimsOn(r snapshot, a netip.Addr) (all []AddressClaim, err error) {
	b, err := r.Get(addressKey(a))
	if err != nil {
		return nil, err
	}
	keeper, err := ownerOfAddress(r, a)
	if err != nil {
		return nil, err
	}
	for _, k := range decodeKeys(b) {
		e, err := crdt.ReadShown(r, deviceRef(k))
		if err != nil {
			return nil, err
		}
		if c := claimOf(e, a); c != nil {
			all = append(all, AddressClaim{a, k, string(e.Value(fieldName)), k == keeper, c.Stamp.Replica.Node(), c.Stamp.WallTime()})
		}
	}
	return all, nil
}
