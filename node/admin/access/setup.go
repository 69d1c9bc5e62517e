package access

import (
	"context"
	"slices"
	"sync"
	"time"

	"gatemesh/cluster"
	"gatemesh/node/api"
)

// setup holds the setup link or, once the link is redeemed, the resulting login. Both exist only in this gateway's memory.
type setup struct {
	mu      sync.Mutex      // guards the fields below
	id      cluster.GrantID // hash of the link's code or of the login's token
	spent   bool
	expires time.Time // zero if there is no link and no login
}

var errHasAdmin = api.Errorf(api.Exists,
	"log in; `gatemesh user password NAME` replaces a lost password, and `gatemesh user add NAME` adds an administrator",
	"the cluster is set up: it has an administrator")

// IsAdmin reports whether a user can log in as an administrator.
func IsAdmin(u cluster.User) bool { return u.Role == api.RoleAdmin && !u.Suspended && !u.Disabled }

// needsSetup reports whether nobody can log in as an administrator.
func (m *Manager) needsSetup() (bool, error) {
	users, err := m.store.Users()
	if err != nil || slices.ContainsFunc(users, IsAdmin) {
		return false, err
	}
	d, err := m.Directory()
	return err == nil && !m.hasAdminGroup(d), err
}

// endSetupIfDone permanently invalidates the setup link and its login if an administrator exists. It reports whether either is
// still valid.
func (m *Manager) endSetupIfDone() (valid bool) {
	s := &m.setup
	s.mu.Lock()
	defer s.mu.Unlock()
	if !m.cfg.Now().Before(s.expires) {
		return false
	}
	if needed, _ := m.needsSetup(); !needed { // also on error: fail closed
		s.expires = time.Time{}
	}
	return !s.expires.IsZero()
}

// SetupLink implements [api.SetupLink] for the page at origin.
func (m *Manager) SetupLink(ctx context.Context, origin string) (api.Link, error) {
	if needed, err := m.needsSetup(); err != nil {
		return api.Link{}, err
	} else if !needed {
		return api.Link{}, errHasAdmin
	}
	if err := m.store.RecordAudit(ctx, "add", "setup link"); err != nil {
		return api.Link{}, err
	}
	s, code := &m.setup, newSecret(setupPrefix)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.id, s.spent, s.expires = cluster.GrantIDOf(code), false, m.setupEnd()
	return api.Link{URL: origin + "/#/setup/" + code, Expires: s.expires}, nil
}

func (m *Manager) setupEnd() time.Time {
	return m.cfg.Now().Add(api.SetupTime).UTC().Truncate(time.Second)
}

func (m *Manager) spendSetupLink(ctx context.Context, code string) (api.NewLogin, error) {
	token := newSecret(loginPrefix)
	if !m.endSetupIfDone() || !m.setup.spend(cluster.GrantIDOf(code), cluster.GrantIDOf(token), m.setupEnd()) {
		return api.NewLogin{}, api.Errorf(api.Unauthenticated,
			"log in, or run `gatemesh setup-link` on the gateway's machine for another", "the link was used before, or has expired")
	}
	if err := m.store.RecordAudit(actAs(ctx, "setup", api.BySetupLink), "log in", "setup link"); err != nil {
		return api.NewLogin{}, err
	}
	m.cfg.Log.Info("setup link used", "from", api.CallerOf(ctx).Address)
	c, err := m.Authenticate(ctx, token)
	return api.NewLogin{Caller: c, Token: token}, err
}

func (s *setup) spend(code, login cluster.GrantID, until time.Time) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.spent || s.id != code || s.expires.IsZero() {
		return false
	}
	s.id, s.spent, s.expires = login, true, until
	return true
}

// setupCaller returns the setup caller if id identifies the login created from the setup link.
func (m *Manager) setupCaller(id cluster.GrantID) (api.Caller, bool) {
	s := &m.setup
	s.mu.Lock()
	is, expires := s.spent && s.id == id, s.expires
	s.mu.Unlock()
	if !is || !m.endSetupIfDone() {
		return api.Caller{}, false
	}
	return api.Caller{ID: id.String(), Name: "setup", Role: api.RoleAdmin, Method: api.BySetupLink, Login: id.String(), Expires: expires}, true
}

// logOut invalidates the setup login if ref is its ID, and reports whether it was.
func (s *setup) logOut(ref string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	is := s.spent && s.id.String() == ref
	if is {
		s.expires = time.Time{}
	}
	return is
}
