package access

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/internal/fault"
	"gatemesh/node/api"
	"gatemesh/node/internal/directory"
)

// API tokens, invitations, enrol keys and join tokens each name their [cluster.Parent]. Such a grant works only while
// the whole chain of its parents works, and has no more rights than any of them. The chain is evaluated at each use. No
// write is needed to end a grant, so the rule also covers a grant that another gateway created concurrently.

// maxChain is the maximum number of API tokens above a grant. It also bounds the evaluation of a cycle in replicated
// data.
const maxChain = 8

// suspension says why a grant does not work. The text continues a sentence after "because".
type suspension string

func (s suspension) Error() string { return string(s) }

// Parent returns the parent of a grant that the caller creates.
func (m *Manager) Parent(ctx context.Context) (cluster.Parent, error) {
	switch c := api.CallerOf(ctx); c.Method {
	case api.BySetupLink: // the link comes from the control socket
		return cluster.Parent{}, nil
	case api.ByAPIToken:
		id, _ := cluster.ParseGrantID(c.Login)
		token, err := m.store.Grant(cluster.GrantAPIToken, id)
		if err != nil {
			return cluster.Parent{}, orEnded(err)
		}
		return cluster.Parent{Person: token.Parent.Person, Token: id}, nil
	default:
		return cluster.Parent{Person: c.ID}, m.registerOwner(ctx)
	}
}

// setParent records the caller as the parent of a new grant. It returns a *fault.Error if the grant would not work.
func (m *Manager) setParent(ctx context.Context, g *cluster.Grant) (err error) {
	g.From = creator(ctx)
	g.Role = cmp.Or(g.Role, api.CallerOf(ctx).Role, api.RoleAdmin)
	if g.Parent, err = m.Parent(ctx); err != nil {
		return err
	}
	_, err = m.roleOf(*g)
	if why, ok := errors.AsType[suspension](err); ok {
		return fault.Errorf(fault.Forbidden, "create it as a person, or at a gateway's control socket",
			"the %s would not work, because %s", g.Kind, why)
	}
	return err
}

// roleOf returns the role with which an API token, an invitation or an enrol key acts now. If the chain of parents
// leaves no role that could have created the grant, the error is a suspension. roleOf does not check the state of the
// grant itself.
func (m *Manager) roleOf(g cluster.Grant) (string, error) {
	role, err := m.limitRole(g.Role, g.Parent)
	if err == nil && onlyReads(role) && g.Kind != cluster.GrantAPIToken {
		return "", suspension("its creator may no longer add devices")
	}
	return role, err
}

// CheckJoinToken returns nil if a join token with the given parent works, and otherwise the reason.
func (m *Manager) CheckJoinToken(parent cluster.Parent) error {
	role, err := m.limitRole(api.RoleAdmin, parent)
	if err == nil && role != api.RoleAdmin {
		return suspension("its creator is no longer an administrator")
	}
	return err
}

// limitRole returns what remains of a role under a chain of parents. If nothing remains, the error is a suspension.
func (m *Manager) limitRole(role string, parent cluster.Parent) (string, error) {
	for n := 0; parent.Token != (model.GrantID{}); n++ {
		token, err := m.store.Grant(cluster.GrantAPIToken, parent.Token)
		switch {
		case errors.Is(err, model.ErrNotFound):
			return "", suspension("an API token that it depends on was revoked")
		case err != nil:
			return "", err
		case n == maxChain:
			return "", suspension(fmt.Sprintf("it depends on a chain of more than %d API tokens", maxChain))
		case !m.isOpen(token):
			return "", suspension("it depends on the API token " + token.Name + ", which has expired or is suspended")
		}
		role = lesserRole(role, token.Role)
		parent = token.Parent
	}
	creator := ""
	limit := api.RoleAdmin
	if parent.Person != "" {
		o, err := m.store.Owner(parent.Person)
		switch {
		case err != nil:
			return "", err
		case o.ID == "":
			return "", suspension("its creator is unknown")
		case o.Disabled:
			return "", suspension("its creator " + o.Name + " is disabled or removed")
		}
		if limit, err = m.ownerRole(o); err != nil {
			return "", err
		}
		creator = " " + o.Name
	}
	if lesserRole(role, limit) == "" {
		return "", suspension("its creator" + creator + " no longer has the role " + role)
	}
	return lesserRole(role, limit), nil
}

// lesserRole returns the role of a grant that has only the rights that both roles have, or "" if there is no such role.
// No grant acts with the role user.
func lesserRole(a, b string) string {
	if model.RoleIncludes(a, b) {
		a, b = b, a
	}
	if !model.RoleIncludes(b, a) || checkRole(a, grantRoles) != nil {
		return ""
	}
	return a
}

// grantRoles are the roles with which a grant can act.
var grantRoles = []string{api.RoleAdmin, api.RoleOperator, api.RoleAuditor, api.RoleViewer}

// onlyReads reports whether a role gives no right to add a device.
func onlyReads(role string) bool { return role == api.RoleViewer || role == api.RoleAuditor }

// RolesOfPeople returns a function for one request. It returns the role of the person with a [cluster.PersonID], or ""
// if none is known.
func (m *Manager) RolesOfPeople() func(person string) (string, error) {
	ofLogins := sync.OnceValues(m.rolesOfDirectoryLogins)
	return func(person string) (string, error) {
		o, err := m.store.Owner(person)
		if err != nil {
			return "", err
		}
		if o.ID == "" { // a person in a directory has no record before their first device
			roles, err := ofLogins()
			return roles[person], err
		}
		role, err := m.ownerRole(o)
		if errors.Is(err, model.ErrNotFound) { // a removed user
			return "", nil
		}
		return role, err
	}
}

// rolesOfDirectoryLogins returns the role of each person's latest login at a directory, by [cluster.PersonID].
func (m *Manager) rolesOfDirectoryLogins() (map[string]string, error) {
	logins, err := m.store.Grants(cluster.GrantLogin) // oldest first
	d := m.usableDirectory()
	roles := map[string]string{}
	for _, g := range logins {
		if m.isDirectoryLogin(d, g) {
			roles[cluster.PersonID(g.Method, g.Person)] = m.directoryRole(d, g)
		}
	}
	return roles, err
}

// ownerRole returns a person's current role, or "" for none. For a directory account, the role follows from the groups
// that the directory last reported.
func (m *Manager) ownerRole(o cluster.Owner) (string, error) {
	if o.Method == cluster.MethodPassword {
		u, err := m.store.User(o.Name)
		return u.Role, err
	}
	_, roles := m.serverOf(m.usableDirectory(), o.Method)
	return directory.Role(roles, ownerStateOf(o).Groups), nil
}
