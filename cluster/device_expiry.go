package cluster

import (
	"bytes"
	"context"
	"slices"
	"time"

	"github.com/dgraph-io/badger/v4"
)

// fieldExpired tells gateways before DetailsFormat of an expiry that has passed: they take it for a fieldOff. Its value
// is that expiry. This version goes by its own clock instead, so one wrong clock cannot lock devices out everywhere.
const fieldExpired = fieldOff + "expired"

// ExpiredAt reports whether the device has an expiry, and that is not after now.
func (d Details) ExpiredAt(now time.Time) bool { return !d.Expires.IsZero() && !now.Before(d.Expires) }

// expiryMark returns the value of fieldExpired while it is in force.
func expiryMark(e *entity) string {
	if c := e.get(fieldExpired); c != nil && c.rank%2 == 1 {
		return string(c.value)
	}
	return ""
}

// NeedsExpiryMark reports whether MarkExpired would write something for the device. A mark for the present expiry is
// never lifted, or gateways whose clocks differ would undo each other's writes.
func (d Device) NeedsExpiryMark(now time.Time) bool {
	if d.expiryMark == "" {
		return d.ExpiredAt(now)
	}
	return d.expiryMark != d.expiresText()
}

// MarkExpired makes those of the devices that have expired look disabled to a gateway that is rolled back to an
// earlier version, and undoes that for those that were renewed. It skips devices that are gone.
func (s *Store) MarkExpired(ctx context.Context, keys []Key) error {
	now := s.clock.now()
	return s.updateEach(ctx, keys, func(t *tx, key Key) error {
		e, err := t.entity(deviceRef(key))
		if err != nil || !e.alive() {
			return err
		}
		d := Device{Details: detailsOf(e), expiryMark: expiryMark(e)}
		if !d.NeedsExpiryMark(now) {
			return nil
		}
		mark := cell{field: fieldExpired}
		if c := e.get(fieldExpired); c != nil {
			mark.rank = c.rank + 1
		}
		if d.ExpiredAt(now) {
			mark.rank, mark.value = mark.rank|1, []byte(d.expiresText())
		}
		return t.write(deviceRef(key), mark)
	})
}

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
