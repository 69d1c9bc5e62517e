package service

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/internal/fault"
	"gatemesh/internal/loop"
	"gatemesh/node/api"
	"gatemesh/node/api/rpc"
	"gatemesh/node/internal/directory"
	"gatemesh/node/internal/rules"
)

// Authenticate implements [rpc.Authenticator].
func (s *Service) Authenticate(ctx context.Context, token string) (api.Caller, error) {
	return s.cfg.Access.Authenticate(ctx, token)
}

// LoginMethods implements [api.ShowLoginMethods].
func (s *Service) LoginMethods(ctx context.Context) (api.LoginMethods, error) {
	return s.cfg.Access.LoginMethods(ctx)
}

// Login implements [rpc.Logins].
func (s *Service) Login(ctx context.Context, c api.Credentials) (api.NewLogin, error) {
	return s.logins.count(s.cfg.Access.Login(ctx, c))
}

// LoginWithCode implements [rpc.Logins].
func (s *Service) LoginWithCode(ctx context.Context, c api.LinkCode) (api.NewLogin, error) {
	return s.logins.count(s.cfg.Access.LoginWithCode(ctx, c))
}

// ListLogins implements [api.ListLogins].
func (s *Service) ListLogins(ctx context.Context) ([]api.Login, error) {
	return s.cfg.Access.ListLogins(ctx)
}

// RevokeLogin implements [api.RevokeLogin].
func (s *Service) RevokeLogin(ctx context.Context, ref string) error {
	return s.doOnce(ctx, func(ctx context.Context) error { return s.cfg.Access.RevokeLogin(ctx, ref) })
}

// CreateAPIToken implements [api.CreateAPIToken].
func (s *Service) CreateAPIToken(ctx context.Context, t api.NewAPIToken) (api.MintedAPIToken, error) {
	minted, err := s.cfg.Access.CreateAPIToken(ctx, t)
	return minted, deviceError(t.Name, err)
}

// ListAPITokens implements [api.ListAPITokens].
func (s *Service) ListAPITokens(ctx context.Context) ([]api.APIToken, error) {
	return s.cfg.Access.ListAPITokens(ctx)
}

// RevokeAPIToken implements [api.RevokeAPIToken].
func (s *Service) RevokeAPIToken(ctx context.Context, ref string) error {
	return s.doOnce(ctx, func(ctx context.Context) error { return s.cfg.Access.RevokeAPIToken(ctx, ref) })
}

// doOnce calls the given function, which must make a single write. It skips the call if an earlier attempt of the same
// request already made that write.
func (s *Service) doOnce(ctx context.Context, do func(context.Context) error) error {
	if r, ok := rpc.RequestOf(ctx); ok {
		if done, err := s.store.IsRepeated(cluster.IdempotencyKey(r)); err != nil || done {
			return err
		}
	}
	return done(do(once(ctx)))
}

// SetupLink implements [api.SetupLink].
func (s *Service) SetupLink(ctx context.Context) (api.Link, error) {
	origin, err := s.pageOrigin(ctx)
	if err != nil {
		return api.Link{}, err
	}
	return s.cfg.Access.SetupLink(ctx, origin)
}

// CreateLoginLink implements [api.CreateLoginLink].
func (s *Service) CreateLoginLink(ctx context.Context, name string) (api.Link, error) {
	origin, err := s.pageOrigin(ctx)
	if err != nil {
		return api.Link{}, err
	}
	link, err := s.cfg.Access.CreateLoginLink(ctx, name, origin)
	return link, userError(name, err)
}

// pageOrigin returns the origin of the web page. That is the origin of the caller's request if it has one, and
// otherwise this gateway's admin URL.
func (s *Service) pageOrigin(ctx context.Context) (string, error) {
	if origin := api.CallerOf(ctx).Origin; origin != "" {
		return origin, nil
	}
	if r := s.running.Load(); r.Admin != nil {
		if port := r.Admin(); port != nil {
			return port.URL, nil
		}
	}
	return "", fault.Errorf(fault.Unavailable, "start it with --admin :7443", "this gateway serves no web page")
}

// spreadWait is the timeout of Spread, so that a gateway that has just failed does not delay a login.
const spreadWait = time.Second

// AwaitReplication waits until this gateway's writes have been replicated to all connected gateways.
func (s *Service) AwaitReplication(ctx context.Context) {
	r, mark := s.running.Load(), s.store.Mark()
	ctx, cancel := context.WithTimeout(ctx, spreadWait)
	defer cancel()
	for r != nil && !r.Replication.Applied(mark) {
		if loop.Sleep(ctx, storedPoll) != nil {
			return
		}
	}
}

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

// ConfirmLogin implements [rpc.OpenIDLogins].
func (s *Service) ConfirmLogin(ctx context.Context, code api.OneTimeCode) (browser string, err error) {
	return s.cfg.Access.ConfirmLogin(ctx, code)
}

// RenewOwnRecoveryCodes implements [api.RenewOwnRecoveryCodes].
func (s *Service) RenewOwnRecoveryCodes(ctx context.Context, c api.Confirmation) (api.RecoveryCodes, error) {
	return s.cfg.Access.RenewOwnRecoveryCodes(ctx, c)
}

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
		shown := s.device(d, names, stats)
		shown.Note = new("") // notes are for the help desk only
		list.Devices = append(list.Devices, shown)
	}
	s.addTotals(ctx, list.Devices, stats)
	return list, nil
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
			_, err = s.addDevice(withRights(ctx, as), s.store.Writer, key, d, model.FromPerson)
		}
		return err
	})
	if err != nil {
		return api.FileContents{}, err
	}
	d, err := s.store.Device(key)
	if err != nil {
		return api.FileContents{}, deviceError(want.Name, err)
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
	return s.doOnce(ctx, func(ctx context.Context) error {
		d, err := s.findOwnDevice(ctx, ref)
		if err != nil {
			return err
		}
		err = s.store.RemoveOwnDevice(ctx, d.Key, s.cfg.Now())
		if errors.Is(err, cluster.ErrRestricted) {
			return fault.Errorf(fault.Forbidden,
				"the device is already blocked from connecting; ask an administrator to remove it", "%v", err)
		}
		return deviceError(ref, err)
	})
}

// Directory implements [api.ShowDirectory].
func (s *Service) Directory(context.Context) (api.Directory, error) {
	d, err := s.cfg.Access.Directory()
	return directory.WithoutSecrets(d), err
}

// SetDirectory implements [api.SetDirectory].
func (s *Service) SetDirectory(ctx context.Context, d api.Directory) (api.Directory, error) {
	err := s.doOnce(ctx, func(ctx context.Context) error {
		complete, err := s.cfg.Access.CompleteDirectory(d)
		if err == nil && d.LDAP != nil {
			err = s.cfg.Outbound.CheckURL(d.LDAP.URL)
		}
		if err == nil && d.OIDC != nil {
			err = s.cfg.Outbound.CheckURL(d.OIDC.Issuer)
		}
		if err != nil {
			return err
		}
		return s.cfg.Access.SetDirectory(ctx, complete)
	})
	if err == nil {
		err = s.cfg.Access.RevokeRoleless(ctx)
	}
	if err != nil {
		return api.Directory{}, err
	}
	return s.Directory(ctx)
}

// TestDirectory implements [api.TestDirectory].
func (s *Service) TestDirectory(ctx context.Context, t api.DirectoryTest) ([]api.Check, error) {
	r := s.running.Load()
	d, err := s.cfg.Access.CompleteDirectory(t.Directory)
	switch {
	case err != nil:
		return nil, err
	case d == api.Directory{}:
		return nil, fault.Errorf(fault.Invalid, "`gatemesh directory ldap` or `gatemesh directory oidc` configures one",
			"there is no directory to test")
	case t.Person != "" && d.LDAP == nil:
		return nil, fault.Errorf(fault.Invalid, "to test a person's OpenID account, have the person log in",
			"looking up a person requires an LDAP directory")
	case len(t.Person) > maxPassword:
		return nil, fault.Errorf(fault.Invalid, "", "the person's name is too long")
	}
	origin := api.CallerOf(ctx).Origin
	if port := r.Admin(); origin == "" && port != nil {
		origin = port.URL
	}
	var ldap, oidc []api.Check
	var both sync.WaitGroup
	if d.LDAP != nil {
		both.Go(func() { ldap = s.cfg.Access.LDAP(*d.LDAP).Test(ctx, t.Person) })
	}
	if d.OIDC != nil {
		both.Go(func() { oidc = s.cfg.Access.OpenID(*d.OIDC).Test(ctx, origin) })
	}
	both.Wait()
	return slices.Concat(ldap, oidc), nil
}

// BeginOpenID implements [rpc.OpenIDLogins].
func (s *Service) BeginOpenID(ctx context.Context) (api.OpenIDStart, error) {
	return s.cfg.Access.BeginOpenID(ctx)
}

// FinishOpenID implements [rpc.OpenIDLogins].
func (s *Service) FinishOpenID(ctx context.Context, back api.OpenIDCallback) (api.NewLogin, error) {
	return s.logins.count(s.cfg.Access.FinishOpenID(ctx, back))
}

// directoryExposure returns the directory secrets that an evicted gateway knows. Removed settings count too: the
// evicted gateway may have removed them itself, and their secrets may still be valid.
func (s *Service) directoryExposure() (all []api.Exposure) {
	for _, x := range []struct{ setting, what, remedy string }{
		{
			model.SettingLDAP, "bind password of the LDAP server, and passwords that people have typed at that gateway",
			"change them on the LDAP server, then enter all settings again with `gatemesh directory ldap`; until then its users cannot log in",
		},
		{
			model.SettingOIDC, "client secret and refresh tokens of the OpenID provider",
			"revoke all refresh tokens of this client and replace the secret at the provider, then enter all settings again with `gatemesh directory oidc`; until then its users cannot log in",
		},
	} {
		if _, written := s.store.Setting(x.setting); written {
			all = append(all, api.Exposure{What: x.what, Remedy: x.remedy})
		}
	}
	return all
}
