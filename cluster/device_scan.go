package cluster

import (
	"fmt"
	"slices"

	"golang.org/x/sync/errgroup"

	"gatemesh/cluster/crdt"
)

// ScanDevices calls a function with every device of one committed state and its file, in no useful order. Of several
// functions each gets its share in a goroutine of its own. It reads in the order of the disk, and so is several times
// faster than Devices with DeviceFile. The files are shared: read only.
func (s *Store) ScanDevices(fns ...func(Device, *DeviceFile)) error {
	return s.View(func(txn snapshot) error {
		scan := deviceScan{txn: txn, held: map[ref]*entity{}, contested: hasPrefix(txn, atAddressConflict)}
		if err := crdt.EachHeld(txn, func(r ref, _, shown *entity) { scan.held[r] = shown }); err != nil {
			return err
		}
		var g errgroup.Group
		for i, fn := range fns {
			g.Go(func() error { return scan.share(256*i/len(fns), 256*(i+1)/len(fns), fn) })
		}
		return g.Wait()
	})
}

// deviceScan is what the shares of a ScanDevices have in common. It is read only.
type deviceScan struct {
	txn       snapshot
	held      map[ref]*entity // as readers get them
	contested bool            // some address is claimed twice
}

// share calls fn with the devices whose keys begin with a byte of at least from and below to.
func (s deviceScan) share(from, to int, fn func(Device, *DeviceFile)) error {
	prefix := append(crdt.KeyAt(crdt.AtEntity, crdt.KindPrefix(kindDevice)), byte(len(Key{})))
	it := s.txn.NewIterator(crdt.KeysOnly(prefix))
	defer it.Close()
	files := map[[3]string]*DeviceFile{} // most devices have one of a few
	var stored entity
	var value []byte // that its cells point into
	for it.Seek(append(slices.Clip(prefix), byte(from))); it.Valid(); it.Next() {
		at := it.Item().Key()
		if len(at) != len(prefix)+len(Key{}) {
			continue
		}
		key, e := Key(at[len(prefix):]), s.held[ref(at[1:])]
		if int(key[0]) >= to {
			break
		}
		if e == nil {
			e = &stored // valid until Next
			var err error
			if value, err = it.Item().ValueCopy(value); err == nil {
				err = e.Decode(value)
			}
			if err != nil {
				return fmt.Errorf("read devices: %w", err)
			}
		}
		if !e.Alive() {
			continue
		}
		d := claimedDevice(key, e)
		if s.contested {
			var err error
			if d, err = deviceOf(s.txn, key, e); err != nil {
				return err
			}
		}
		file, inUse, client := e.Value(fieldFile), e.Value(fieldKeyInUse), e.Value(fieldClient)
		f, ok := files[[3]string{string(file), string(inUse), string(client)}]
		if !ok {
			f = new(fileOf(e))
			files[[3]string{string(file), string(inUse), string(client)}] = f
		}
		fn(d, f)
	}
	return nil
}

func hasPrefix(txn snapshot, prefix byte) bool {
	it := txn.NewIterator(crdt.KeysOnly([]byte{prefix}))
	defer it.Close()
	it.Rewind()
	return it.Valid()
}
