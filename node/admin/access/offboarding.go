package access

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"gatemesh/cluster"
	"gatemesh/node/loop"
	"gatemesh/node/membership"
)

// The gateway that disables an owner also disables the devices that it knows. Every gateway watches for the rest: devices
// that were added elsewhere at the same time, or restored, and work that a crash has interrupted.
const (
	offboardDelay = 500 * time.Millisecond // lets the writes of the first gateway arrive, and batches changes
	offboardRetry = 10 * time.Second
)

// Holdings is what outlasts the logins of a person. All of it ends when the person is disabled or removed.
type Holdings struct {
	Devices     []cluster.Key
	Invitations []cluster.GrantID // that the person has made, and with which a device can still be added
	APITokens   []string          // names of the open ones that the person has made
	EnrolKeys   []string          // likewise
	JoinTokens  []cluster.TokenID // that the person has made, and with which a gateway can still join
}

// Holdings returns those of all people who have any, by [api.Caller.ID].
func (m *Manager) Holdings() (map[string]Holdings, error) {
	all := map[string]Holdings{}
	for _, d := range m.store.Devices() {
		if d.OwnerID != "" {
			all[d.OwnerID] = Holdings{Devices: append(all[d.OwnerID].Devices, d.Key)}
		}
	}
	invitations, err := m.store.Grants(cluster.GrantInvitation)
	for _, g := range invitations {
		if g.Person != "" && g.Added == "" && (g.SpentBy != "" || !m.expired(g)) {
			h := all[g.Person]
			h.Invitations = append(h.Invitations, g.ID)
			all[g.Person] = h
		}
	}
	tokens, failed := m.store.Grants(cluster.GrantAPIToken)
	for _, g := range tokens {
		if g.Person != "" && m.isOpen(g) {
			h := all[g.Person]
			h.APITokens = append(h.APITokens, g.Name)
			all[g.Person] = h
		}
	}
	err = cmp.Or(err, failed)
	keys, failed := m.store.Grants(cluster.GrantEnrolKey)
	for _, g := range keys {
		if g.Person != "" && m.isOpen(g) {
			h := all[g.Person]
			h.EnrolKeys = append(h.EnrolKeys, g.Name)
			all[g.Person] = h
		}
	}
	return all, cmp.Or(err, failed, m.addJoinTokens(all))
}

// addJoinTokens adds the usable join tokens to the holdings of their makers.
func (m *Manager) addJoinTokens(all map[string]Holdings) error {
	const leeway = 2 * time.Minute // the issuer has another clock, and accepts a token for a minute after its expiry
	tokens, err := m.store.Tokens()
	for _, t := range tokens {
		if maker := membership.TokenMaker(t); maker != "" && !t.Revoked && t.Spent < t.Uses && m.cfg.Now().Before(t.Expires.Add(leeway)) {
			h := all[maker]
			h.JoinTokens = append(h.JoinTokens, t.ID)
			all[maker] = h
		}
	}
	return err
}

// ApplyOwnerState makes a person's devices follow the person's state. If the person is disabled or removed, it disables the
// devices and revokes the invitations and join tokens; otherwise it enables the devices that were disabled for that reason.
func (m *Manager) ApplyOwnerState(ctx context.Context, id string) error {
	o, err := m.store.Owner(id)
	if err != nil {
		return err
	}
	all, err := m.Holdings()
	if err != nil {
		return err
	}
	if o.Disabled {
		return m.offboard(ctx, all[id])
	}
	return m.store.SetOwnedDevices(ctx, all[id].Devices)
}

// offboard ends the holdings of a disabled owner. It writes nothing if they have ended already.
func (m *Manager) offboard(ctx context.Context, h Holdings) error {
	keys, err := m.enabledDevices(h.Devices)
	if err == nil {
		err = m.store.SetOwnedDevices(ctx, keys)
	}
	for some := range slices.Chunk(h.Invitations, 100) { // as many as fit a transaction
		if err == nil {
			err = m.store.RevokeGrants(ctx, cluster.GrantInvitation, some...)
		}
	}
	for _, id := range h.JoinTokens {
		if err == nil {
			err = m.store.RevokeToken(ctx, id)
		}
	}
	return err
}

func (m *Manager) enabledDevices(keys []cluster.Key) (enabled []cluster.Key, err error) {
	for _, key := range keys {
		d, err := m.store.Device(key)
		if err != nil && !errors.Is(err, cluster.ErrNotFound) {
			return nil, err
		}
		if d.Enabled {
			enabled = append(enabled, key)
		}
	}
	return enabled, nil
}

// RunOffboarding disables the devices and revokes the invitations and join tokens of disabled owners, until ctx ends.
// It enables devices only
// when it sees their owner change from disabled to enabled, since it may have disabled them on outdated knowledge. If it enabled
// any others, a gateway that has not yet heard that an owner is disabled would undo the work of the other gateways.
func (m *Manager) RunOffboarding(ctx context.Context) error {
	ctx = cluster.WithActor(ctx, cluster.Actor{Name: "gateway", Source: "disabled owner"})
	disabled := map[string]bool{}
	for loop.Sleep(ctx, offboardDelay) == nil {
		var retry <-chan time.Time
		if err := m.offboardAll(ctx, disabled); err != nil && ctx.Err() == nil {
			if retry = time.After(offboardRetry); !errors.Is(err, cluster.ErrReadOnly) { // the store has logged that
				m.cfg.Log.Error("disable the devices of disabled owners", "err", err)
			}
		}
		if !loop.Wait(ctx, m.offboardDue, retry) {
			return nil
		}
	}
	return nil
}

// offboardAll keeps in disabled the IDs of the owners whom it has seen disabled.
func (m *Manager) offboardAll(ctx context.Context, disabled map[string]bool) error {
	owners, err := m.store.Owners()
	owners = slices.DeleteFunc(owners, func(o cluster.Owner) bool { return !o.Disabled && !disabled[o.ID] })
	if err != nil || len(owners) == 0 {
		return err
	}
	all, err := m.Holdings()
	for _, o := range owners {
		if err != nil {
			break
		}
		if o.Disabled {
			disabled[o.ID] = true
			err = m.offboard(ctx, all[o.ID])
		} else if err = m.store.SetOwnedDevices(ctx, all[o.ID].Devices); err == nil {
			delete(disabled, o.ID)
		}
	}
	return err
}
