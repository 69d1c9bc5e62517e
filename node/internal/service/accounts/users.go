package accounts

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"unicode/utf8"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/internal/fault"
	"gatemesh/node/api"
	"gatemesh/node/internal/access"
	"gatemesh/node/internal/rules"
	"gatemesh/node/internal/service/request"
)

// Limits on the length of a password, in bytes.
const (
	minPassword = 10
	maxPassword = 256
)

// ListUsers implements [api.ListUsers].
func (s *Service) ListUsers(context.Context) ([]api.User, error) {
	all, err := s.store.Users()
	if err != nil {
		return nil, err
	}
	return s.describeUsers(all...)
}

func (s *Service) describeUsers(users ...cluster.User) ([]api.User, error) {
	holdings, err := s.cfg.Access.OwnedResources()
	if err != nil {
		return nil, err
	}
	out := make([]api.User, 0, len(users))
	for _, u := range users {
		h := holdings[OwnerID(u)]
		devices := []string{}
		for _, key := range h.Devices {
			if d, err := s.store.Device(key); err == nil {
				devices = append(devices, d.Name)
			} else if !errors.Is(err, model.ErrNotFound) {
				return nil, err
			}
		}
		slices.Sort(devices)
		required := s.store.RequiresTOTP(u.Role)
		out = append(out, api.User{
			Name:          u.Name,
			Role:          u.Role,
			Created:       u.Created,
			TOTP:          u.TOTP != "",
			Disabled:      u.Disabled,
			TOTPMissing:   required && u.TOTP == "",
			RecoveryCodes: u.RecoveryCodes,
			Devices:       devices,
			Invitations:   len(h.Invitations),
			APITokens:     append([]string{}, h.APITokens...),
			JoinTokens:    len(h.JoinTokens),
			EnrolKeys:     h.EnrolKeys,
			ID:            OwnerID(u),
			Groups:        append([]string{}, u.Groups...),
		})
	}
	return out, nil
}

// ShowUser implements [api.ShowUser].
func (s *Service) ShowUser(_ context.Context, name string) (api.User, error) {
	u, err := s.store.User(name)
	if err != nil {
		return api.User{}, request.UserError(name, err)
	}
	described, err := s.describeUsers(u)
	if err != nil {
		return api.User{}, err
	}
	return described[0], nil
}

// OwnerID returns the ID by which devices name a user as their owner.
func OwnerID(u cluster.User) string { return cluster.PersonID(cluster.MethodPassword, u.ID) }

// AddUser implements [api.AddUser].
func (s *Service) AddUser(ctx context.Context, u api.NewUser) (api.User, error) {
	u.Role = cmp.Or(u.Role, api.RoleUser)
	if err := access.CheckRole(u.Role); err != nil {
		return api.User{}, err
	}
	v, err := s.newPassword(ctx, u.Password)
	if err != nil {
		return api.User{}, err
	}
	if err := request.Done(s.store.AddUser(request.Once(ctx), u.Name, u.Role, v, u.Groups...)); err != nil {
		return api.User{}, request.UserError(u.Name, err)
	}
	s.log.Info("user added", "user", u.Name, "role", u.Role)
	return s.ShowUser(ctx, u.Name)
}

// ChangeUser implements [api.ChangeUser].
func (s *Service) ChangeUser(ctx context.Context, name string, c api.UserChange) (api.User, error) {
	if err := request.CheckSameName("user", name, c.Name); err != nil {
		return api.User{}, err
	}
	if err := s.checkSamePassword(ctx, name, c.Password); err != nil {
		return api.User{}, request.UserError(name, err)
	}
	change := cluster.UserChange{Role: c.Role, Disabled: c.Disabled}
	change.GroupChange = cluster.GroupChange{Groups: c.Groups, Join: c.Join, Leave: c.Leave}
	if c.ResetTOTP {
		change.TOTP = new(string)
		_, err := s.store.User(name)
		if errors.Is(err, model.ErrNotFound) && c.Role == nil && c.Disabled == nil && change.GroupChange.IsZero() {
			return s.resetCodesOf(ctx, name)
		}
	}
	s.demoting.Lock()
	defer s.demoting.Unlock()
	err := request.DoOnce(ctx, s.store, func(ctx context.Context) error {
		if c.Role != nil && *c.Role != api.RoleAdmin {
			if err := access.CheckRole(*c.Role); err != nil {
				return err
			}
			if err := s.checkNotLastAdmin(ctx, name); err != nil {
				return err
			}
		}
		if c.Disabled != nil && *c.Disabled {
			if err := s.checkNotLastAdmin(ctx, name); err != nil {
				return err
			}
		}
		if !change.GroupChange.IsZero() {
			return s.changeGroups(ctx, name, change, c.Force)
		}
		return s.store.ChangeUser(ctx, name, change)
	})
	if err == nil && c.Disabled != nil {
		var u cluster.User
		if u, err = s.store.User(name); err == nil {
			err = s.cfg.Access.ApplyOwnerState(context.WithoutCancel(ctx), OwnerID(u))
		}
	}
	if err != nil {
		return api.User{}, request.UserError(name, err)
	}
	return s.ShowUser(ctx, name)
}

// checkSamePassword refuses a password other than the user's current password. A tool sends the first password with
// each update. Storing that password would make it valid again after it has leaked. No lock should be held, because
// hashing is slow.
func (s *Service) checkSamePassword(ctx context.Context, name string, password *string) error {
	if password == nil {
		return nil
	}
	if err := CheckPassword(*password); err != nil {
		return err
	}
	u, err := s.store.User(name)
	if err != nil {
		return err
	}
	if same, err := s.cfg.Access.ComparePassword(ctx, u, *password); err != nil || same {
		return err
	}
	s.cfg.Audit.Record(context.WithoutCancel(ctx), "refuse password", "user "+u.Name) // the answer has tested a guess
	return fault.Errorf(fault.Invalid, "omit the password, or set it with PUT /api/v1/users/NAME/password",
		"an update cannot change the password of %s", name)
}

// changeGroups writes a change that includes groups. It refuses groups that would break an expectation or, unless force
// is set, lock the caller out.
func (s *Service) changeGroups(ctx context.Context, name string, c cluster.UserChange, force bool) error {
	u, err := s.store.User(name)
	if err != nil {
		return err
	}
	for _, group := range c.Leave {
		if !slices.Contains(u.Groups, group) { // a mistyped name must not look like a revocation
			return fault.Errorf(fault.NotFound, api.DidYouMean(group, u.Groups, "nothing was changed"),
				"%s is not in the local group %.70q", name, group)
		}
	}
	after := model.Person{
		ID:       OwnerID(u),
		Source:   model.SourceLocal,
		Name:     name,
		Disabled: *cmp.Or(c.Disabled, &u.Disabled),
	}
	if after.Groups, err = c.Apply(u.Groups); err != nil {
		return err
	}
	simulate := func(state rules.State) rules.State { return state.WithPerson(after) }
	write := s.cfg.Rulebook.Reporting(ctx, simulate, func() error { return s.store.ChangeUser(ctx, name, c) })
	return s.cfg.Rulebook.KeepingExpectations(ctx, force, simulate, write)
}

// RenewRecoveryCodes implements [api.RenewRecoveryCodes].
func (s *Service) RenewRecoveryCodes(ctx context.Context, name string) (api.RecoveryCodes, error) {
	codes, err := s.cfg.Access.RenewRecoveryCodes(ctx, name)
	return codes, request.UserError(name, err)
}

// checkNotLastAdmin prevents a web or API user from removing the last administrator. Only local administrators are
// counted, not directory users, because their server may be down. s.demoting must be held.
func (s *Service) checkNotLastAdmin(ctx context.Context, name string) error {
	users, err := s.store.Users()
	admins := slices.DeleteFunc(users, func(u cluster.User) bool { return !access.IsAdmin(u) })
	if api.CallerOf(ctx).Role != "" && len(admins) == 1 && admins[0].Name == name {
		return fault.Errorf(fault.Invalid, "add another administrator first, or run the command on a gateway's machine",
			"%s is the last administrator", name)
	}
	return err
}

// SetPassword implements [api.SetPassword].
func (s *Service) SetPassword(ctx context.Context, name string, p api.Password) error {
	v, err := s.newPassword(ctx, p.Password)
	if err != nil {
		return err
	}
	return request.UserError(name, request.Done(s.store.SetPassword(request.Once(ctx), name, v)))
}

// RemoveUser implements [api.RemoveUser].
func (s *Service) RemoveUser(ctx context.Context, name string) error {
	s.demoting.Lock()
	defer s.demoting.Unlock()
	var removed cluster.User
	err := request.DoOnce(ctx, s.store, func(ctx context.Context) (err error) {
		if err := s.checkNotLastAdmin(ctx, name); err != nil {
			return err
		}
		if removed, err = s.store.User(name); err != nil {
			return err
		}
		return s.store.RemoveUser(ctx, name)
	})
	if err != nil || removed.ID == "" { // the ID is empty if this is a retry of a completed request
		return request.UserError(name, err)
	}
	return s.cfg.Access.ApplyOwnerState(context.WithoutCancel(ctx), OwnerID(removed))
}

// newPassword validates a password and returns its hash.
func (s *Service) newPassword(ctx context.Context, password string) (string, error) {
	if err := CheckPassword(password); err != nil {
		return "", err
	}
	return access.HashPassword(ctx, password)
}

// CheckPassword returns a *fault.Error if a text cannot be a user's password.
func CheckPassword(password string) error {
	if len(password) < minPassword || len(password) > maxPassword || !utf8.ValidString(password) {
		return fault.Errorf(fault.Invalid, "use 10 to 256 bytes; a sentence makes a good password",
			"the password is too short, too long or not UTF-8")
	}
	return nil
}

// LockAdmins keeps other requests from demoting or removing an administrator, until unlock is called.
func (s *Service) LockAdmins() (unlock func()) {
	s.demoting.Lock()
	return s.demoting.Unlock
}
