package cluster

import "context"

// Shorthands for changes of one field.

func (s *Store) RenameDevice(ctx context.Context, key Key, name string) error {
	return s.ChangeDevices(ctx, []Key{key}, DeviceChange{Name: &name})
}

func (s *Store) EnableDevice(ctx context.Context, key Key, on bool) error {
	return s.ChangeDevices(ctx, []Key{key}, DeviceChange{Enabled: &on})
}

func (s *Store) ChangeTags(ctx context.Context, keys []Key, add, remove []string) error {
	return s.ChangeDevices(ctx, keys, DeviceChange{Tag: add, Untag: remove})
}

// SetPresharedKey sets a device's preshared key; the zero key removes it. It returns an error that wraps ErrNotFound.
func (s *Store) SetPresharedKey(ctx context.Context, key, psk Key) error {
	var value []byte
	if psk != (Key{}) {
		value = psk[:]
	}
	return s.update(ctx, func(t *tx) error {
		if _, err := t.aliveDevice(key); err != nil {
			return err
		}
		if t.IsUnchanged(deviceRef(key), fieldPSK, value) {
			return nil
		}
		return t.Put(deviceRef(key), fieldPSK, value)
	})
}
