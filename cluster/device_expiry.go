package cluster

import (
	"bytes"
	"slices"
	"time"

	"github.com/dgraph-io/badger/v4"
)

// ExpiredAt reports whether the device has an expiry, and that is not after now.
func (d Details) ExpiredAt(now time.Time) bool { return !d.Expires.IsZero() && !now.Before(d.Expires) }

// DevicesWith returns the keys of the devices that have one of the details, some perhaps twice. It passes over all devices, but
// decodes only those.
func (s *Store) DevicesWith(details ...string) (keys []Key, err error) {
	note := func(r ref, e *entity) {
		has := func(detail string) bool { return len(e.value(detail)) > 0 }
		if r.isDevice() && e.alive() && slices.ContainsFunc(details, has) {
			keys = append(keys, Key(r.id()))
		}
	}
	err = s.view(func(txn *badger.Txn) error {
		it := txn.NewIterator(keysOnly([]byte(string(atEntity) + kindPrefix(kindDevice))))
		defer it.Close()
		for it.Rewind(); it.Valid(); it.Next() {
			err := it.Item().Value(func(b []byte) error {
				if !slices.ContainsFunc(details, func(detail string) bool { return bytes.Contains(b, []byte(detail)) }) {
					return nil
				}
				e, err := decodeEntity(b)
				if err == nil {
					note(ref(it.Item().Key()[1:]), e)
				}
				return err
			})
			if err != nil {
				return err
			}
		}
		return eachHeld(txn, func(r ref, _, shown *entity) { note(r, shown) })
	})
	return keys, err
}
