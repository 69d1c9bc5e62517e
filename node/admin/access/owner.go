package access

import (
	"context"
	"errors"
	"regexp"
	"slices"
	"strings"
	"unicode"

	"gatemesh/cluster"
	"gatemesh/node/api"
)

// OwnDevices describes the caller's own devices and how many are allowed.
type OwnDevices struct {
	Devices     []cluster.Device // sorted by name
	Limit       int
	Invited     string // name of the device that the caller's invitation is for
	InviterRole string // role of the invitation's creator; "" for the control socket
}

// OwnDevices returns the caller's own devices. Callers with an API token or the setup link have none.
func (m *Manager) OwnDevices(ctx context.Context) (own OwnDevices, err error) {
	var keys []cluster.Key
	c := api.CallerOf(ctx)
	switch c.Method {
	case api.ByPassword, api.ByLDAP, api.ByOIDC:
		own.Limit, err = m.intSetting(cluster.SettingOwnDevices)
		keys = m.devicesOf(c.ID)
	case api.ByInvitation:
		var i cluster.Grant
		i, err = m.invitationOf(c)
		own.Limit, own.Invited, own.InviterRole = 1, i.Name, i.Role
		if key, err := cluster.ParseKey(i.Added); err == nil {
			keys = append(keys, key)
		}
	}
	for _, key := range keys {
		if d, err := m.store.Device(key); err == nil {
			own.Devices = append(own.Devices, d)
		} else if !errors.Is(err, cluster.ErrNotFound) {
			return own, err
		}
	}
	slices.SortFunc(own.Devices, func(a, b cluster.Device) int { return strings.Compare(a.Name, b.Name) })
	return own, err
}

// AddOwnDevice checks the caller's request and calls add with the resulting device. It does nothing if the caller already has
// that device. Each gateway enforces the limit on its own, so concurrent requests to several gateways may exceed it by one per
// gateway.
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
	if key, err := cluster.ParseKey(want.PublicKey); err == nil { // add rejects an invalid key
		if slices.ContainsFunc(own.Devices, func(d cluster.Device) bool { return d.Key == key }) {
			return nil
		}
		if _, err := m.store.Device(key); err == nil {
			return api.Errorf(api.Invalid, "generate another key pair", "this key cannot be used")
		}
	}
	switch {
	case c.Method == api.ByInvitation:
		return m.addInvited(ctx, want.PublicKey, add)
	case own.Limit == 0:
		return api.Errorf(api.Forbidden, "ask an administrator for a device", "you may not add devices of your own")
	case len(own.Devices) >= own.Limit:
		return api.Errorf(api.Forbidden, "remove one that you no longer use", "you have reached your limit of devices: %d", own.Limit)
	case !ownName.MatchString(want.Name):
		return api.Errorf(api.Invalid, "use letters, digits and '-', 24 at most, such as laptop", "%.64q cannot be the name of a device", want.Name)
	}
	if err := m.registerOwner(ctx); err != nil {
		return err
	}
	name := namePrefix(c.Name) + want.Name
	if d, err := m.store.FindDevice(name); err == nil && d.OwnerID != c.ID { // taken by a namesake, or added by the help desk
		name += "_" + c.ID[:6]
	}
	owner := api.Details{Owner: new(c.ID + " " + c.Name)}
	return add(api.NewDevice{Name: name, PublicKey: want.PublicKey, Details: owner})
}

// addInvited adds the device and then records it in the invitation. After a crash in between, the device name is taken, which
// prevents a second device.
func (m *Manager) addInvited(ctx context.Context, key string, add func(api.NewDevice) error) error {
	i, err := m.invitationOf(api.CallerOf(ctx))
	if err != nil {
		return err
	}
	if i.Added != "" {
		return api.Errorf(api.Forbidden, "ask the sender for a new invitation", "the invitation was for one device, which has already been added")
	}
	details, err := api.DetailsOf(i.Details)
	if err == nil {
		err = add(api.NewDevice{Name: i.Name, PublicKey: key, Details: details})
	}
	if err != nil {
		return err
	}
	return m.store.ChangeGrant(context.WithoutCancel(ctx), i.Kind, i.ID, func(s *cluster.GrantState) error { s.Added = key; return nil })
}

var (
	// ownName matches the device names that a person may choose. Dots are excluded, so that the full name cannot fall under
	// another person's prefix.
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

func printable(r rune) rune {
	if unicode.IsGraphic(r) {
		return r
	}
	return '?'
}

// devicesOf returns the keys of a person's devices.
func (m *Manager) devicesOf(id string) []cluster.Key {
	return m.store.DevicesWhere(func(d *cluster.DeviceRecord) bool { return d.OwnerID == id && id != "" })
}
