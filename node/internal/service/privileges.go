package service

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"time"

	"gatemesh/cluster"
	"gatemesh/node/api"
	"gatemesh/node/internal/network"
)

// privileges decides whether a device is privileged, that is, has more access than other devices. Only administrators write
// rules, so other roles must not be able to obtain a privileged device. They could otherwise do so by assigning a tag, an
// owner or an address, by rekeying a device, or by undoing a revocation.
type privileges struct {
	role     string                // the caller's role
	rules    []cluster.Rule        // all rules
	tagRoles map[string][]string   // see cluster.SettingTagRoles
	isNamed  func(netip.Addr) bool // see cluster.Store.NamedByRules
	compiled *network.CompiledRules
}

// restrictedRole returns the caller's role; "" for an administrator and on the control socket.
func restrictedRole(ctx context.Context) string {
	if role := api.CallerOf(ctx).Role; role != api.RoleAdmin {
		return role
	}
	return ""
}

// checkPrivileges calls the check function with the caller's privileges and returns its result. For an administrator it returns
// nil without checking.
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
	return check(privileges{role, c.Rules, tagRoles, isNamed, c})
}

// named reports whether the matches function returns true for the source or destination of any rule.
func (p privileges) named(matches func(cluster.Selector) bool) bool {
	return slices.ContainsFunc(p.rules, func(r cluster.Rule) bool { return matches(r.From) || matches(r.To) })
}

// mayAssign returns an error if a change of tags adds a tag that the role may not assign. The arguments are the old and the new
// tags.
func (p privileges) mayAssign(before, after cluster.Tags) error {
	for _, tag := range after.List() {
		roles, listed := p.tagRoles[tag]
		if before.Has(tag) || slices.Contains(roles, p.role) {
			continue
		}
		if listed || p.named(func(e cluster.Selector) bool { return e.Kind == cluster.SelectTag && e.Name == tag }) {
			hint := fmt.Sprintf("ask an administrator to assign the tag, or to run `gatemesh cluster set %s %s=%s`", cluster.SettingTagRoles, tag, p.role)
			return api.Errorf(api.Forbidden, hint, "the role %s may not assign the tag %s", p.role, tag)
		}
	}
	return nil
}

// mayAssignOwner returns an error if rules may give access to the devices of the person with the given ID, which may be "". Any
// rule with a group counts, because the person may join that group later, and a directory does not ask an administrator first.
func (p privileges) mayAssignOwner(id string) error {
	if id == "" || !p.named(func(e cluster.Selector) bool { return e.Kind == cluster.SelectGroup || e.Person == id }) {
		return nil
	}
	return api.Errorf(api.Forbidden, "it needs the role admin; people can add their own devices",
		"the role %s may not choose this owner, because rules give access by user or group", p.role)
}

// mayAssignDetails is mayAssign and mayAssignOwner for a new device. The write reports invalid details later.
func (p privileges) mayAssignDetails(details map[string]string) error {
	normal, _ := cluster.NormalDetails(details)
	return cmp.Or(p.mayAssign("", cluster.Tags(normal[cluster.DetailTags])), p.mayAssignOwner(ownerAfter(cluster.Device{}, normal)))
}

// mayUse returns an error if a rule names any of the addresses. Such addresses are never allocated automatically.
func (p privileges) mayUse(addresses []netip.Addr) error {
	for _, a := range addresses {
		if p.isNamed(a) {
			return api.Errorf(api.Forbidden, "it needs the role admin", "the role %s may not use the address %s, which is used in a rule",
				p.role, a)
		}
	}
	return nil
}

// mayGrantAccess checks an action that lets device d connect. It returns an error unless the caller's role could have created
// that device. The action argument is a verb for the error message.
func (p privileges) mayGrantAccess(action string, d cluster.Device) error {
	hint, reason := "it needs the role admin", ""
	refusal, refused := errors.AsType[*api.Error](cmp.Or(p.mayAssign("", d.Tags), p.mayUse(d.Addresses)))
	switch {
	case len(d.Networks) > 0:
		reason = "it has networks behind it"
	case d.RuleID != "" && p.named(func(e cluster.Selector) bool { return e.Device == d.RuleID }):
		reason = "a rule refers to it"
	case p.mayAssignOwner(d.OwnerID) != nil:
		reason = "it has an owner, and rules give access by user or group"
	case refused:
		hint, reason = refusal.Hint, refusal.Message
	default:
		return nil
	}
	return api.Errorf(api.Forbidden, hint, "the role %s may not %s %s: %s", p.role, action, d.Name, reason)
}

// mayLiftLimits applies mayGrantAccess if the given details would extend a device's lifetime. They do so if they postpone or
// remove the expiry, or if they change or remove the owner. Invalid details are reported later, by the write.
func (p privileges) mayLiftLimits(d cluster.Device, details map[string]string) error {
	normal, _ := cluster.NormalDetails(details)
	if text, set := normal[cluster.DetailExpires]; set && !d.Expires.IsZero() {
		if expires, err := time.Parse(time.RFC3339, text); err != nil || expires.After(d.Expires) {
			return p.mayGrantAccess("postpone the expiry of", d)
		}
	}
	if text, set := normal[cluster.DetailOwner]; set && d.OwnerID != "" && !strings.HasPrefix(text, d.OwnerID) {
		return p.mayGrantAccess("change the owner of", d)
	}
	return nil
}
