package access

import (
	"context"
	"errors"

	"gatemesh/cluster"
	"gatemesh/node/api"
	"gatemesh/node/membership"
)

// maxTyped is the maximum length of a name or a password, in bytes.
const maxTyped = 256

var errWrongPassword = api.Errorf(api.Unauthenticated,
	"an administrator can set a user's password: `gatemesh user password NAME`", "wrong name or password")

// Login implements [api.Logins]. The name of a local user is never looked up in the directory.
func (m *Manager) Login(ctx context.Context, c api.Credentials) (l api.NewLogin, err error) {
	if c.Name == "" || c.Password == "" || max(len(c.Name), len(c.Password)) > maxTyped {
		return l, errWrongPassword
	}
	u, err := m.store.User(c.Name)
	if err != nil && !errors.Is(err, cluster.ErrNotFound) {
		return l, err
	}
	who := attempt{name: c.Name, host: membership.HostOf(api.CallerOf(ctx).Address)}
	if m.knowsBrowser(c.Browser, c.Name, u.ID) {
		who.browser = c.Browser
	}
	if d := m.usableDirectory(); u.Name == "" && d.LDAP != nil {
		l, err = m.logInByLDAP(ctx, d, who, c)
	} else {
		l, err = m.logInUser(ctx, who, u, c)
	}
	if err == nil {
		l.Browser = m.markBrowser(c.Name, u.ID)
	} else if !errors.Is(err, errNoCode) {
		m.cfg.Warn("login refused", "user", u.Name, "from", who.host, "err", err) // logs no unknown name: it may be a password
	}
	return l, err
}

// logInUser logs in a local user. It takes the same time for the zero User, so timing does not reveal which names exist.
func (m *Manager) logInUser(ctx context.Context, who attempt, u cluster.User, c api.Credentials) (api.NewLogin, error) {
	if err := m.checkPassword(ctx, who, u, c.Password); err != nil {
		return api.NewLogin{}, err
	}
	if u.Disabled {
		return api.NewLogin{}, api.Errorf(api.Forbidden, "an administrator can enable it: `gatemesh user enable "+u.Name+"`", "your account is disabled")
	}
	if u.Stale { // else whoever holds the evicted gateway could read the new cluster key
		return api.NewLogin{}, api.Errorf(api.Forbidden, "an administrator sets a new one; at a gateway: `gatemesh user password "+u.Name+"`",
			"your password is older than the last eviction, so the evicted gateway may know it")
	}
	if err := m.writes.check(cluster.PersonID(api.ByPassword, u.ID), loginWrites, m.cfg.Now()); err != nil {
		return api.NewLogin{}, err
	}
	if err := m.checkCode(ctx, u, c.Code, who.browser != ""); err != nil { // last, because it consumes the code
		return api.NewLogin{}, err
	}
	state := cluster.GrantState{Role: u.Role, Seal: u.Seal}
	return m.logIn(ctx, cluster.Grant{Method: api.ByPassword, Person: u.ID, Name: u.Name, GrantState: state})
}

func (m *Manager) checkPassword(ctx context.Context, who attempt, u cluster.User, password string) error {
	if u.Suspended {
		u.Verifier = ""
	}
	return m.limits.try(ctx, who, m.limits.hashes, func() error {
		ok, err := membership.CheckPassword(ctx, u.Verifier, password)
		if err == nil && !ok {
			return errWrongPassword
		}
		return err
	})
}

// self returns the caller's local user record.
func (m *Manager) self(ctx context.Context) (cluster.User, error) {
	c := api.CallerOf(ctx)
	if c.Method != api.ByPassword {
		return cluster.User{}, api.Errorf(api.Invalid, "change a directory account in the directory", "the cluster stores no password for your account")
	}
	u, err := m.store.User(c.Name)
	if err != nil || cluster.PersonID(c.Method, u.ID) != c.ID {
		return u, orEnded(err)
	}
	return u, nil
}

// confirmSelf is like self, but also verifies the caller's password.
func (m *Manager) confirmSelf(ctx context.Context, password string) (cluster.User, error) {
	u, err := m.self(ctx)
	if err != nil {
		return u, err
	}
	c := api.CallerOf(ctx)
	if err := m.writes.take(c.ID, changeWrites, m.cfg.Now()); err != nil {
		return u, err
	}
	err = m.checkPassword(ctx, attempt{name: u.Name, host: membership.HostOf(c.Address), browser: c.Login}, u, password)
	if errors.Is(err, errWrongPassword) { // not Unauthenticated: the login is still valid
		m.cfg.Warn("change of an account refused: wrong password", "user", u.Name, "from", c.Address)
		err = api.Errorf(api.Invalid, "enter the password that you logged in with", "the password is wrong")
	}
	return u, err
}

// changeSelf updates the caller's user record, which invalidates their other logins.
func (m *Manager) changeSelf(ctx context.Context, change cluster.UserChange) error {
	c := api.CallerOf(ctx)
	change.By, _ = cluster.ParseGrantID(c.Login)
	if err := m.store.ChangeUser(ctx, c.Name, change); err != nil {
		return orEnded(err)
	}
	return nil
}

// ChangeOwnPassword implements [api.ChangeOwnPassword], for a new password that is acceptable.
func (m *Manager) ChangeOwnPassword(ctx context.Context, c api.PasswordChange) error {
	u, err := m.confirmSelf(ctx, c.Old)
	if err != nil {
		return err
	}
	var hash string
	err = m.limits.hashes.do(ctx, m.limits.rank(attempt{name: u.Name, browser: u.ID}), func() (err error) {
		hash, err = membership.HashPassword(ctx, c.New)
		return err
	})
	if err != nil {
		return err
	}
	return m.changeSelf(ctx, cluster.UserChange{Verifier: &hash})
}
