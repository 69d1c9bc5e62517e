package cluster

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strings"
)

// RemovedDevice is the full state of a device at its removal, which a tombstone does not keep.
type RemovedDevice struct {
	Device
	fields map[string][]byte
}

// TakeDevice is like RemoveDevice, but returns the state that RestoreDevice needs.
func (s *Store) TakeDevice(ctx context.Context, key Key) (RemovedDevice, error) {
	var r RemovedDevice
	err := s.update(ctx, func(t *tx) (err error) {
		if _, err := t.aliveDevice(key); err != nil {
			return err
		}
		e := t.Shown(deviceRef(key))
		if r.Device, err = deviceOf(t, key, e); err != nil {
			return err
		}
		r.fields = map[string][]byte{}
		for _, c := range e.Cells {
			ranked := c.Field == "" || c.Field == fieldClockReset || strings.HasPrefix(c.Field, fieldOff)
			lost := isAddressField(c.Field) && len(c.Value) > 0 && !slices.Contains(r.Addresses, addressOf(e, c.Field))
			if !ranked && !lost {
				r.fields[c.Field] = slices.Clone(c.Value)
			}
		}
		if len(r.Networks) > 0 { // drop sinceMark, so that a claim made in the meantime wins
			r.fields[fieldNetworks] = []byte(joinNetworks(r.Networks))
		}
		return t.removeDevice(key)
	})
	if err != nil {
		return RemovedDevice{}, err // if ctx ended, the committer may still write to r
	}
	return r, nil
}

// RestoreDevice re-adds a removed device in one transaction. It returns an *ExistsError if the name or key has been taken
// meanwhile, or an *AddressError if an address has.
func (s *Store) RestoreDevice(ctx context.Context, r RemovedDevice) error {
	return s.update(ctx, func(t *tx) error {
		if err := cmp.Or(t.checkKeyFree(r.Key), t.checkNameFree(r.Name, r.Key), t.checkAddressesFree(r.Device)); err != nil {
			return err
		}
		if _, err := t.createDevice(r.Key, maps.Clone(r.fields)); err != nil || r.Enabled {
			return err
		}
		return t.disable(r.Key, t.Stored(deviceRef(r.Key)))
	})
}

// checkAddressesFree returns an *AddressError unless the addresses of the removed device d are available.
func (t *tx) checkAddressesFree(d Device) error {
	pool, err1 := t.pool()
	hosts, err2 := t.reservations()
	if err := cmp.Or(err1, err2); err != nil {
		return err
	}
	for _, a := range d.Addresses {
		holders, err := t.Get(addressKey(a))
		if err != nil {
			return err
		}
		reason := pool.checkAddress(a)
		if gateway, ok := hosts.holder(a); ok {
			reason = "is needed by the host of gateway " + gateway
		}
		if holders != nil {
			reason = "belongs to another device now"
		}
		if reason != "" {
			return &AddressError{d.Name, a, reason}
		}
	}
	return nil
}
