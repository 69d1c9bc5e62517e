package service

import (
	"context"
	"slices"
	"sync"

	"gatemesh/cluster"
	"gatemesh/node/admin/directory"
	"gatemesh/node/api"
)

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
		return nil, api.Errorf(api.Invalid, "`gatemesh directory ldap` or `gatemesh directory oidc` sets one", "there is no directory to test")
	case t.Person != "" && d.LDAP == nil:
		return nil, api.Errorf(api.Invalid, "have the person log in", "looking up a person requires an LDAP directory")
	case len(t.Person) > maxPassword:
		return nil, api.Errorf(api.Invalid, "", "the person's name is too long")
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

// BeginOpenID implements [api.OpenIDLogins].
func (s *Service) BeginOpenID(ctx context.Context) (api.OpenIDStart, error) {
	return s.cfg.Access.BeginOpenID(ctx)
}

// FinishOpenID implements [api.OpenIDLogins].
func (s *Service) FinishOpenID(ctx context.Context, back api.OpenIDCallback) (api.NewLogin, error) {
	return s.logins.count(s.cfg.Access.FinishOpenID(ctx, back))
}

// directoryExposure returns the directory secrets that an evicted gateway knows. Removed settings count too, because that
// gateway may have removed them.
func (s *Service) directoryExposure() (all []api.Exposure, err error) {
	for _, x := range []struct{ setting, what, remedy string }{
		{
			cluster.SettingLDAP, "bind password of the LDAP server, and passwords that people have typed at that gateway",
			"change them on the LDAP server, then `gatemesh directory ldap --bind-password file:PATH`",
		},
		{
			cluster.SettingOIDC, "client secret and refresh tokens of the OpenID provider",
			"revoke all refresh tokens of this client and replace the secret there, then `gatemesh directory oidc --client-secret file:PATH`",
		},
	} {
		_, written, err := s.store.Setting(x.setting)
		if err != nil {
			return nil, err
		}
		if written {
			all = append(all, api.Exposure{What: x.what, Remedy: x.remedy})
		}
	}
	return all, nil
}
