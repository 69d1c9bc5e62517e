package access

import (
	"context"
	"errors"
	"regexp"
	"slices"
	"strings"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/internal/fault"
	"gatemesh/internal/loop"
	"gatemesh/node/api"
)

// OwnDevices describes the caller's own devices and how many are allowed.
type OwnDevices struct {
	Devices     []model.Device // sorted by name
	Limit       int
	Invited     string // name of the device that the caller's invitation is for
	InviterRole string // role with which the invitation adds its device
}

// OwnDevices returns the caller's own devices. Callers with an API token or the setup link have none.
func (m *Manager) OwnDevices(ctx context.Context) (own OwnDevices, err error) {
	var keys []model.Key
	c := api.CallerOf(ctx)
	switch c.Method {
	case api.ByPassword, api.ByLDAP, api.ByOIDC:
		own.Limit, err = m.intSetting(model.SettingOwnDevices)
		keys = m.DevicesOf(c.ID)
	case api.ByInvitation:
		var i cluster.Grant
		if i, err = m.invitationOf(c); err == nil {
			own.InviterRole, err = m.inviterRole(i)
		}
		own.Limit, own.Invited = 1, i.Name
		if key, err := model.ParseKey(i.Added); err == nil {
			keys = append(keys, key)
		}
	}
	for _, key := range keys {
		if d, err := m.store.Device(key); err == nil {
			own.Devices = append(own.Devices, d)
		} else if !errors.Is(err, model.ErrNotFound) {
			return own, err
		}
	}
	slices.SortFunc(own.Devices, func(a, b model.Device) int { return model.CompareNames(a.Name, b.Name) })
	return own, err
}

// AddOwnDevice checks the caller's request and passes the resulting device to the add function. It does nothing if the
// caller already has that device. Each gateway enforces the device limit on its own, so concurrent requests to several
// gateways may exceed the limit by one device per gateway.
func (m *Manager) AddOwnDevice(ctx context.Context, want api.NewOwnDevice, add func(api.NewDevice) error) error {
	c := api.CallerOf(ctx)
	if err := m.writes.take(c.ID, changeWrites, m.cfg.Now()); err != nil {
		return err
	}
	m.adding.Lock()
	defer m.adding.Unlock()
	own, err := m.OwnDevices(ctx)
	if err != nil {
		return err
	}
	if key, err := model.ParseKey(want.PublicKey); err == nil { // add rejects an invalid key
		if slices.ContainsFunc(own.Devices, func(d model.Device) bool { return d.Key == key }) {
			return nil
		}
		if _, err := m.store.Device(key); err == nil {
			return fault.Errorf(fault.Invalid, "generate another key pair", "this key cannot be used")
		}
	}
	switch {
	case c.Method == api.ByInvitation:
		return m.addInvited(ctx, want.PublicKey, add)
	case own.Limit == 0:
		return fault.Errorf(fault.Forbidden, "ask an administrator for a device", "you may not add devices of your own")
	case len(own.Devices) >= own.Limit:
		return fault.Errorf(fault.Forbidden, "remove one that you no longer use",
			"you have reached your limit of devices: %d", own.Limit)
	case !ownName.MatchString(want.Name):
		return fault.Errorf(fault.Invalid, "use letters, digits and '-', 24 at most, such as laptop",
			"%.64q cannot be the name of a device", want.Name)
	}
	if err := m.CheckRecentLogin(c); err != nil {
		return err
	}
	if err := m.registerOwner(ctx); err != nil {
		return err
	}
	name := namePrefix(c.Name) + want.Name
	// the name is taken by another person's device, or by one that the help desk added
	if d, err := m.store.FindDevice(name); err == nil && d.OwnerID != c.ID {
		name += "_" + c.ID[:6]
	}
	owner := api.Details{Owner: &api.Owner{ID: c.ID, Name: c.Name}}
	return add(api.NewDevice{Name: name, PublicKey: want.PublicKey, Details: owner})
}

// addInvited adds the device and then records it in the invitation. A crash between the two steps leaves the invitation
// unused, but still allows no second device: the invitation fixes the device's name, and the first device already has
// that name.
func (m *Manager) addInvited(ctx context.Context, key string, add func(api.NewDevice) error) error {
	i, err := m.invitationOf(api.CallerOf(ctx))
	if err != nil {
		return err
	}
	if i.Added != "" {
		return fault.Errorf(fault.Forbidden, "ask the sender for a new invitation",
			"the invitation was for one device, which has already been added")
	}
	details, err := api.DetailsOf(i.Details)
	if err == nil {
		err = add(api.NewDevice{Name: i.Name, PublicKey: key, Details: details})
	}
	if err != nil {
		return err
	}
	return m.store.ChangeGrant(context.WithoutCancel(ctx), i.Kind, i.ID, func(s *cluster.GrantState) error {
		s.Added = key
		return nil
	})
}

var (
	// ownName matches the device names that a person may choose. Dots are excluded, so that the full name cannot fall
	// under another person's prefix.
	ownName   = regexp.MustCompile(`^[A-Za-z0-9]([A-Za-z0-9-]{0,22}[A-Za-z0-9])?$`)
	notInName = regexp.MustCompile(`[^a-z0-9.]+`)
)

// namePrefix returns the prefix of a person's device names: "anna." for "Anna@example.org".
func namePrefix(person string) string {
	person, _, _ = strings.Cut(strings.ToLower(person), "@")
	person = notInName.ReplaceAllString(person, "-")
	if person = strings.Trim(person[:min(len(person), 30)], "-."); person == "" {
		return "user."
	}
	return person + "."
}

// DevicesOf returns the keys of a person's devices, sorted by device name.
func (m *Manager) DevicesOf(id string) []model.Key {
	return m.store.DevicesWhere(func(d *model.DeviceRecord) bool { return d.OwnerID == id && id != "" })
}

// The gateway that disables an owner also disables the owner's devices that it knows of. Every gateway handles the
// remaining cases in the background: devices that were restored or added concurrently elsewhere, and work that a crash
// interrupted.
const (
	offboardDelay = 500 * time.Millisecond // gives the disabling gateway's writes time to arrive, and batches changes
	offboardRetry = 10 * time.Second
)

// OwnedResources lists what a person owns beyond their logins. All of it stops working when the person is disabled or
// removed.
type OwnedResources struct {
	Devices     []model.Key
	Invitations []model.GrantID   // created by the person, and still usable to add a device
	APITokens   []string          // names of the usable tokens created by the person
	EnrolKeys   []string          // names of the usable enrol keys created by the person
	JoinTokens  []cluster.TokenID // created by the person, and still usable to join
}

// Of returns the resources that a [cluster.Change] must update when their owner, who has the given ID, is disabled,
// enabled or removed.
func (r OwnedResources) Of(owner string) cluster.Owned {
	return cluster.Owned{Owner: owner, Devices: r.Devices, Invitations: r.Invitations, JoinTokens: r.JoinTokens}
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
	if err != nil {
		return nil, err
	}
	for _, g := range invitations {
		if g.Parent.Person != "" && g.Added == "" && (g.SpentBy != "" || !m.expired(g)) {
			h := all[g.Parent.Person]
			h.Invitations = append(h.Invitations, g.ID)
			all[g.Parent.Person] = h
		}
	}
	tokens, err := m.store.Grants(cluster.GrantAPIToken)
	if err != nil {
		return nil, err
	}
	for _, g := range tokens {
		if g.Parent.Person != "" && m.isOpen(g) {
			h := all[g.Parent.Person]
			h.APITokens = append(h.APITokens, g.Name)
			all[g.Parent.Person] = h
		}
	}
	keys, err := m.store.Grants(cluster.GrantEnrolKey)
	if err != nil {
		return nil, err
	}
	for _, g := range keys {
		if g.Parent.Person != "" && m.isOpen(g) {
			h := all[g.Parent.Person]
			h.EnrolKeys = append(h.EnrolKeys, g.Name)
			all[g.Parent.Person] = h
		}
	}
	return all, m.addJoinTokens(all)
}

// addJoinTokens adds the usable join tokens to their creators' owned resources.
func (m *Manager) addJoinTokens(all map[string]OwnedResources) error {
	const leeway = 2 * time.Minute // covers clock skew, and the minute for which the issuer accepts an expired token
	tokens, err := m.store.Tokens()
	for _, t := range tokens {
		maker := m.cfg.TokenParent(t).Person
		if maker != "" && !t.Revoked && t.Spent < t.Uses && m.cfg.Now().Before(t.Expires.Add(leeway)) {
			h := all[maker]
			h.JoinTokens = append(h.JoinTokens, t.ID)
			all[maker] = h
		}
	}
	return err
}

// ApplyOwnerState updates a person's devices to match the person's state. If the person is disabled or removed, it
// disables the devices and revokes the invitations and join tokens. Otherwise it re-enables the devices that were
// disabled for that reason.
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

// offboard disables the devices and revokes the invitations and join tokens of a disabled owner. It writes nothing if
// that is done already.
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

func (m *Manager) enabledDevices(keys []model.Key) (enabled []model.Key, err error) {
	for _, key := range keys {
		d, err := m.store.Device(key)
		if err != nil && !errors.Is(err, model.ErrNotFound) {
			return nil, err
		}
		if d.Enabled {
			enabled = append(enabled, key)
		}
	}
	return enabled, nil
}

// RunOffboarding disables the devices and revokes the invitations and join tokens of disabled owners, until ctx is
// done.
//
// It re-enables an owner's devices only when it sees that owner change from disabled to enabled. In that case this
// gateway may have disabled the devices based on stale data. It does not re-enable the devices of every enabled owner:
// a gateway that lags behind still sees a disabled owner as enabled, and would undo the work of the other gateways.
func (m *Manager) RunOffboarding(ctx context.Context) error {
	ctx = cluster.WithActor(ctx, cluster.Actor{Name: "gateway", Source: "disabled owner"})
	disabled := map[string]bool{}
	for loop.Sleep(ctx, offboardDelay) == nil {
		var retry <-chan time.Time
		if err := m.offboardAll(ctx, disabled); err != nil && ctx.Err() == nil {
			retry = time.After(offboardRetry)
			if !errors.Is(err, cluster.ErrReadOnly) { // the store logs ErrReadOnly
				m.cfg.Log.Error("cannot disable the devices of disabled owners", "err", err)
			}
		}
		if !loop.Wait(ctx, m.offboardDue, retry) {
			return nil
		}
	}
	return nil
}

// offboardAll runs one offboarding pass. The map holds the IDs of the owners that were seen as disabled; the caller
// must keep it between passes.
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
