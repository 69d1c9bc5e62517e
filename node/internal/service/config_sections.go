package service

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/internal/fault"
	"gatemesh/node/api"
	"gatemesh/node/internal/rules"
	"gatemesh/vpn/agent/control"
)

// maxSection limits the users, receivers and enrol keys of a document, each.
const maxSection = 10_000

// checkSections refuses a document with too many users, receivers or enrol keys, or with a name twice.
func checkSections(c api.Config) error {
	if err := checkSection("user", c.Users, func(u api.ConfigUser) string { return u.Name }); err != nil {
		return err
	}
	if err := checkSection("receiver", c.Receivers, func(r api.ConfigReceiver) string { return r.Name }); err != nil {
		return err
	}
	return checkSection("enrol key", c.EnrolKeys, func(k api.ConfigEnrolKey) string { return k.Name })
}

func checkSection[T any](noun string, all []T, name func(T) string) error {
	if len(all) > maxSection {
		return fault.Errorf(fault.Invalid, "split it, and apply the parts with --merge",
			"the file has more than %d %ss", maxSection, noun)
	}
	seen := map[string]bool{}
	for _, x := range all {
		if seen[name(x)] {
			return fault.Errorf(fault.Invalid, "names are unique", "%s %.70q is in the file twice", noun, name(x))
		}
		seen[name(x)] = true
	}
	return nil
}

// exportSections sets the users, receivers and enrol keys of c, without their secrets.
func (s *Service) exportSections(c *api.Config) error {
	var err error
	if c.Users, err = s.configUsers(); err != nil {
		return err
	}
	if c.Receivers, err = s.running.Load().Alerts.ConfigReceivers(); err != nil {
		return err
	}
	c.EnrolKeys, err = s.cfg.Access.ConfigEnrolKeys()
	return err
}

// addReceivers adds a document's receivers to p.
func (s *Service) addReceivers(p *configPlan, a api.ConfigApply) error {
	if a.Config.Receivers == nil {
		return nil
	}
	plan, err := s.running.Load().Alerts.PlanReceivers(a.Config.Receivers, a.Merge, s.cfg.Outbound.CheckURL)
	if err != nil {
		return err
	}
	p.change.Alerts, p.Changes = plan.Settings, append(p.Changes, plan.Changes...)
	return checkRemovals(a, "receivers", plan.Removed)
}

// addEnrolKeys adds a document's enrol keys to p.
func (s *Service) addEnrolKeys(ctx context.Context, p *configPlan, a api.ConfigApply) error {
	if a.Config.EnrolKeys == nil {
		return nil
	}
	want := slices.Clone(a.Config.EnrolKeys)
	for i := range want {
		want[i].Secret = enrolSecret(want[i].Secret)
	}
	plan, err := s.cfg.Access.PlanEnrolKeys(want, a.Merge)
	if err != nil {
		return configError(err)
	}
	p.change.EnrolKeys = plan.EnrolKeyEdits
	p.Changes = append(p.Changes, plan.Changes...)
	p.Warnings = append(p.Warnings, plan.Warnings...)
	if c := api.CallerOf(ctx); c.Method == api.ByAPIToken {
		for _, g := range plan.Add {
			p.Warnings = append(p.Warnings, fmt.Sprintf("enrol key %s works only as long as the API token %s, which expires on %s",
				g.Name, c.Name, c.Expires.Format(time.DateOnly)))
		}
	}
	return checkRemovals(a, "enrol keys", plan.Removed)
}

// enrolSecret returns the secret within a whole enrol key. It returns any other text unchanged.
func enrolSecret(text string) string {
	if key, err := control.ParseEnrolKey(text); err == nil {
		return key.Secret
	}
	return text
}

// PrintEnrolKey implements [api.PrintEnrolKey].
func (s *Service) PrintEnrolKey(_ context.Context, ref string, in api.EnrolKeySecret) (api.MintedEnrolKey, error) {
	secret := enrolSecret(in.Secret)
	described, err := s.cfg.Access.EnrolKeyWithSecret(ref, secret)
	if err != nil {
		return api.MintedEnrolKey{}, err
	}
	key, err := s.enrolKeyFor(in.Addresses)
	if err != nil {
		return api.MintedEnrolKey{}, err
	}
	key.Secret, key.Stateless = secret, described.Stateless
	return api.MintedEnrolKey{EnrolKey: described, Secret: key.Text(), Addresses: key.Addresses}, nil
}

// withLoginGroups returns the settings with the groups of new login requirements resolved as in rules. The short name
// of a directory's group would otherwise mean a local group, and no device would need a login.
func (s *Service) withLoginGroups(settings map[string]string, planned peopleFunc) (map[string]string, error) {
	want, _ := model.ParseLoginRequirements(settings[model.SettingRequireLogin]) // the caller reports invalid text
	if len(want) == 0 {
		return settings, nil
	}
	stored := s.store.AdminSetting(model.SettingRequireLogin)
	people, err := planned()
	if err != nil {
		return nil, err
	}
	existing, _ := model.ParseLoginRequirements(stored) // unreadable text can be replaced
	groups, settings := s.groups(people), maps.Clone(settings)
	for i, r := range want {
		if r.Devices.Kind != model.SelectGroup {
			continue
		}
		if at := existing.Index(r.Devices); at >= 0 {
			want[i].Devices = existing[at].Devices
		} else if want[i].Devices.Name, err = findLoginGroup(groups, r.Devices.Name, "write group:local/NAME"); err != nil {
			return nil, fault.About("setting "+model.SettingRequireLogin, err)
		}
	}
	settings[model.SettingRequireLogin] = want.String()
	return settings, nil
}

// findLoginGroup is like FindGroup, but refuses a name without a source if it would mean a local group without members.
// ifEmpty is the hint for a caller who does mean that group.
func findLoginGroup(groups []api.Group, text, ifEmpty string) (id string, err error) {
	id, err = rules.FindGroup(groups, text)
	written, _ := model.SplitSource(text)
	found, _ := model.SplitSource(id)
	hasMembers := slices.ContainsFunc(groups, func(g api.Group) bool { return g.ID == id && g.People > 0 })
	if err == nil && written == "" && found == "" && !hasMembers {
		return "", rules.UnknownGroup(groups, text, "; for an empty local group, "+ifEmpty)
	}
	return id, err
}

// exportedLoginRequirements returns the setting require-login for a configuration document. Local groups have their
// source, as in Exported.
func exportedLoginRequirements(stored string) string {
	all, err := model.ParseLoginRequirements(stored)
	if err != nil {
		return stored
	}
	for i, r := range all {
		if source, _ := model.SplitSource(r.Devices.Name); r.Devices.Kind == model.SelectGroup && source == "" {
			all[i].Devices.Name = model.SourceLocal + "/" + r.Devices.Name
		}
	}
	return all.String()
}
