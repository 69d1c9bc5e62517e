package cluster

import (
	"fmt"

	"github.com/dgraph-io/badger/v4"
)

// ScanDevices calls fn with every device of one committed state and its file, in no useful order. It reads in the order of
// the disk, and so is several times faster than Devices with DeviceFile. The slices in the files are shared: read only.
func (s *Store) ScanDevices(fn func(Device, DeviceFile)) error {
	return s.view(func(txn *badger.Txn) error {
		held := map[ref]*entity{}
		if err := eachHeld(txn, func(r ref, _, shown *entity) { held[r] = shown }); err != nil {
			return err
		}
		contested := hasPrefix(txn, atAddressConflict)
		files := map[[2]string]DeviceFile{} // most devices have one of a few
		it := txn.NewIterator(keysOnly([]byte(string(atEntity) + kindPrefix(kindDevice))))
		defer it.Close()
		for it.Rewind(); it.Valid(); it.Next() {
			r := ref(it.Item().Key()[1:])
			e, err := held[r], error(nil)
			if e == nil {
				err = it.Item().Value(func(b []byte) error { e, err = decodeEntity(b); return err })
			}
			if err != nil {
				return fmt.Errorf("read devices: %w", err)
			}
			if !r.isDevice() || !e.alive() {
				continue
			}
			d := claimedDevice(Key(r.id()), e)
			if contested {
				if d, err = deviceOf(snapshot{txn}, d.Key, e); err != nil {
					return err
				}
			}
			cells := [2]string{string(e.value(fieldFile)), string(e.value(fieldKeyInUse))}
			f, ok := files[cells]
			if !ok {
				f = fileOf(e)
				files[cells] = f
			}
			fn(d, f)
		}
		return nil
	})
}

func hasPrefix(txn *badger.Txn, prefix byte) bool {
	it := txn.NewIterator(keysOnly([]byte{prefix}))
	defer it.Close()
	it.Rewind()
	return it.Valid()
}
