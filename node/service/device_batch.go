package service

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"

	"gatemesh/cluster"
	"gatemesh/node/api"
	"gatemesh/node/api/wgquick"
)

// PlanDevices implements [api.DeviceBatches].
func (s *Service) PlanDevices(ctx context.Context, b api.DeviceBatch) (plan api.DevicePlan, err error) {
	want, err := s.parseBatch(ctx, b)
	if err != nil {
		return plan, err
	}
	if err := s.store.ChooseAddresses(want); err != nil {
		return plan, batchError(b, err)
	}
	if err := s.addingDevices(ctx, want, func() error { return nil }); err != nil {
		return plan, err
	}
	if plan.Common, err = s.commonEnrolment(want[0].File, nil); err != nil {
		return plan, err
	}
	gateways, err := s.store.Gateways()
	if err != nil {
		return plan, err
	}
	plan.Batch = api.DeviceBatch{Details: b.Details, File: b.File, Gateways: hashGateways(want)}
	for i, d := range b.Devices {
		d.Addresses, d.PresharedKey = nil, pskText(*newPresharedKey(b.NoPresharedKeys))
		for _, a := range want[i].Addresses {
			d.Addresses = append(d.Addresses, a.String())
		}
		plan.Batch.Devices, plan.Backups = append(plan.Batch.Devices, d), append(plan.Backups, backupsOf(want[i].File, gateways))
		if b.Texts {
			plan.Texts = append(plan.Texts, wgquick.Template(plan.Enrolment(i)))
		}
	}
	return plan, nil
}

// AddDevices implements [api.DeviceBatches].
func (s *Service) AddDevices(ctx context.Context, b api.DeviceBatch) error {
	// One at a time: a batch that is refused because it is still being added would lose the files of the rest.
	select {
	case s.adding <- struct{}{}:
		defer func() { <-s.adding }()
	case <-ctx.Done():
		return ctx.Err()
	}
	want, err := s.parseBatch(ctx, b)
	if err != nil {
		return err
	}
	// Devices are added in order. If the last one is there, only the answer was lost.
	if _, err := s.store.Device(want[len(want)-1].Key); err == nil {
		return nil
	}
	if !bytes.Equal(b.Gateways, hashGateways(want)) {
		return api.Errorf(api.Invalid, "plan again", "the gateways have changed since the files were written")
	}
	if err := s.addingDevices(ctx, want, func() error { return s.store.AddDevices(ctx, want) }); errors.Is(err, cluster.ErrDevicesChanged) {
		return api.Errorf(api.Exists, "plan again", "%v", err)
	} else if err != nil {
		return configError(err)
	}
	s.log.Info("devices added", "count", len(want))
	return nil
}

// parseBatch returns the devices of a batch with their files, at least one.
func (s *Service) parseBatch(ctx context.Context, b api.DeviceBatch) ([]cluster.DesiredDevice, error) {
	if n := len(b.Devices); n == 0 || n > api.MaxBatch {
		return nil, api.Errorf(api.Invalid, "", "%d devices; give 1 to %d at once", n, api.MaxBatch)
	}
	file, gateways, err := s.planCommonFile(cluster.Key{}, b.File, nil)
	if err != nil {
		return nil, err
	}
	if file.Endpoint == "" {
		return nil, api.Errorf(api.Unavailable, "see `gatemesh gateway list`, or give --endpoint", "no gateway has a valid endpoint")
	}
	details, err := cluster.NormalDetails(b.Details)
	if err != nil {
		return nil, deviceError("", err)
	}
	want, seen := make([]cluster.DesiredDevice, 0, len(b.Devices)), map[string]string{}
	for _, d := range b.Devices {
		if first, ok := seen[d.Name]; ok {
			return nil, api.Errorf(api.Invalid, "no device was added; remove one of the two", "%s: %.64q repeats %s", d.Where, d.Name, first)
		}
		w, err := parseDesired(api.ConfigDevice{Name: d.Name, Key: d.PublicKey, Addresses: d.Addresses, PresharedKey: &d.PresharedKey})
		if err != nil {
			return nil, err
		}
		w.Details, w.File = details, file
		w.File.Backups = gateways.backups(w.Key, file)
		want, seen[d.Name] = append(want, w), d.Where
	}
	return want, s.checkPrivileges(ctx, func(p privileges) error {
		err := p.mayAssignDetails(details)
		for _, w := range want {
			err = cmp.Or(err, p.mayUse(w.Addresses))
		}
		return err
	})
}

// hashGateways returns [api.DeviceBatch.Gateways].
func hashGateways(want []cluster.DesiredDevice) []byte {
	h := sha256.New()
	for _, w := range want {
		fmt.Fprintf(h, "%x %q %v\n", w.File.ClusterKey[:], w.File.Endpoint, w.File.Backups)
	}
	return h.Sum(nil)
}

// batchError is deviceError with the place of the device.
func batchError(b api.DeviceBatch, err error) error {
	var refused *cluster.BatchError
	var e *api.Error
	if !errors.As(err, &refused) || !errors.As(deviceError("", refused.Err), &e) {
		return err
	}
	if errors.Is(err, cluster.ErrPoolFull) {
		e.Message = fmt.Sprintf("the pool has room for only %d of %d devices", refused.Index, len(b.Devices))
	}
	return api.Errorf(e.Code, "no device was added; "+e.Hint, "%s: %.200s", b.Devices[refused.Index].Where, e.Message)
}

// SetDetails implements [api.DeviceBatches].
func (s *Service) SetDetails(ctx context.Context, c api.DetailChange) error {
	if _, err := s.started(); err != nil {
		return err
	}
	var devices []cluster.Device
	for _, ref := range c.Devices {
		d, err := s.store.FindDevice(ref)
		if err != nil {
			return deviceError(ref, err)
		}
		devices = append(devices, d)
	}
	err := s.mayChangeDetails(ctx, devices, c)
	if err == nil {
		err = s.setDetails(ctx, devices, c)
	}
	if errors.Is(err, cluster.ErrNotFound) {
		return api.Errorf(api.NotFound, "it was removed meanwhile; repeat the command without it", "%v", err)
	}
	return deviceError("", err)
}

// mayChangeDetails refuses a change that gives a device a tag which the caller may not assign, or that lifts the limits
// of a privileged device.
func (s *Service) mayChangeDetails(ctx context.Context, devices []cluster.Device, c api.DetailChange) error {
	return s.checkPrivileges(ctx, func(p privileges) error {
		for _, d := range devices {
			set, err1 := retagged(d, c.Details, nil, nil) // is written before tags are added and removed
			after, err2 := retagged(d, c.Details, c.Tag, c.Untag)
			err := cmp.Or(err1, err2, p.mayAssign(d.Tags, set.Tags), p.mayAssign(d.Tags, after.Tags), p.mayLiftLimits(d, c.Details))
			if err != nil {
				return err
			}
		}
		return nil
	})
}

// setDetails checks the tags of all devices before it changes any.
func (s *Service) setDetails(ctx context.Context, devices []cluster.Device, c api.DetailChange) (err error) {
	keys, after := make([]cluster.Key, len(devices)), make([]cluster.Device, len(devices))
	for i, d := range devices {
		if after[i], err = retagged(d, c.Details, c.Tag, c.Untag); err != nil {
			return err
		}
		keys[i] = d.Key
	}
	_, sets := c.Details[cluster.DetailTags]
	edits := len(c.Tag)+len(c.Untag) > 0
	write := func() error {
		if err := s.store.SetDetails(ctx, keys, c.Details); err != nil || !edits {
			return err
		}
		return s.store.ChangeTags(ctx, keys, c.Tag, c.Untag)
	}
	if !sets && !edits {
		return write()
	}
	return s.changingDevices(ctx, c.Force, after, write)
}
