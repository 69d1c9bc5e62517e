package service

import (
	"cmp"
	"context"
	"fmt"
	"net/netip"
	"slices"

	"gatemesh/cluster"
	"gatemesh/node/api"
)

// privileges says what about a device gives it more rights than other devices have. Only administrators write rules, so
// no other role may get such a device: by a tag, by an address, or by giving the device a key of their own.
type privileges struct {
	role     string                // of the caller
	rules    []cluster.Rule        // all rules
	tagRoles map[string][]string   // see cluster.SettingTagRoles
	isNamed  func(netip.Addr) bool // see cluster.Store.NamedByRules
}

// restrictedRole returns the caller's role; "" for an administrator and on the control socket.
func restrictedRole(ctx context.Context) string {
	if role := api.CallerOf(ctx).Role; role != api.RoleAdmin {
		return role
	}
	return ""
}

// checkPrivileges returns the result of check, unless the caller is an administrator.
func (s *Service) checkPrivileges(ctx context.Context, check func(privileges) error) error {
	role := restrictedRole(ctx)
	if role == "" {
		return nil
	}
	c, err := s.rules()
	if err != nil {
		return err
	}
	text, err := s.store.AdminSetting(cluster.SettingTagRoles)
	if err != nil {
		return err
	}
	tagRoles, err := cluster.ParseTagRoles(text)
	if err != nil {
		return fmt.Errorf("setting %s: %w", cluster.SettingTagRoles, err)
	}
	isNamed, err := s.store.NamedByRules()
	if err != nil {
		return err
	}
	return check(privileges{role, c.Rules, tagRoles, isNamed})
}

// named reports whether any rule has an end that matches.
func (p privileges) named(matches func(cluster.Selector) bool) bool {
	return slices.ContainsFunc(p.rules, func(r cluster.Rule) bool { return matches(r.From) || matches(r.To) })
}

// mayAssign refuses the tags of after that before lacks and that the role may not assign.
func (p privileges) mayAssign(before, after cluster.Tags) error {
	for _, tag := range after.List() {
		roles, listed := p.tagRoles[tag]
		if before.Has(tag) || slices.Contains(roles, p.role) {
			continue
		}
		if listed || p.named(func(e cluster.Selector) bool { return e.Kind == cluster.SelectTag && e.Name == tag }) {
			hint := fmt.Sprintf("it needs the role admin, or `gatemesh cluster set %s %s=%s`", cluster.SettingTagRoles, tag, p.role)
			return api.Errorf(api.Forbidden, hint, "the role %s may not assign the tag %s, or rekey a device that has it", p.role, tag)
		}
	}
	return nil
}

// mayAssignDetails is mayAssign for a new device. It leaves invalid details to the write, which reports them.
func (p privileges) mayAssignDetails(details map[string]string) error {
	normal, _ := cluster.NormalDetails(details)
	return p.mayAssign("", cluster.Tags(normal[cluster.DetailTags]))
}

// mayUse refuses the addresses that a rule names, which no new device would get.
func (p privileges) mayUse(addresses []netip.Addr) error {
	for _, a := range addresses {
		if p.isNamed(a) {
			return api.Errorf(api.Forbidden, "it needs the role admin", "the role %s may not use the address %s, which a rule names",
				p.role, a)
		}
	}
	return nil
}

// mayRekey refuses a device that the role could not have made itself.
func (p privileges) mayRekey(d cluster.Device) error {
	switch {
	case len(d.Networks) > 0:
		return api.Errorf(api.Forbidden, "it needs the role admin", "the role %s may not rekey %s, which has networks behind it", p.role, d.Name)
	case d.RuleID != "" && p.named(func(e cluster.Selector) bool { return e.Device == d.RuleID }):
		return api.Errorf(api.Forbidden, "it needs the role admin", "the role %s may not rekey %s, which a rule names", p.role, d.Name)
	}
	return cmp.Or(p.mayAssign("", d.Tags), p.mayUse(d.Addresses))
}
