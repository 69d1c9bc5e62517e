package service

import (
	"cmp"
	"context"
	"fmt"
	"net/netip"
	"slices"

	"gatemesh/cluster"
	"gatemesh/node/api"
	"gatemesh/node/internal/network"
)

// Only administrators write rules, so no other role may obtain or steer a device that the rules privilege. One rule ensures that:
// below administrator, a device can be written only if the role could have made it, both as it was and as it will be. Disabling and
// removing are always allowed. The store applies this rule to each transaction (see [cluster.Author]), so an operation needs no
// check of its own, and a new operation or field is covered from the start.

// rights are the rights with which a request writes devices.
type rights struct {
	role  string // "": the control socket, or the gateway itself
	owner string // the ID of the person who adds a device of their own; "" in other requests
}

type rightsKey struct{}

// withRights returns a context whose writes have the given rights instead of the caller's role.
func withRights(ctx context.Context, r rights) context.Context {
	return context.WithValue(ctx, rightsKey{}, r)
}

// privileges decides which devices a role could have made. A nil *privileges allows everything.
type privileges struct {
	rights
	rules    *network.CompiledRules
	named    namedEnds
	tagRoles map[string][]string   // see cluster.SettingTagRoles
	isNamed  func(netip.Addr) bool // see cluster.Store.NamedByRules
	isAdmin  func(person string) (bool, error)
}

// namedEnds holds what rules name, whether the rules are enabled or not.
type namedEnds struct {
	devices, tags, people map[string]bool // by RuleID, name and ID
	anyGroup              bool
}

func endsOf(rules []cluster.Rule) namedEnds {
	n := namedEnds{devices: map[string]bool{}, tags: map[string]bool{}, people: map[string]bool{}}
	for _, r := range rules {
		for _, end := range []cluster.Selector{r.From, r.To} {
			switch end.Kind {
			case cluster.SelectDevice:
				n.devices[end.Device] = true
			case cluster.SelectTag:
				n.tags[end.Name] = true
			case cluster.SelectUser:
				n.people[end.Person] = true
			case cluster.SelectGroup:
				n.anyGroup = true
			default:
			}
		}
	}
	return n
}

// isUnlimited reports whether a role is that of an administrator or of the control socket.
func isUnlimited(role string) bool { return role == "" || role == api.RoleAdmin }

// privilegesOf returns the privileges of a request, or nil for an administrator and on the control socket.
func (s *Service) privilegesOf(ctx context.Context) (*privileges, error) {
	r, ok := ctx.Value(rightsKey{}).(rights)
	if !ok {
		r.role = api.CallerOf(ctx).Role
	}
	if isUnlimited(r.role) {
		return nil, nil
	}
	c, err1 := s.rules()
	text := s.store.AdminSetting(cluster.SettingTagRoles)
	isNamed, err2 := s.store.NamedByRules()
	if err := cmp.Or(err1, err2); err != nil {
		return nil, err
	}
	tagRoles, err := cluster.ParseTagRoles(text)
	if err != nil {
		return nil, fmt.Errorf("setting %s: %w", cluster.SettingTagRoles, err)
	}
	return &privileges{r, c, endsOf(c.Rules), tagRoles, isNamed, s.cfg.Access.IsAdministrator}, nil
}

// authorOf is the function for [cluster.Store.SetAuthors]. If the privileges cannot be read, devices can only be disabled and removed.
func (s *Service) authorOf(ctx context.Context) cluster.Author {
	switch p, err := s.privilegesOf(ctx); {
	case err != nil:
		return cluster.Author{MayWrite: func(_, _ cluster.Device) error { return err }}
	case p != nil:
		return cluster.Author{NameSource: cluster.NamedByPerson, MayWrite: p.mayWrite}
	}
	return cluster.Author{}
}

// mayWrite implements [cluster.Author.MayWrite].
func (p *privileges) mayWrite(was, is cluster.Device) error {
	if was.Name == "" {
		return p.mayHaveMade("add", is)
	}
	if err := p.mayHaveMade("change", was); err != nil {
		return err
	}
	if was.Blocked && !is.Blocked {
		return api.Errorf(api.Forbidden, "it needs the role admin",
			"the role %s may not enable %s: an earlier device with its identity or key was removed while it was restricted", p.role, was.Name)
	}
	is.Name = was.Name // for the messages
	return cmp.Or(p.mayHaveMade("change", is), p.mayKeepLogin(was, is))
}

// mayHaveMade returns an error unless the role could have made device d. The action is a verb for the message.
func (p *privileges) mayHaveMade(action string, d cluster.Device) error {
	if p == nil {
		return nil
	}
	hint := "it needs the role admin"
	reason, err := p.ownerPrivilege(d.OwnerID)
	address := slices.IndexFunc(d.Addresses, p.isNamed)
	tags := slices.DeleteFunc(d.Tags.List(), p.mayAssign)
	switch {
	case err != nil:
		return err
	case len(tags) > 0:
		reason = "it may not assign the tag " + tags[0]
		hint = fmt.Sprintf("ask an administrator to do it, or to run `gatemesh cluster set %s %s=%s`", cluster.SettingTagRoles, tags[0], p.role)
	case len(d.Networks) > 0: // such a network attracts other devices' traffic
		reason = "it may not set the networks behind a device"
	case p.named.devices[d.RuleIDOrNew()]: // an import or an old backup can bring a device back without its RuleID
		reason = "a rule refers to the device"
	case address >= 0:
		reason = fmt.Sprintf("it may not use the address %s, which is used in a rule", d.Addresses[address])
	case reason == "":
		return nil
	}
	return api.Errorf(api.Forbidden, hint, "the role %s may not %s %s: %s", p.role, action, d.Name, reason)
}

// mayAssign reports whether the role may assign a tag.
func (p *privileges) mayAssign(tag string) bool {
	if roles, listed := p.tagRoles[tag]; listed {
		return slices.Contains(roles, p.role)
	}
	return p.role == api.RoleOperator && !p.named.tags[tag]
}

// ownerPrivilege returns why the role may not make a device for the owner with the given ID, or "" if it may. The ID "" means no
// owner. Any rule with a group counts, because the person may join that group later, and a directory does not ask an administrator
// first. An administrator's device is privileged even without a rule: its resolver and routes decide where the administrator's
// password goes.
func (p *privileges) ownerPrivilege(id string) (reason string, err error) {
	switch {
	case id != "" && id == p.owner:
		return "", nil
	case p.role != api.RoleOperator:
		return "it may only add devices of one's own", nil
	case id == "":
		return "", nil
	case p.named.anyGroup || p.named.people[id]:
		return "it may not choose this owner, because rules give access by user or group", nil
	}
	if admin, err := p.isAdmin(id); err != nil || !admin {
		return "", err
	}
	return "it may not choose an administrator as the owner", nil
}

// mayKeepLogin returns an error if a change could lift a device's login requirement, or let another person log in for it.
func (p *privileges) mayKeepLogin(was, is cluster.Device) error {
	const hint = "it needs the role admin"
	for _, r := range p.rules.LoginPolicy.Requirements {
		if tag := r.Devices.Name; r.Devices.Kind == cluster.SelectTag && was.Tags.Has(tag) && !is.Tags.Has(tag) {
			return api.Errorf(api.Forbidden, hint, "the role %s may not remove the tag %s, which requires a login", p.role, tag)
		}
	}
	if _, required := p.rules.Login(was.Key); required && is.OwnerID != was.OwnerID {
		return api.Errorf(api.Forbidden, hint, "the role %s may not change the owner of %s, which needs its owner's login", p.role, was.Name)
	}
	return nil
}

// checkAhead returns the error with which the store would refuse a later write of the devices. It is for requests that write no
// device themselves, but prepare such a write.
func (s *Service) checkAhead(ctx context.Context, action string, devices ...cluster.Device) error {
	p, err := s.privilegesOf(ctx)
	for i := 0; err == nil && i < len(devices); i++ {
		err = p.mayHaveMade(action, devices[i])
	}
	return err
}

// plannedDevice returns the fields of a new device by which rules select it. Invalid details are left out; the write reports them.
func plannedDevice(w cluster.DesiredDevice) cluster.Device {
	details, _ := cluster.NormalDetails(w.Details)
	d := cluster.Device{Key: w.Key, Name: w.Name, Addresses: w.Addresses, Networks: w.Networks}
	d.Tags, d.OwnerID = cluster.Tags(details[cluster.DetailTags]), ownerAfter(cluster.Device{}, details)
	return d
}

// nameTrust decides whether a name may stand for the device that has it, in a change that gives the device access. Otherwise
// whoever takes a name would get what was meant for another device.
type nameTrust struct {
	least  cluster.NameSource // the least trusted NameSource that is accepted
	named  namedEnds          // an administrator has accepted the devices that rules name already
	listed map[string]string  // the keys that a configuration document gives, by name; may be nil
}

// check returns an error unless the name of d may stand for d.
func (t nameTrust) check(d cluster.Device) error {
	if d.NamedBy <= t.least || t.named.devices[d.RuleID] || t.listed[d.Name] == cluster.KeyString(d.Key) {
		return nil
	}
	by := "an operator or the device's owner"
	if d.NamedBy == cluster.NamedByDevice {
		by = "the device itself"
	}
	return api.Errorf(api.Invalid, fmt.Sprintf("check that it is the device that you mean, and confirm the name: `gatemesh device rename %s %[1]s`", d.Name),
		"the name %s was chosen by %s, not by an administrator", d.Name, by)
}

// trustOfDocument returns the nameTrust for a configuration document. A document is applied again and again without review, so it
// accepts only the names that an administrator has given.
func trustOfDocument(c *network.CompiledRules, document api.Config) nameTrust {
	t := nameTrust{least: cluster.NamedByAdmin, named: endsOf(c.Rules), listed: map[string]string{}}
	for _, d := range document.Devices {
		t.listed[d.Name] = d.Key
	}
	return t
}
