package cluster

import (
	"bytes"
	"slices"
	"time"

	"gatemesh/cluster/crdt"
)

// ExpiredAt reports whether the device has an expiry, and that is not after now.
func (d Details) ExpiredAt(now time.Time) bool { return !d.Expires.IsZero() && !now.Before(d.Expires) }

// DevicesWith returns the keys of the devices that have one of the details, some perhaps twice. It passes over all devices, but
// decodes only those.
func (s *Store) DevicesWith(details ...string) (keys []Key, err error) {
	note := func(r ref, e *entity) {
		has := func(detail string) bool { return len(e.Value(detail)) > 0 }
		if isDevice(r) && e.Alive() && slices.ContainsFunc(details, has) {
			keys = append(keys, Key(r.ID()))
		}
	}
	err = s.View(func(txn snapshot) error {
		it := txn.NewIterator(crdt.KeysOnly([]byte(string(crdt.AtEntity) + crdt.KindPrefix(kindDevice))))
		defer it.Close()
		for it.Rewind(); it.Valid(); it.Next() {
			err := it.Item().Value(func(b []byte) error {
				if !slices.ContainsFunc(details, func(detail string) bool { return bytes.Contains(b, []byte(detail)) }) {
					return nil
				}
				e, err := crdt.DecodeEntity(b)
				if err == nil {
					note(ref(it.Item().Key()[1:]), e)
				}
				return err
			})
			if err != nil {
				return err
			}
		}
		return crdt.EachHeld(txn, func(r ref, _, shown *entity) { note(r, shown) })
	})
	return keys, err
}
