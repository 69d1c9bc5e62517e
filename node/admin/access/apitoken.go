package access

import (
	"cmp"
	"context"
	"slices"
	"time"

	"gatemesh/cluster"
	"gatemesh/node/admin/directory"
	"gatemesh/node/api"
)

const maxAPITokens = 1000

// CreateAPIToken implements [api.CreateAPIToken]. It may return a *cluster.NameError.
func (m *Manager) CreateAPIToken(ctx context.Context, t api.NewAPIToken) (out api.MintedAPIToken, err error) {
	if err := checkRole(t.Role, []string{api.RoleAdmin, api.RoleOperator, api.RoleViewer}); err != nil {
		return out, err
	}
	ttl, err := lifetime(t.TTL, 90*day, 3650*day)
	if err != nil {
		return out, err
	}
	g := cluster.Grant{Kind: cluster.GrantAPIToken, Name: t.Name, From: creator(ctx), GrantState: cluster.GrantState{Role: t.Role}}
	if g.Person, err = m.Maker(ctx); err != nil {
		return out, err
	}
	secret := newSecret(apiTokenPrefix)
	if err := m.grantNamed(ctx, &g, secret, ttl, maxAPITokens, "API token"); err != nil {
		return out, err
	}
	m.cfg.Log.Info("API token created", "name", g.Name, "role", g.Role, "id", g.ID)
	return api.MintedAPIToken{APIToken: m.apiToken(g), Secret: secret}, nil
}

// Maker returns the ID of the person who is creating an API token or a join token, directly or through an API token, or "" if
// there is no such person.
func (m *Manager) Maker(ctx context.Context) (string, error) {
	c := api.CallerOf(ctx)
	if c.Method != api.ByAPIToken {
		return c.ID, m.registerOwner(ctx)
	}
	id, _ := cluster.ParseGrantID(c.Login)
	parent, err := m.store.Grant(cluster.GrantAPIToken, id)
	if err != nil {
		return "", orEnded(err)
	}
	return parent.Person, nil
}

// tokenRole returns the effective role of an API token, which never exceeds its creator's current role. If no role remains, the
// error is an *api.Error.
func (m *Manager) tokenRole(g cluster.Grant) (string, error) {
	if g.Person == "" {
		return g.Role, nil
	}
	o, err := m.store.Owner(g.Person)
	switch {
	case err != nil:
		return "", err
	case o.ID == "": // created with the setup link
		return g.Role, nil
	case o.Disabled:
		return "", api.Errorf(api.Unauthenticated, makeToken, "the API token is suspended, because its creator %s is disabled or removed", o.Name)
	}
	makerRole, err := m.ownerRole(o)
	switch {
	case err != nil:
		return "", err
	case makerRole == api.RoleAdmin || makerRole == g.Role:
		return g.Role, nil
	case g.Role == api.RoleAdmin && (makerRole == api.RoleOperator || makerRole == api.RoleViewer):
		return makerRole, nil
	}
	return "", api.Errorf(api.Unauthenticated, makeToken, "the API token is suspended, because its creator %s no longer has the role %s",
		o.Name, g.Role)
}

// ownerRole returns a person's current role, or "" for none. For a directory account, the role follows from the groups that the
// directory last reported.
func (m *Manager) ownerRole(o cluster.Owner) (string, error) {
	if o.Method == cluster.MethodPassword {
		u, err := m.store.User(o.Name)
		return u.Role, err
	}
	_, roles := m.serverOf(m.usableDirectory(), o.Method)
	return directory.Role(roles, ownerStateOf(o).Groups), nil
}

// CheckAPITokenMakers warns about API tokens that are suspended because their creator was demoted, disabled or removed. Programs
// may still depend on them.
func (m *Manager) CheckAPITokenMakers() []api.Check {
	all, _ := m.store.Grants(cluster.GrantAPIToken) // other checks report store errors
	var names []string
	for _, g := range all {
		if _, err := m.tokenRole(g); err != nil && m.isOpen(g) {
			o, _ := m.store.Owner(g.Person)
			names = append(names, g.Name+" ("+o.Name+")")
		}
	}
	if len(names) == 0 {
		return nil
	}
	return []api.Check{{
		Name: "token makers", Result: api.Warn,
		Text: "these API tokens are suspended, because their creators are demoted, disabled or removed: " + someNames(names),
		Hint: "`gatemesh api-token revoke NAME`, and create new ones for the programs that are still needed",
	}}
}

// grantNamed stores a grant, unless there are too many of its kind or a usable grant has the same name. An unusable grant with
// that name is replaced.
func (m *Manager) grantNamed(ctx context.Context, g *cluster.Grant, secret string, ttl time.Duration, most int, what string) error {
	defer m.cfg.Spread(ctx)
	m.granting.Lock()
	defer m.granting.Unlock()
	all, err := m.store.Grants(g.Kind)
	if err != nil {
		return err
	}
	switch i := slices.IndexFunc(all, func(o cluster.Grant) bool { return o.Name == g.Name }); {
	case i >= 0 && m.isOpen(all[i]):
		return api.Errorf(api.Exists, "choose another name, or revoke that one first", "there is an %s %q already", what, g.Name)
	case i >= 0:
		if err := m.store.RevokeGrants(ctx, g.Kind, all[i].ID); err != nil {
			return err
		}
	case len(all) >= most:
		return api.Errorf(api.Unavailable, "revoke some", "there are %d %ss, which is the maximum", len(all), what)
	}
	return m.grant(ctx, g, secret, ttl)
}

// isOpen reports whether the secret of an API token, an invitation or an enrol key can still be used.
func (m *Manager) isOpen(g cluster.Grant) bool {
	return !g.Void && !m.expired(g) && g.SpentBy == "" && (g.Kind != cluster.GrantEnrolKey || g.Used < g.Enrol.Uses)
}

// EndedByEviction returns the sorted names of the API tokens and unused invitations that evictions have invalidated, and of the
// people whose OpenID refresh token was stored before an eviction.
func (m *Manager) EndedByEviction() (tokens, invitations, people []string, err error) {
	names := func(kind cluster.GrantKind, counts func(cluster.Grant) bool) []string {
		all, failed := m.store.Grants(kind)
		err = cmp.Or(err, failed)
		out := []string{}
		for _, g := range all {
			if g.Void && counts(g) {
				out = append(out, g.Name)
			}
		}
		slices.Sort(out)
		return slices.Compact(out)
	}
	unused := func(g cluster.Grant) bool { return !m.expired(g) && g.SpentBy == "" }
	tokens, invitations = names(cluster.GrantAPIToken, unused), names(cluster.GrantInvitation, unused)
	people = names(cluster.GrantLogin, func(g cluster.Grant) bool { return g.Method == api.ByOIDC && directoryStatusOf(g).Handle != "" })
	owners, failed := m.ownersWithExposedTokens()
	people = append(people, owners...)
	slices.Sort(people)
	return tokens, invitations, slices.Compact(people), cmp.Or(err, failed)
}

// ListAPITokens implements [api.ListAPITokens].
func (m *Manager) ListAPITokens(context.Context) ([]api.APIToken, error) {
	all, err := m.store.Grants(cluster.GrantAPIToken)
	out := make([]api.APIToken, 0, len(all))
	for _, g := range all {
		out = append(out, m.apiToken(g))
	}
	return out, err
}

// RevokeAPIToken implements [api.RevokeAPIToken].
func (m *Manager) RevokeAPIToken(ctx context.Context, ref string) error {
	return m.revoke(ctx, cluster.GrantAPIToken, ref, "API token", "`gatemesh api-token list`")
}

func (m *Manager) apiToken(g cluster.Grant) api.APIToken {
	t := api.APIToken{
		ID: g.ID.String(), Name: g.Name, Role: g.Role, State: api.TokenOpen, CreatedBy: g.From,
		Created: g.Created.Truncate(time.Second), Expires: g.Expires,
	}
	switch role, err := m.tokenRole(g); {
	case !g.Void && m.expired(g):
		t.State = api.TokenExpired
	case g.Void || err != nil:
		t.State = api.TokenSuspended
	default:
		t.Role = role
	}
	return t
}
