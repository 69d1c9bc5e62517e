package access

import (
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"gatemesh/cluster"
	"gatemesh/node/api"
)

// Above these limits the oldest login is revoked. Refusing the newest instead would let anybody with a password lock others out.
const (
	maxPersonLogins = 10
	maxLogins       = 5000
)

// logIn stores a login with the configured lifetime.
func (m *Manager) logIn(ctx context.Context, g cluster.Grant) (api.NewLogin, error) {
	hours, err := m.intSetting(cluster.SettingLoginHours)
	if err != nil {
		return api.NewLogin{}, err
	}
	return m.storeLogin(ctx, g, newSecret(loginPrefix), time.Duration(hours)*time.Hour)
}

func (m *Manager) storeLogin(ctx context.Context, g cluster.Grant, token string, ttl time.Duration) (api.NewLogin, error) {
	g.Kind, g.Name, g.From = cluster.GrantLogin, strings.Map(printable, g.Name), api.CallerOf(ctx).Address.String()
	if err := m.writes.take(cluster.PersonID(g.Method, g.Person), loginWrites, m.cfg.Now()); err != nil {
		return api.NewLogin{}, err
	}
	ctx = actAs(ctx, g.Name, g.Method)
	m.granting.Lock()
	all, err := m.store.Grants(cluster.GrantLogin)
	if old := displaced(all, g); err == nil && len(old) > 0 {
		err = m.store.RevokeGrants(cluster.WithActor(ctx, cluster.Actor{Name: "gateway", Source: "too many logins"}), g.Kind, old...)
	}
	if err == nil {
		err = m.grant(ctx, &g, token, ttl)
	}
	m.granting.Unlock()
	if err != nil {
		return api.NewLogin{}, err
	}
	m.cfg.Log.Info("logged in", "name", g.Name, "method", g.Method, "role", g.Role, "from", g.From)
	m.cfg.Spread(ctx)
	c, err := m.Authenticate(ctx, token)
	return api.NewLogin{Caller: c, Token: token}, err
}

// actAs returns a context that attributes audit log entries to a caller who is logging in.
func actAs(ctx context.Context, name, method string) context.Context {
	return cluster.WithActor(ctx, cluster.Actor{Name: name, Source: method + " from " + api.CallerOf(ctx).Address.String()})
}

// displaced returns the logins that must be revoked to make room for next. all is sorted oldest first.
func displaced(all []cluster.Grant, next cluster.Grant) (ids []cluster.GrantID) {
	own, total := 1, 1
	for _, g := range slices.Backward(all) {
		same := g.Method == next.Method && g.Person == next.Person
		if total == maxLogins || same && own == maxPersonLogins {
			ids = append(ids, g.ID)
			continue
		}
		if total++; same {
			own++
		}
	}
	return ids[:min(len(ids), 100)] // after a partition there may be too many for one transaction
}

// LoginMethods implements [api.ShowLoginMethods].
func (m *Manager) LoginMethods(context.Context) (methods api.LoginMethods, err error) {
	d := m.usableDirectory()
	if methods.LDAP = d.LDAP != nil; d.OIDC != nil {
		methods.OIDC = d.OIDC.Name
	}
	methods.Setup, err = m.needsSetup()
	return methods, err
}

// LoginWithCode implements [api.Logins]. The codes cannot be guessed, so attempts are not rate-limited.
func (m *Manager) LoginWithCode(ctx context.Context, c api.LinkCode) (l api.NewLogin, err error) {
	if strings.HasPrefix(c.Code, invitationPrefix) {
		l, err = m.spendInvitation(ctx, c.Code)
	} else {
		l, err = m.spendSetupLink(ctx, c.Code)
	}
	if err != nil {
		m.cfg.Warn("link refused", "from", api.CallerOf(ctx).Address, "err", err)
	}
	return l, err
}

// ListLogins implements [api.ListLogins].
func (m *Manager) ListLogins(context.Context) ([]api.Login, error) {
	all, err := m.store.Grants(cluster.GrantLogin)
	out := []api.Login{}
	for _, g := range all {
		var ended *api.Error
		c, err := m.callerOf(g)
		if errors.As(err, &ended) {
			continue
		} else if err != nil {
			return nil, err
		}
		out = append(out, api.Login{
			ID: c.Login, Name: c.Name, Role: c.Role, Method: c.Method, Address: g.From,
			Created: g.Created.Truncate(time.Second), Expires: g.Expires,
		})
	}
	return out, err
}

// RevokeLogin implements [api.RevokeLogin].
func (m *Manager) RevokeLogin(ctx context.Context, ref string) error {
	if m.setup.logOut(ref) {
		return nil
	}
	return m.revoke(ctx, cluster.GrantLogin, ref, "login", "`gatemesh user logins`")
}

func (m *Manager) revoke(ctx context.Context, kind cluster.GrantKind, ref, what, lists string) error {
	all, err := m.store.Grants(kind)
	if err != nil {
		return err
	}
	g, err := find(all, ref, what, lists)
	if err != nil {
		return err
	}
	return m.store.RevokeGrants(ctx, kind, g.ID)
}

// CheckRole returns an *api.Error unless role is valid for a person.
func CheckRole(role string) error { return checkRole(role, api.Roles) }

func checkRole(role string, of []string) error {
	if !slices.Contains(of, role) {
		return api.Errorf(api.Invalid, "use one of "+strings.Join(of, ", "), "%.64q is not a valid role here", role)
	}
	return nil
}
