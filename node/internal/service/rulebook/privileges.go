package rulebook

import (
	"context"
	"fmt"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/node/api"
	"gatemesh/node/internal/access"
	"gatemesh/node/internal/rules"
)

type rightsKey struct{}

// WithRights returns a context whose writes have the given rights instead of the caller's role.
func WithRights(ctx context.Context, r rules.Rights) context.Context {
	return context.WithValue(ctx, rightsKey{}, r)
}

// OwnRights returns the rights with which the caller writes a device of their own: those of the role user, or of the
// creator of the caller's invitation.
func OwnRights(ctx context.Context, own access.OwnDevices) rules.Rights {
	if own.Invited != "" {
		return rules.Rights{Role: own.InviterRole}
	}
	return rules.Rights{Role: api.RoleUser, Owner: api.CallerOf(ctx).ID}
}

// PrivilegesOf returns the privileges of a request, or nil for an administrator and on the control socket.
func (s *Service) PrivilegesOf(ctx context.Context) (*rules.Privileges, error) {
	r, ok := ctx.Value(rightsKey{}).(rules.Rights)
	if !ok {
		r.Role = api.CallerOf(ctx).Role
	}
	if rules.IsUnlimited(r.Role) {
		return nil, nil
	}
	c, err := s.Current()
	if err != nil {
		return nil, err
	}
	text := s.store.AdminSetting(model.SettingTagRoles)
	isNamed, err := s.store.NamedByRules()
	if err != nil {
		return nil, err
	}
	tagRoles, err := model.ParseTagRoles(text)
	if err != nil {
		return nil, fmt.Errorf("setting %s: %w", model.SettingTagRoles, err)
	}
	return &rules.Privileges{
		Rights:   r,
		Compiled: c,
		Named:    rules.EndsOf(c.Rules),
		TagRoles: tagRoles,
		IsNamed:  isNamed,
		IsAdmin:  s.cfg.Access.IsAdministrator,
	}, nil
}

// authorOf is the function for [cluster.Store.SetAuthors]. If the privileges cannot be read, devices can only be
// disabled and removed.
func (s *Service) authorOf(ctx context.Context) cluster.Author {
	switch p, err := s.PrivilegesOf(ctx); {
	case err != nil:
		return cluster.Author{MayWrite: func(_, _ model.Device) error { return err }}
	case p != nil:
		return cluster.Author{NameSource: cluster.NamedByPerson, MayWrite: p.MayWrite}
	}
	return cluster.Author{}
}

// CheckAhead returns the error with which the store would refuse a later write of the devices. It is for requests that
// write no device themselves, but prepare such a write.
func (s *Service) CheckAhead(ctx context.Context, action string, devices ...model.Device) error {
	p, err := s.PrivilegesOf(ctx)
	for i := 0; err == nil && i < len(devices); i++ {
		err = p.MayHaveMade(action, devices[i])
	}
	return err
}
