package access

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"gatemesh/cluster"
	"gatemesh/node/api"
)

const maxEnrolKeys = 1000

// CreateEnrolKey stores an enrol key and returns its secret. pinned identifies a WireGuard key of the cluster; retiring that key
// invalidates the enrol key. The error may be a *cluster.NameError or a *cluster.DetailError.
func (m *Manager) CreateEnrolKey(ctx context.Context, k api.NewEnrolKey, pinned cluster.KeyID) (out api.EnrolKey, secret string, err error) {
	ttl, err := lifetime(k.TTL, 30*day, 3650*day)
	if err != nil {
		return out, "", err
	}
	if k.Uses < 0 || k.Uses > api.MaxEnrolUses {
		return out, "", api.Errorf(api.Invalid, fmt.Sprint("choose from 1 to ", api.MaxEnrolUses), "a key cannot have %d uses", k.Uses)
	}
	tags, err := cluster.Tags("").With(k.Tags, nil)
	if err != nil {
		return out, "", err
	}
	secret = newSecret("")
	g := cluster.Grant{
		Kind: cluster.GrantEnrolKey, Name: cmp.Or(k.Name, "key-"+cluster.GrantIDOf(secret).String()[:8]), From: creator(ctx),
		Enrol:      cluster.EnrolTerms{Uses: cmp.Or(k.Uses, 1), Tags: tags, Approve: k.Approve, Ephemeral: k.Ephemeral, WireGuard: pinned},
		GrantState: cluster.GrantState{Role: api.CallerOf(ctx).Role},
	}
	if g.Person, err = m.Maker(ctx); err != nil {
		return out, "", err
	}
	if err := m.grantNamed(ctx, &g, secret, ttl, maxEnrolKeys, "enrol key"); err != nil {
		return out, "", err
	}
	m.cfg.Log.Info("enrol key created", "name", g.Name, "uses", g.Enrol.Uses, "id", g.ID)
	return m.enrolKey(g), secret, nil
}

// ListEnrolKeys implements [api.ListEnrolKeys].
func (m *Manager) ListEnrolKeys(context.Context) ([]api.EnrolKey, error) {
	all, err := m.store.Grants(cluster.GrantEnrolKey)
	out := make([]api.EnrolKey, 0, len(all))
	for _, g := range all {
		out = append(out, m.enrolKey(g))
	}
	return out, err
}

// RevokeEnrolKey implements [api.RevokeEnrolKey].
func (m *Manager) RevokeEnrolKey(ctx context.Context, ref string) error {
	return m.revoke(ctx, cluster.GrantEnrolKey, ref, "enrol key", "`gatemesh enrol-key list`")
}

// CheckEnrolKey returns the effective role of an enrol key, which never exceeds its creator's current role, or "" for a key
// created on the control socket. It returns the errors of [cluster.Grant.CheckEnrolment], and also ErrRevoked if the creator may
// no longer add devices.
func (m *Manager) CheckEnrolKey(g cluster.Grant) (role string, err error) {
	role, err = m.tokenRole(g)
	if _, suspended := errors.AsType[*api.Error](err); suspended || role == api.RoleViewer {
		return "", cluster.ErrRevoked
	}
	return role, cmp.Or(err, g.CheckEnrolment(m.cfg.Now()))
}

func (m *Manager) enrolKey(g cluster.Grant) api.EnrolKey {
	k := api.EnrolKey{
		ID: g.ID.String(), Name: g.Name, State: api.TokenOpen, Uses: g.Enrol.Uses, Spent: g.Used, Tags: g.Enrol.Tags.List(),
		Approve: g.Enrol.Approve, Ephemeral: g.Enrol.Ephemeral, CreatedBy: g.From, Created: g.Created.Truncate(time.Second), Expires: g.Expires,
	}
	switch _, err := m.CheckEnrolKey(g); {
	case errors.Is(err, cluster.ErrRevoked):
		k.State = api.TokenSuspended
	case errors.Is(err, cluster.ErrExpired):
		k.State = api.TokenExpired
	case errors.Is(err, cluster.ErrSpent):
		k.State = api.TokenUsed
	}
	return k
}
