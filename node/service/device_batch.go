package service

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"

	"gatemesh/cluster"
	"gatemesh/node/api"
	"gatemesh/node/api/wgquick"
)

// PlanDevices implements [api.PlanDevices].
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
		d.Addresses, d.PresharedKey = nil, cluster.KeyText(*newPresharedKey(b.NoPresharedKeys))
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

// AddDevices implements [api.AddDevices].
func (s *Service) AddDevices(ctx context.Context, b api.DeviceBatch) error {
	// Serialize batches. Otherwise a retry could be refused while the batch is still being added, and the client would discard
	// the files of the remaining devices.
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
	// Devices are added in order. If the last one exists, this is a retry after a lost response.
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

// parseBatch returns the devices of a batch with their configuration files. On success there is at least one.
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
	details, err := cluster.NormalDetails(b.Details.Texts())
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

// batchError is like deviceError but adds the device's position in the input.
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

// SetDetails implements [api.SetDetails].
func (s *Service) SetDetails(ctx context.Context, c api.DetailChange) error {
	var devices []cluster.Device
	for _, ref := range c.Devices {
		d, err := s.store.FindDevice(ref)
		if err != nil {
			return deviceError(ref, err)
		}
		devices = append(devices, d)
	}
	if c.Networks != nil && len(devices) != 1 {
		return api.Errorf(api.Invalid, "select a single device", "a network can be behind only one device")
	}
	change := cluster.DeviceChange{Details: c.Texts(), Tag: c.Tag, Untag: c.Untag, Networks: convertNetworks[cluster.BranchNetwork](c.Networks)}
	err := s.changeDevices(ctx, devices, change, c.Force)
	if errors.Is(err, cluster.ErrNotFound) {
		return api.Errorf(api.NotFound, "it was removed meanwhile; repeat the command without it", "%v", err)
	}
	return deviceError("", err)
}

// mayChange returns an error if the caller may not make change c to device d. That is the case if c adds a tag that the caller
// may not assign, or lifts the limits of a privileged device.
func (p privileges) mayChange(d cluster.Device, c cluster.DeviceChange) error {
	set, err1 := cluster.DeviceChange{Details: c.Details}.TagsOf(d.Details)
	after, err2 := c.TagsOf(d.Details)
	err := cmp.Or(err1, err2, p.mayAssign(d.Tags, set), p.mayAssign(d.Tags, after), p.mayLiftLimits(d, c.Details))
	if owner := ownerAfter(d, c.Details); err == nil && owner != d.OwnerID {
		err = p.mayAssignOwner(owner)
	}
	if err == nil && c.Enabled != nil && *c.Enabled {
		return p.mayGrantAccess("enable", d)
	}
	return err
}

// changeDevices applies change c to the devices in one transaction. It refuses the change if the caller may not make it, or if
// it would break an expectation. Unless force is set, it also refuses tag and owner changes that would lock the caller out.
func (s *Service) changeDevices(ctx context.Context, devices []cluster.Device, c cluster.DeviceChange, force bool) (err error) {
	if err := mayRouteToDevice(ctx); err != nil && c.Networks != nil {
		return err
	}
	err = s.checkPrivileges(ctx, func(p privileges) (err error) {
		for _, d := range devices {
			err = cmp.Or(err, p.mayChange(d, c))
		}
		return err
	})
	if err != nil {
		return err
	}
	keys, after := make([]cluster.Key, len(devices)), slices.Clone(devices)
	for i, d := range devices {
		if after[i].Tags, err = c.TagsOf(d.Details); err != nil {
			return err
		}
		keys[i], after[i].Networks, after[i].OwnerID = d.Key, c.Networks, ownerAfter(d, c.Details)
	}
	write := func() error { return done(s.store.ChangeDevices(once(ctx), keys, c)) }
	_, setsTags := c.Details[cluster.DetailTags]
	_, setsOwner := c.Details[cluster.DetailOwner]
	retags := setsTags || setsOwner || len(c.Tag)+len(c.Untag) > 0
	if !retags && c.Networks == nil {
		return write()
	}
	if err = s.changingDevices(ctx, force || !retags, after, write); err == nil && c.Networks != nil {
		s.log.Info("networks behind device set", "device", devices[0].Name, "networks", c.Networks)
	}
	if err == nil && setsOwner {
		s.cfg.Access.RegisterAssignedOwner(ctx, ownerAfter(cluster.Device{}, c.Details))
	}
	return err
}
