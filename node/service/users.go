package service

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"unicode/utf8"

	"gatemesh/cluster"
	"gatemesh/node/access"
	"gatemesh/node/api"
	"gatemesh/node/membership"
)

// A password's length, in bytes.
const (
	minPassword = 10
	maxPassword = 256
)

// ListUsers implements [api.Users].
func (s *Service) ListUsers(context.Context) ([]api.User, error) {
	if _, err := s.started(); err != nil {
		return nil, err
	}
	all, err := s.store.Users()
	out := make([]api.User, 0, len(all))
	for _, u := range all {
		out = append(out, userOf(u))
	}
	return out, err
}

func userOf(u cluster.User) api.User {
	return api.User{Name: u.Name, Role: u.Role, Created: u.Created, TOTP: u.TOTP != ""}
}

// AddUser implements [api.Users].
func (s *Service) AddUser(ctx context.Context, u api.NewUser) (api.User, error) {
	u.Role = cmp.Or(u.Role, api.RoleAdmin)
	if err := access.CheckRole(u.Role); err != nil {
		return api.User{}, err
	}
	v, err := s.newPassword(ctx, u.Password)
	if err != nil {
		return api.User{}, err
	}
	if err := done(s.store.AddUser(once(ctx, 0), u.Name, u.Role, v)); err != nil {
		return api.User{}, userError(u.Name, err)
	}
	s.log.Info("user added", "user", u.Name, "role", u.Role)
	added, err := s.store.User(u.Name)
	return userOf(added), err
}

// ChangeUser implements [api.Accounts].
func (s *Service) ChangeUser(ctx context.Context, name string, c api.UserChange) (api.User, error) {
	change := cluster.UserChange{Role: c.Role}
	if c.ResetTOTP {
		change.TOTP = new(string)
	}
	s.demoting.Lock()
	defer s.demoting.Unlock()
	err := s.doOnce(ctx, func(ctx context.Context) error {
		if c.Role != nil && *c.Role != api.RoleAdmin {
			if err := cmp.Or(access.CheckRole(*c.Role), s.checkNotLastAdmin(ctx, name)); err != nil {
				return err
			}
		}
		return s.store.ChangeUser(ctx, name, change)
	})
	if err != nil {
		return api.User{}, userError(name, err)
	}
	u, err := s.store.User(name)
	return userOf(u), userError(name, err)
}

// checkNotLastAdmin keeps the web page from locking everybody out of itself. People of a directory do not count, since its
// server may be down. s.demoting is held.
func (s *Service) checkNotLastAdmin(ctx context.Context, name string) error {
	users, err := s.store.Users()
	admins := slices.DeleteFunc(users, func(u cluster.User) bool { return !access.IsAdmin(u) })
	if api.CallerOf(ctx).Role != "" && len(admins) == 1 && admins[0].Name == name {
		return api.Errorf(api.Invalid, "add another first, or run the command on a gateway's machine", "%s is the last administrator", name)
	}
	return err
}

// SetPassword implements [api.Users].
func (s *Service) SetPassword(ctx context.Context, name string, p api.Password) error {
	v, err := s.newPassword(ctx, p.Password)
	if err != nil {
		return err
	}
	return userError(name, done(s.store.SetPassword(once(ctx, 0), name, v)))
}

// RemoveUser implements [api.Users].
func (s *Service) RemoveUser(ctx context.Context, name string) error {
	s.demoting.Lock()
	defer s.demoting.Unlock()
	return userError(name, s.doOnce(ctx, func(ctx context.Context) error {
		if err := s.checkNotLastAdmin(ctx, name); err != nil {
			return err
		}
		return s.store.RemoveUser(ctx, name)
	}))
}

// newPassword returns what the store keeps of a password.
func (s *Service) newPassword(ctx context.Context, password string) (string, error) {
	if _, err := s.started(); err != nil {
		return "", err
	}
	if err := checkPassword(password); err != nil {
		return "", err
	}
	return membership.HashPassword(ctx, password)
}

func checkPassword(password string) error {
	if len(password) < minPassword || len(password) > maxPassword || !utf8.ValidString(password) {
		return api.Errorf(api.Invalid, "choose one of 10 to 256 bytes; a sentence is a good one", "that cannot be a password")
	}
	return nil
}

func userError(name string, err error) error {
	var exists *cluster.ExistsError
	switch {
	case errors.Is(err, cluster.ErrNotFound):
		return api.Errorf(api.NotFound, "`gatemesh user list` lists them", "no user is called %q", name)
	case errors.As(err, &exists):
		return api.Errorf(api.Exists, "`gatemesh user password NAME` gives it another password", "%v", err)
	}
	return deviceError(name, err)
}
