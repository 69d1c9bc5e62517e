package service

import (
	"context"
	"errors"
	"slices"

	"gatemesh/cluster"
	"gatemesh/node/api"
)

// ChangeOwnPassword implements [api.ChangeOwnPassword].
func (s *Service) ChangeOwnPassword(ctx context.Context, c api.PasswordChange) error {
	if err := checkPassword(c.New); err != nil {
		return err
	}
	return s.doOnce(ctx, func(ctx context.Context) error { return s.cfg.Access.ChangeOwnPassword(ctx, c) })
}

// NewTOTP implements [api.NewTOTP].
func (s *Service) NewTOTP(ctx context.Context) (api.TOTPSecret, error) {
	return s.cfg.Access.NewTOTP(ctx)
}

// SetTOTP implements [api.SetTOTP].
func (s *Service) SetTOTP(ctx context.Context, c api.TOTPChange) (api.RecoveryCodes, error) {
	return s.cfg.Access.SetTOTP(ctx, c)
}

// RenewOwnRecoveryCodes implements [api.RenewOwnRecoveryCodes].
func (s *Service) RenewOwnRecoveryCodes(ctx context.Context, c api.Confirmation) (api.RecoveryCodes, error) {
	return s.cfg.Access.RenewOwnRecoveryCodes(ctx, c)
}

// ListOwnDevices implements [api.ListOwnDevices].
func (s *Service) ListOwnDevices(ctx context.Context) (api.OwnDeviceList, error) {
	own, err := s.cfg.Access.OwnDevices(ctx)
	list := api.OwnDeviceList{Devices: []api.Device{}, Limit: own.Limit, Invited: own.Invited}
	if err != nil || len(own.Devices) == 0 {
		return list, err
	}
	names, err := s.store.GatewayNames()
	stats := s.sessions.Stats(ctx)
	for _, d := range own.Devices {
		shown := s.device(d, names, stats)
		shown.Note = new("") // notes are for the help desk only
		list.Devices = append(list.Devices, shown)
	}
	return list, err
}

// AddOwnDevice implements [api.AddOwnDevice].
func (s *Service) AddOwnDevice(ctx context.Context, want api.NewOwnDevice) (api.Enrolment, error) {
	key, err := parseDeviceKey(want.PublicKey)
	if err != nil {
		return api.Enrolment{}, err
	}
	err = s.cfg.Access.AddOwnDevice(ctx, want, func(d api.NewDevice) error {
		own, err := s.cfg.Access.OwnDevices(ctx)
		if err == nil { // a rule may have named one of the tags since the invitation was created
			inviter := api.WithCaller(ctx, api.Caller{Role: own.InviterRole})
			err = s.checkPrivileges(inviter, func(p privileges) error { return p.mayAssignDetails(d.Texts()) })
		}
		if err == nil {
			_, err = s.addDevice(ctx, key, d)
		}
		return err
	})
	if err != nil {
		return api.Enrolment{}, err
	}
	d, err := s.store.Device(key)
	if err != nil {
		return api.Enrolment{}, deviceError(want.Name, err)
	}
	d.Note = ""
	return s.enrolment(d)
}

// RemoveOwnDevice implements [api.RemoveOwnDevice]. It answers the same for the device of another as for none.
func (s *Service) RemoveOwnDevice(ctx context.Context, ref string) error {
	return s.doOnce(ctx, func(ctx context.Context) error {
		own, err := s.cfg.Access.OwnDevices(ctx)
		if err != nil {
			return err
		}
		i := slices.IndexFunc(own.Devices, func(d cluster.Device) bool { return d.Name == ref || cluster.KeyString(d.Key) == ref })
		if i < 0 {
			return api.Errorf(api.NotFound, "use its whole name, or its id", "no device of yours is called %q", ref)
		}
		err = s.store.RemoveOwnDevice(ctx, own.Devices[i].Key, s.cfg.Now())
		if errors.Is(err, cluster.ErrRestricted) {
			return api.Errorf(api.Forbidden, "it cannot connect; ask an administrator to remove it", "%v", err)
		}
		return deviceError(ref, err)
	})
}

// CreateInvitation implements [api.CreateInvitation].
func (s *Service) CreateInvitation(ctx context.Context, i api.NewInvitation) (api.Link, error) {
	origin, err := s.pageOrigin(ctx)
	if err == nil {
		err = s.checkPrivileges(ctx, func(p privileges) error { return p.mayAssignDetails(i.Texts()) })
	}
	if err != nil {
		return api.Link{}, err
	}
	link, err := s.cfg.Access.CreateInvitation(ctx, i, origin)
	return link, deviceError(i.Device, err)
}

// ListInvitations implements [api.ListInvitations].
func (s *Service) ListInvitations(ctx context.Context) ([]api.Invitation, error) {
	return s.cfg.Access.ListInvitations(ctx)
}

// RevokeInvitation implements [api.RevokeInvitation].
func (s *Service) RevokeInvitation(ctx context.Context, ref string) error {
	return s.doOnce(ctx, func(ctx context.Context) error { return s.cfg.Access.RevokeInvitation(ctx, ref) })
}
