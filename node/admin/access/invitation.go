package access

import (
	"context"
	"errors"
	"time"

	"gatemesh/cluster"
	"gatemesh/node/api"
)

const (
	maxInvitations = 5000
	invitedTime    = time.Hour // time to add the device after opening the link
)

var errInvitation = api.Errorf(api.Unauthenticated, "ask the sender for a new invitation",
	"the invitation was used before, was revoked, or has expired")

// CreateInvitation implements [api.CreateInvitation] for the page at origin. It may return a *cluster.NameError or a
// *cluster.DetailError.
func (m *Manager) CreateInvitation(ctx context.Context, i api.NewInvitation, origin string) (api.Link, error) {
	ttl, err := lifetime(i.TTL, 3*day, 30*day)
	if err != nil {
		return api.Link{}, err
	}
	details, err := cluster.NormalDetails(i.Texts())
	if err != nil {
		return api.Link{}, err
	}
	if d, err := m.store.FindDevice(i.Device); err == nil && d.Name == i.Device {
		return api.Link{}, &cluster.ExistsError{Field: "name", Value: d.Name, ID: cluster.KeyString(d.Key)}
	}
	if err := m.registerOwner(ctx); err != nil {
		return api.Link{}, err
	}
	g := cluster.Grant{Kind: cluster.GrantInvitation, Name: i.Device, From: creator(ctx), Person: api.CallerOf(ctx).ID, Details: details}
	g.Role = api.CallerOf(ctx).Role
	code := newSecret(invitationPrefix)
	if err := m.grantNamed(ctx, &g, code, ttl, maxInvitations, "invitation"); err != nil {
		return api.Link{}, err
	}
	return api.Link{URL: origin + "/#/invite/" + code, Expires: g.Expires}, nil
}

// ListInvitations implements [api.ListInvitations].
func (m *Manager) ListInvitations(context.Context) ([]api.Invitation, error) {
	all, err := m.store.Grants(cluster.GrantInvitation)
	out := []api.Invitation{}
	for _, g := range all {
		if m.isOpen(g) {
			out = append(out, api.Invitation{
				ID: g.ID.String(), Device: g.Name, CreatedBy: g.From, Created: g.Created.Truncate(time.Second), Expires: g.Expires,
			})
		}
	}
	return out, err
}

// RevokeInvitation implements [api.RevokeInvitation]. It also ends the login for which the invitation was spent.
func (m *Manager) RevokeInvitation(ctx context.Context, ref string) error {
	return m.revoke(ctx, cluster.GrantInvitation, ref, "invitation", "`gatemesh device invitations`")
}

// spendInvitation redeems an invitation for a login, and records the login in the invitation. If two gateways do so
// concurrently, one write wins everywhere, and the other login becomes invalid once they have synchronised.
func (m *Manager) spendInvitation(ctx context.Context, code string) (api.NewLogin, error) {
	i, err := m.store.Grant(cluster.GrantInvitation, cluster.GrantIDOf(code))
	if errors.Is(err, cluster.ErrNotFound) || err == nil && !m.isOpen(i) {
		return api.NewLogin{}, errInvitation
	} else if err != nil {
		return api.NewLogin{}, err
	}
	token := newSecret(loginPrefix)
	ctx = actAs(context.WithoutCancel(ctx), i.Name, api.ByInvitation)
	err = m.store.ChangeGrant(ctx, i.Kind, i.ID, func(s *cluster.GrantState) error {
		if s.SpentBy != "" {
			return errInvitation
		}
		s.SpentBy = cluster.GrantIDOf(token).String()
		return nil
	})
	if errors.Is(err, cluster.ErrNotFound) {
		return api.NewLogin{}, errInvitation
	} else if err != nil {
		return api.NewLogin{}, err
	}
	g := cluster.Grant{Method: api.ByInvitation, Person: i.ID.String(), Name: i.Name, GrantState: cluster.GrantState{Role: api.RoleUser}}
	return m.storeLogin(ctx, g, token, invitedTime)
}

// invitationOf returns the invitation that the caller has redeemed.
func (m *Manager) invitationOf(c api.Caller) (cluster.Grant, error) {
	id, _ := cluster.ParseGrantID(c.Login)
	g, err := m.store.Grant(cluster.GrantLogin, id)
	if err == nil {
		id, _ = cluster.ParseGrantID(g.Person)
		g, err = m.store.Grant(cluster.GrantInvitation, id)
	}
	if err != nil || g.SpentBy != c.Login {
		return g, orEnded(err)
	}
	return g, nil
}
