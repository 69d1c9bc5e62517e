package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"time"
)

// BatchError identifies the rejected device in a batch of new devices.
type BatchError struct {
	Index int // from 0
	Err   error
}

func (e *BatchError) Error() string { return fmt.Sprintf("device %d: %v", e.Index+1, e.Err) }
func (e *BatchError) Unwrap() error { return e.Err }

// ChooseAddresses fills in the Addresses that the new devices would get now. It writes and reserves nothing. It returns a
// *BatchError that wraps an error of AddDevice.
func (s *Store) ChooseAddresses(want []DesiredDevice) error {
	return s.View(func(txn snapshot) error {
		t := s.newTx(s.NewTx(txn))
		for i := range want {
			if err := t.chooseAddresses(&want[i]); err != nil {
				return &BatchError{i, err}
			}
		}
		return nil
	})
}

func (t *tx) chooseAddresses(w *DesiredDevice) error {
	if err := checkName(w.Name); err != nil {
		return err
	}
	if err := t.checkNameFree(w.Name, w.Key); err != nil {
		return err
	}
	if err := t.checkKeyFree(w.Key); err != nil {
		return err
	}
	w.Addresses = make([]netip.Addr, 0, len(families))
	for _, f := range families {
		a, err := t.allocate(w.Key, f)
		if err != nil {
			return err
		}
		if a.IsValid() { // else an imported IPv6 prefix is full
			w.Addresses = append(w.Addresses, a)
		}
	}
	return nil
}

// AddDevices adds the devices whose keys do not exist yet, so it can be retried after a failure. Errors: those of PlanDevices
// and Apply.
func (s *Store) AddDevices(ctx context.Context, want []DesiredDevice) error {
	pool, err := s.Pool()
	if err != nil {
		return err
	}
	if err := checkDesired(want, pool); err != nil {
		return err
	}
	var edits []DeviceEdit
	for i := range want {
		if _, err := s.Device(want[i].Key); errors.Is(err, ErrNotFound) {
			edits = append(edits, DeviceEdit{New: &want[i]})
		} else if err != nil {
			return err
		}
	}
	return s.Apply(ctx, Change{Devices: edits})
}

// DeviceChange is a partial update of a device. Nil fields are left unchanged.
type DeviceChange struct {
	Name *string
	// Enabled enables or disables the device. Enabling does not undo a concurrent disable on another gateway.
	Enabled    *bool
	Networks   []BranchNetwork   // replace those behind the device; an empty list clears them
	Details    map[string]string // as in a DesiredDevice
	Tag, Untag []string          // added and removed after Details are set
	ResetClock bool              // invalidates the handshake timestamps received from the device at all gateways
}

// TagsOf returns the tags that a device has after the change, or a *DetailError.
func (c DeviceChange) TagsOf(d Details) (Tags, error) {
	if text, ok := c.Details[DetailTags]; ok {
		if err := d.parseTags(text); err != nil {
			return "", &DetailError{DetailTags, err}
		}
	}
	return d.Tags.With(c.Tag, c.Untag)
}

// ChangeDevices applies the same change to each device, atomically like Apply. Name and Networks require a single device.
// Errors: ErrNotFound (wrapped), *NameError, *ExistsError, *DetailError, *BranchError, *LimitError, *OwnerDisabledError.
func (s *Store) ChangeDevices(ctx context.Context, keys []Key, c DeviceChange) error {
	var claims Change
	if c.Networks != nil || c.Name != nil {
		if len(keys) != 1 {
			return &LimitError{What: "number of devices that get a name or networks", Got: len(keys), Min: 1, Max: 1}
		}
		d, err := s.Device(keys[0])
		if err != nil {
			return err
		}
		claims.Devices = []DeviceEdit{{Old: &d, New: &DesiredDevice{Name: d.Name, Key: d.Key, Networks: c.Networks}}}
	}
	now := s.now()
	steps := stepsFor(keys, func(t *tx, key Key) error { return t.changeDevice(key, c, now) })
	return s.claiming(ctx, claims, func() error { return s.updateAll(ctx, steps) })
}

func (t *tx) changeDevice(key Key, c DeviceChange, now time.Time) error {
	e, err := t.aliveDevice(key)
	if err != nil {
		return err
	}
	fields := (&DesiredDevice{Networks: c.Networks}).addressCells(e)
	if c.Name != nil {
		if err := cmp.Or(checkName(*c.Name), t.checkNameFree(*c.Name, key)); err != nil {
			return err
		}
		fields[fieldName] = []byte(*c.Name)
	}
	texts := map[string]string{}
	maps.Copy(texts, c.Details)
	if len(c.Tag)+len(c.Untag) > 0 {
		tags, err := c.TagsOf(detailsOf(t.Shown(deviceRef(key))))
		if err != nil {
			return err
		}
		texts[DetailTags] = string(tags)
	}
	err = cmp.Or(t.PutChanged(deviceRef(key), fields), t.putDetails(key, texts))
	if err == nil && c.ResetClock {
		err = t.resetClock(key, e, now)
	}
	switch {
	case err != nil || c.Enabled == nil:
		return err
	case *c.Enabled:
		return t.enable(key, e)
	}
	return t.disable(key, e)
}

// updateEach runs a change for each device, atomically like Apply.
func (s *Store) updateEach(ctx context.Context, keys []Key, change func(*tx, Key) error) error {
	return s.updateAll(ctx, stepsFor(keys, change))
}
