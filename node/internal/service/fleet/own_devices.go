package fleet

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/internal/fault"
	"gatemesh/node/api"
	"gatemesh/node/internal/rules"
	"gatemesh/node/internal/service/request"
	"gatemesh/node/internal/service/rulebook"
)

// ListOwnDevices implements [api.ListOwnDevices].
func (s *Service) ListOwnDevices(ctx context.Context) (api.OwnDeviceList, error) {
	own, err := s.cfg.Access.OwnDevices(ctx)
	list := api.OwnDeviceList{Devices: []api.Device{}, Limit: own.Limit, Invited: own.Invited}
	list.LogInToAdd = own.Invited == "" && s.cfg.Access.CheckRecentLogin(api.CallerOf(ctx)) != nil
	if err != nil || len(own.Devices) == 0 {
		return list, err
	}
	s.describeOwnLogins(ctx, &list, own.Devices)
	names := s.store.GatewayNames()
	stats := s.cfg.SessionStats.Stats(ctx)
	for _, d := range own.Devices {
		shown := s.Describe(d, names, stats)
		shown.Note = new("") // notes are for the help desk only
		list.Devices = append(list.Devices, shown)
	}
	s.AddTotals(ctx, list.Devices, stats)
	return list, nil
}

// ShowOwnDevice implements [api.ShowOwnDevice].
func (s *Service) ShowOwnDevice(ctx context.Context, ref string) (api.Device, error) {
	d, err := s.findOwnDevice(ctx, ref)
	if err != nil {
		return api.Device{}, err
	}
	own, err := s.ListOwnDevices(ctx)
	if err != nil {
		return api.Device{}, err
	}
	key := model.KeyString(d.Key)
	return request.FindObject(own.Devices, "device", key, func(x api.Device) (string, string) { return x.ID, "" })
}

// AddOwnDevice implements [api.AddOwnDevice].
func (s *Service) AddOwnDevice(ctx context.Context, want api.NewOwnDevice) (api.FileContents, error) {
	key, err := s.parseDeviceKey(want.PublicKey)
	if err != nil {
		return api.FileContents{}, err
	}
	err = s.cfg.Access.AddOwnDevice(ctx, want, func(d api.NewDevice) error {
		own, err := s.cfg.Access.OwnDevices(ctx)
		as := rules.Rights{Role: api.RoleUser, Owner: api.CallerOf(ctx).ID}
		if own.Invited != "" {
			as = rules.Rights{Role: own.InviterRole}
		}
		if err == nil {
			d.File.For = want.For
			_, err = s.addDevice(rulebook.WithRights(ctx, as), s.store.Writer, key, d, model.FromPerson)
		}
		return err
	})
	if err != nil {
		return api.FileContents{}, err
	}
	d, err := s.store.Device(key)
	if err != nil {
		return api.FileContents{}, request.DeviceError(want.Name, err)
	}
	d.Note = ""
	e, err := s.enrolment(d)
	// the others are for staff
	e.Notes = slices.DeleteFunc(e.Notes, func(c api.Check) bool { return c.Name != api.NoteResolvconf })
	return e, err
}

// RemoveOwnDevice implements [api.RemoveOwnDevice]. Another person's device gets the same error as a device that does
// not exist.
func (s *Service) RemoveOwnDevice(ctx context.Context, ref string) error {
	return request.DoOnce(ctx, s.store, func(ctx context.Context) error {
		d, err := s.findOwnDevice(ctx, ref)
		if err != nil {
			return err
		}
		err = s.store.RemoveOwnDevice(ctx, d.Key, s.cfg.Now())
		if errors.Is(err, cluster.ErrRestricted) {
			return fault.Errorf(fault.Forbidden,
				"the device is already blocked from connecting; ask an administrator to remove it", "%v", err)
		}
		return request.DeviceError(ref, err)
	})
}

// describeOwnLogins sets the fields of list that help the caller to log in for their devices.
func (s *Service) describeOwnLogins(ctx context.Context, list *api.OwnDeviceList, devices []model.Device) {
	c, err := s.cfg.Rulebook.Current()
	if err != nil || len(c.LoginPolicy.Requirements) == 0 { // checkRules reports the error
		return
	}
	caller := api.CallerOf(ctx)
	list.FreshLogin = s.cfg.Access.IsFresh(caller)
	for _, d := range devices {
		if comesFrom(c, caller, d) {
			list.Current = d.Name
		}
	}
}

// comesFrom reports whether a request has come through the tunnel of device d. The local address matters, because
// outside the tunnel another host may have the same address as the device.
func comesFrom(c *rules.Compiled, caller api.Caller, d model.Device) bool {
	return slices.Contains(d.Addresses, caller.Address) && slices.Contains(c.Inner, caller.Local.Addr().Unmap())
}

// findOwnDevice returns the caller's device with the given name or key. Another person's device gets the same error as
// a device that does not exist.
func (s *Service) findOwnDevice(ctx context.Context, ref string) (model.Device, error) {
	own, err := s.cfg.Access.OwnDevices(ctx)
	if err != nil {
		return model.Device{}, err
	}
	i := slices.IndexFunc(own.Devices, func(d model.Device) bool {
		return d.Name == ref || model.KeyString(d.Key) == ref
	})
	if i < 0 {
		return model.Device{}, fault.Errorf(fault.NotFound, "use its whole name, or its id",
			"no device of yours is called %q", ref)
	}
	return own.Devices[i], nil
}

// LogInDevice implements [api.LogInDevice]. A repeated request only renews the login.
func (s *Service) LogInDevice(ctx context.Context, ref string) (api.DeviceLogin, error) {
	d, err := s.findOwnDevice(ctx, ref)
	if err == nil {
		err = s.logInDevice(ctx, d)
	}
	if err != nil {
		return api.DeviceLogin{}, err
	}
	c, err := s.cfg.Rulebook.Current()
	return *cmp.Or(rulebook.DeviceLogin(c, d.Key), new(api.DeviceLogin)), err
}

func (s *Service) logInDevice(ctx context.Context, d model.Device) error {
	c, err := s.cfg.Rulebook.Current()
	if err != nil {
		return err
	}
	state, required := c.Login(d.Key)
	switch {
	case !required:
		return fault.Errorf(fault.Invalid, "", "%s needs no login", d.Name)
	case !d.Enabled || s.cfg.Expiry.Expired(d):
		return fault.Errorf(fault.Forbidden, "ask an administrator", "%s is disabled or has expired", d.Name)
	}
	return s.cfg.Access.LogInDevice(ctx, d, state.Lifetime)
}

// LogOutDevice implements [api.LogOutDevice].
func (s *Service) LogOutDevice(ctx context.Context, ref string) error {
	d, err := s.findOwnDevice(ctx, ref)
	if err != nil {
		return err
	}
	return request.DoOnce(ctx, s.store, func(ctx context.Context) error {
		return s.cfg.Access.LogOutDevice(ctx, d.Key)
	})
}
