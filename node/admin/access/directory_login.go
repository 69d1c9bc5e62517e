package access

import (
	"context"
	"encoding/json"
	"errors"
	"time"

	"gatemesh/cluster"
	"gatemesh/node/admin/directory"
	"gatemesh/node/api"
	"gatemesh/node/membership"
)

// uncheckedLogin is the lifetime of a login that cannot be rechecked with its directory.
const uncheckedLogin = time.Hour

// directoryStatus is what a directory last reported about a person. It is stored as JSON in the Secret of the person's login.
type directoryStatus struct {
	Source string   `json:"source"`
	Groups []string `json:"groups"`
	Handle string   `json:"handle"`
	// Failures counts the rounds that ended with directory.ErrUnconfirmed since the last successful recheck.
	Failures int `json:"failures,omitempty"`
}

func directoryStatusOf(g cluster.Grant) (s directoryStatus) {
	_ = json.Unmarshal(g.Secret, &s) // on error Source stays empty, which yields no role
	return s
}

func (s directoryStatus) encode() []byte {
	b, _ := json.Marshal(s) // cannot fail
	return b
}

// directoryRole returns the role of a login under the current settings, or "" for none.
func (m *Manager) directoryRole(d api.Directory, g cluster.Grant) string {
	s := directoryStatusOf(g)
	if from, roles := m.serverOf(d, g.Method); from != nil && from.Source() == s.Source {
		return directory.Role(roles, s.Groups)
	}
	return ""
}

// admit creates a login for a person whom a directory has authenticated.
func (m *Manager) admit(ctx context.Context, d api.Directory, method string, p directory.Person) (l api.NewLogin, err error) {
	from, roles := m.serverOf(d, method)
	g := cluster.Grant{Method: method, Person: p.ID, Name: p.Name}
	g.Role, g.Secret = directory.Role(roles, p.Groups), directoryStatus{Source: from.Source(), Groups: p.Groups, Handle: p.Handle}.encode()
	if p.Handle == "" {
		l, err = m.storeLogin(ctx, g, newSecret(loginPrefix), uncheckedLogin)
	} else {
		l, err = m.logIn(ctx, g)
	}
	if err != nil {
		return l, err
	}
	return l, m.renewOwner(ctx, l.Caller)
}

func (m *Manager) logInByLDAP(ctx context.Context, d api.Directory, who attempt, c api.Credentials) (api.NewLogin, error) {
	var p directory.Person
	err := m.limits.try(ctx, who, m.limits.directory, func() (err error) {
		p, err = m.askLDAP(ctx, m.LDAP(*d.LDAP), who, c)
		return err
	})
	if err != nil {
		return api.NewLogin{}, err
	}
	return m.admit(ctx, d, api.ByLDAP, p)
}

// askLDAP checks a password with the LDAP server. It also counts failures per LDAP entry: otherwise a client could get more
// attempts by varying the spelling of a name, and the server would lock the account.
func (m *Manager) askLDAP(ctx context.Context, l directory.LDAP, who attempt, c api.Credentials) (directory.Person, error) {
	var counted string
	// Ignore cancellation, so that a client cannot avoid the failure count by disconnecting after the server has seen the
	// password.
	p, err := l.Login(context.WithoutCancel(ctx), c.Name, c.Password, func(id string) bool {
		for _, source := range []string{who.browser, who.host} {
			if source != "" && m.limits.entries.Begin(source+" "+id, m.cfg.Now()) == 0 {
				counted = source + " " + id
				return true
			}
		}
		return false
	})
	wrong := errors.Is(err, directory.ErrWrongPassword)
	if !errors.Is(err, directory.ErrNotAsked) {
		m.noteFault(context.WithoutCancel(ctx), api.ByLDAP, err)
	}
	switch {
	case wrong:
		m.cfg.Warn("LDAP login refused", "from", who.host, "err", err)
		return p, errWrongPassword
	case counted != "" && err == nil:
		m.limits.entries.Succeed(counted)
	case counted != "":
		m.limits.entries.Cancel(counted)
	}
	return p, err
}

// askProvider runs a request to the OpenID provider through a queue, since unauthenticated clients can trigger it.
func (m *Manager) askProvider(ctx context.Context, ask func(directory.OpenID) error) (api.Directory, error) {
	d := m.usableDirectory()
	if d.OIDC == nil {
		return d, api.Errorf(api.NotFound, "log in with name and password", "the cluster has no OpenID provider")
	}
	who := attempt{host: membership.HostOf(api.CallerOf(ctx).Address)}
	err := m.limits.provider.do(ctx, m.limits.rank(who), func() error { return ask(m.OpenID(*d.OIDC)) })
	if err != nil {
		m.cfg.Warn("OpenID login refused", "from", who.host, "err", err)
	}
	return d, err
}

// BeginOpenID implements [api.OpenIDLogins].
func (m *Manager) BeginOpenID(ctx context.Context) (start api.OpenIDStart, err error) {
	_, err = m.askProvider(ctx, func(o directory.OpenID) error {
		if start, err = o.Begin(ctx, api.CallerOf(ctx).Origin); err != nil {
			m.noteFault(ctx, api.ByOIDC, err)
		}
		return err
	})
	return start, err
}

// FinishOpenID implements [api.OpenIDLogins]. Provider faults are logged but not recorded, because a forged callback can cause
// one.
func (m *Manager) FinishOpenID(ctx context.Context, back api.OpenIDCallback) (api.NewLogin, error) {
	var p directory.Person
	d, err := m.askProvider(ctx, func(o directory.OpenID) (err error) {
		p, err = o.Finish(ctx, api.CallerOf(ctx).Origin, back)
		return err
	})
	if err != nil {
		return api.NewLogin{}, err
	}
	m.noteFault(ctx, api.ByOIDC, nil)
	return m.admit(ctx, d, api.ByOIDC, p)
}
