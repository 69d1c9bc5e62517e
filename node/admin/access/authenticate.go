package access

import (
	"context"
	"errors"
	"strings"

	"gatemesh/cluster"
	"gatemesh/node/api"
)

const (
	logInAgain = "log in again"
	makeToken  = "`gatemesh api-token create` creates a new one"
)

var (
	errNoLogin = api.Errorf(api.Unauthenticated, "log in, or send an API token", "you are not logged in")
	errEnded   = api.Errorf(api.Unauthenticated, logInAgain, "your login has ended")
)

// Authenticate implements [api.Authenticator].
func (m *Manager) Authenticate(_ context.Context, token string) (api.Caller, error) {
	if m.store.Outdated() {
		return api.Caller{}, api.Errorf(api.Unavailable, "use another gateway, and free space at this one",
			"this gateway's disk is full, and it cannot learn whether your login or API token was revoked")
	}
	id := cluster.GrantIDOf(token)
	if strings.HasPrefix(token, apiTokenPrefix) {
		return m.tokenHolder(id)
	}
	if !strings.HasPrefix(token, loginPrefix) {
		return api.Caller{}, errNoLogin
	}
	if c, ok := m.setupCaller(id); ok {
		return c, nil
	}
	g, err := m.store.Grant(cluster.GrantLogin, id)
	if err != nil {
		return api.Caller{}, orEnded(err)
	}
	c, err := m.callerOf(g)
	if err != nil {
		return api.Caller{}, err
	}
	if m.contacts.unreachableAfter(g.Created, m.cfg.Now()) {
		return api.Caller{}, api.Errorf(api.Unauthenticated, logInAgain,
			"another gateway has been unreachable for 10 minutes, so this gateway cannot know whether your login was revoked there")
	}
	return c, nil
}

// callerOf returns the caller that a login belongs to, or an *api.Error that says why the login is no longer valid.
func (m *Manager) callerOf(g cluster.Grant) (api.Caller, error) {
	c := api.Caller{
		ID: cluster.PersonID(g.Method, g.Person), Name: g.Name, Role: g.Role, Method: g.Method, Login: g.ID.String(), Expires: g.Expires,
	}
	switch {
	case m.expired(g):
		return c, api.Errorf(api.Unauthenticated, logInAgain, "your login has expired")
	case g.Void:
		return c, api.Errorf(api.Unauthenticated, logInAgain, "all logins have ended, because a gateway was evicted")
	case g.Method == api.ByPassword:
		u, err := m.store.User(g.Name)
		if err != nil || u.Seal != g.Seal || u.Suspended || u.Disabled {
			return c, orEnded(err)
		}
		required, err := m.store.RequiresTOTP(u.Role)
		if err != nil {
			return c, err
		}
		c.Role, c.TOTP, c.TOTPMissing, c.RecoveryCodes = u.Role, u.TOTP != "", required && u.TOTP == "", u.RecoveryCodes
	case g.Method == api.ByLDAP || g.Method == api.ByOIDC:
		c.Role = m.directoryRole(m.usableDirectory(), g)
	case g.Method == api.ByInvitation:
		id, _ := cluster.ParseGrantID(g.Person)
		i, err := m.store.Grant(cluster.GrantInvitation, id)
		if err != nil || i.SpentBy != c.Login || i.Void {
			return c, orEnded(err)
		}
	}
	if checkRole(c.Role, api.Roles) != nil { // the role may be from a newer version
		return c, errEnded
	}
	return c, nil
}

// orEnded returns err if it is a store failure, and errEnded if it is nil or ErrNotFound.
func orEnded(err error) error {
	if err != nil && !errors.Is(err, cluster.ErrNotFound) {
		return err
	}
	return errEnded
}

// tokenHolder authenticates an API token. Unlike a login, the token stays valid while another gateway is unreachable, because a
// program cannot log in again.
func (m *Manager) tokenHolder(id cluster.GrantID) (api.Caller, error) {
	g, err := m.store.Grant(cluster.GrantAPIToken, id)
	switch {
	case errors.Is(err, cluster.ErrNotFound):
		return api.Caller{}, api.Errorf(api.Unauthenticated, makeToken, "the API token is unknown, or was revoked")
	case err != nil:
		return api.Caller{}, err
	case g.Void:
		return api.Caller{}, api.Errorf(api.Unauthenticated, makeToken, "the API token is suspended, because a gateway was evicted")
	case m.expired(g):
		return api.Caller{}, api.Errorf(api.Unauthenticated, makeToken, "the API token has expired")
	}
	role, err := m.tokenRole(g)
	if err != nil {
		return api.Caller{}, err
	}
	return api.Caller{ID: id.String(), Name: g.Name, Role: role, Method: api.ByAPIToken, Login: id.String(), Expires: g.Expires}, nil
}
