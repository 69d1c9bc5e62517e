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

// The gateway that disables an owner also disables the devices that it knows of. Every gateway handles the rest in the
// background: devices that were restored or added concurrently elsewhere, and work that a crash interrupted.
const (
	offboardDelay = 500 * time.Millisecond // waits for the first gateway's writes, and batches changes
	offboardRetry = 10 * time.Second
)

// OwnedResources lists what a person owns beyond their logins. All of it stops working when the person is disabled or removed.
type OwnedResources struct {
	Devices     []cluster.Key
	Invitations []cluster.GrantID // created by the person, and still usable to add a device
	APITokens   []string          // names of the usable tokens created by the person
	EnrolKeys   []string          // as APITokens
	JoinTokens  []cluster.TokenID // created by the person, and still usable to join
}

// OwnedResources returns the resources of all people who own any, keyed by [api.Caller.ID].
func (m *Manager) OwnedResources() (map[string]OwnedResources, error) {
	all := map[string]OwnedResources{}
	for _, d := range m.store.Devices() {
		if d.OwnerID != "" {
			all[d.OwnerID] = OwnedResources{Devices: append(all[d.OwnerID].Devices, d.Key)}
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

// addJoinTokens adds the usable join tokens to their creators' owned resources.
func (m *Manager) addJoinTokens(all map[string]OwnedResources) error {
	const leeway = 2 * time.Minute // covers clock skew, and the minute for which the issuer accepts an expired token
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

// ApplyOwnerState updates a person's devices to match the person's state. If the person is disabled or removed, it disables the
// devices and revokes the invitations and join tokens. Otherwise it re-enables the devices that were disabled for that reason.
func (m *Manager) ApplyOwnerState(ctx context.Context, id string) error {
	o, err := m.store.Owner(id)
	if err != nil {
		return err
	}
	all, err := m.OwnedResources()
	if err != nil {
		return err
	}
	if o.Disabled {
		return m.offboard(ctx, all[id])
	}
	return m.store.SetOwnedDevices(ctx, all[id].Devices)
}

// offboard disables the devices and revokes the invitations and join tokens of a disabled owner. It writes nothing if that is
// done already.
func (m *Manager) offboard(ctx context.Context, h OwnedResources) error {
	keys, err := m.enabledDevices(h.Devices)
	if err == nil {
		err = m.store.SetOwnedDevices(ctx, keys)
	}
	for some := range slices.Chunk(h.Invitations, 100) { // limits the transaction size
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

// RunOffboarding disables the devices and revokes the invitations and join tokens of disabled owners, until ctx is done. It
// enables devices only when it sees their owner change from disabled to enabled, since it may have disabled them based on stale
// data. Enabling them in any other case would let a gateway that lags behind undo the work of the others.
func (m *Manager) RunOffboarding(ctx context.Context) error {
	ctx = cluster.WithActor(ctx, cluster.Actor{Name: "gateway", Source: "disabled owner"})
	disabled := map[string]bool{}
	for loop.Sleep(ctx, offboardDelay) == nil {
		var retry <-chan time.Time
		if err := m.offboardAll(ctx, disabled); err != nil && ctx.Err() == nil {
			if retry = time.After(offboardRetry); !errors.Is(err, cluster.ErrReadOnly) { // the store logs ErrReadOnly
				m.cfg.Log.Error("disable the devices of disabled owners", "err", err)
			}
		}
		if !loop.Wait(ctx, m.offboardDue, retry) {
			return nil
		}
	}
	return nil
}

// offboardAll runs one offboarding pass. disabled carries the IDs of the owners seen as disabled from pass to pass.
func (m *Manager) offboardAll(ctx context.Context, disabled map[string]bool) error {
	owners, err := m.store.Owners()
	owners = slices.DeleteFunc(owners, func(o cluster.Owner) bool { return !o.Disabled && !disabled[o.ID] })
	if err != nil || len(owners) == 0 {
		return err
	}
	all, err := m.OwnedResources()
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
