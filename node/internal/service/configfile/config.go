package configfile

import (
	"context"
	"fmt"
	"slices"
	"sync"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/internal/fault"
	"gatemesh/node/api"
	"gatemesh/node/internal/rules"
	"gatemesh/node/internal/service/change"
	"gatemesh/node/internal/service/fleet"
	"gatemesh/node/internal/service/settings"
)

// ExportConfig implements [api.ExportConfig].
func (s *Service) ExportConfig(ctx context.Context, q api.ConfigQuery) (api.Config, error) {
	out, err := s.Config(ctx, q.Secrets)
	if q.AllDevices {
		out.AllDevices = true
		out.Devices = s.configDevices(q)
	}
	return out, err
}

// Config returns the configuration without the self-added devices, and with the preshared keys if secrets is set.
func (s *Service) Config(ctx context.Context, secrets bool) (api.Config, error) {
	if secrets {
		s.cfg.Audit.Record(ctx, "show", "preshared keys of all devices")
	}
	out, err := s.exportSections()
	if err != nil {
		return out, err
	}
	if out.DNSRecords, err = s.configRecords(ctx); err != nil {
		return out, err
	}
	out.Rules, err = s.configRules()
	out.Devices = s.configDevices(api.ConfigQuery{Secrets: secrets})
	return out, err
}

// exportedEnabled returns the field "enabled" for a configuration document. It omits true, so that applying the
// document does not enable what has been disabled since the export.
func exportedEnabled(enabled bool) *bool {
	if enabled {
		return nil
	}
	return &enabled
}

// ApplyConfig implements [api.ApplyConfig].
func (s *Service) ApplyConfig(ctx context.Context, a api.ConfigApply) (api.ConfigApplied, error) {
	return s.applyConfig(ctx, &configRequest{ConfigApply: a})
}

// CheckConfig implements [api.CheckConfig].
func (s *Service) CheckConfig(ctx context.Context, c api.ConfigCheck) (api.ConfigApplied, error) {
	a := api.ConfigApply{Config: c.Config, DryRun: true, Remove: c.Remove, Merge: c.Merge}
	return s.applyConfig(ctx, &configRequest{ConfigApply: a, ignoreSecrets: true})
}

func (s *Service) applyConfig(ctx context.Context, a *configRequest) (out api.ConfigApplied, err error) {
	if err := checkSections(a.Config); err != nil {
		return out, err
	}
	if err := s.complete(a); err != nil {
		return out, err
	}
	hashes, err := s.hashPasswords(ctx, a)
	if err != nil {
		return out, err
	}
	p, err := s.writeConfig(ctx, a, hashes)
	if err != nil {
		return out, err
	}
	if !a.DryRun {
		// in a write of its own, so that many unchanged devices do not split a small change
		by := change.RequesterOf(ctx).WithoutKey()
		mark := func(w cluster.Writer) error {
			if err := w.MarkListed(ctx, a.listed); err != nil {
				return err
			}
			return w.EndMarks(ctx, a.marks)
		}
		if err := s.cfg.Committer.Commit(ctx, by, change.Options{Guard: change.Direct}, mark); err != nil {
			return out, fmt.Errorf("record what the applied file lists: %w", err)
		}
		p.Warnings = append(p.Warnings, s.cfg.Settings.AwaitParticipants(ctx, p.participants)...)
		s.log.Info("configuration applied", "changes", len(p.Changes))
		if len(p.change.EnrolKeys.Add) > 0 { // a device may use a new key at any gateway
			s.cfg.Replication.AwaitApplied(ctx)
		}
	}
	return p.ConfigApplied, nil
}

// configPlan is the change that a configuration document requires, and its description.
type configPlan struct {
	api.ConfigApplied
	change       cluster.Change
	participants settings.Participants
}

// writeConfig plans the change for a document, and writes it unless the request is a dry run. The hashes come from
// hashPasswords. The users, devices and networks are planned before the lock is taken: that may ask other gateways, and
// the write notices if they have changed since.
func (s *Service) writeConfig(
	ctx context.Context, a *configRequest, hashes map[string]string,
) (p configPlan, err error) {
	a.Config.Devices = s.withOwnKeys(a.Config.Devices)
	users, err := s.planUsers(a, hashes)
	if err == nil && !a.DryRun {
		err = s.checkAdmins(ctx, users, a.Force)
	}
	if err != nil {
		return p, err
	}
	people := sync.OnceValues(func() (model.People, error) {
		all, err := s.cfg.Access.People()
		return users.people(all), err
	})
	if p, err = s.planDevicesAndNetworks(ctx, a, users, people); err != nil {
		return p, err
	}
	p.change.Users = users.edits
	p.Changes = append(p.Changes, users.changes...)
	p.Warnings = append(p.Warnings, users.warnings...)
	p.change.KeepAdmin = !a.DryRun && mustKeepAdmin(ctx, users, a.Force)
	complete := sync.OnceValue(func() error { return s.completePlan(ctx, &p, a, people) })
	o := change.Options{DryRun: a.DryRun, Diff: a.DryRun, Force: a.Force || a.DryRun, IsFile: true}
	err = s.cfg.Committer.Commit(ctx, change.RequesterOf(ctx), o, func(w cluster.Writer) error {
		if err := complete(); err != nil {
			return err
		}
		return w.Apply(ctx, p.change)
	})
	if err == nil {
		err = complete() // Commit skips a repeated request, whose answer still needs the plan
	}
	return p, fleet.ApplyError(err)
}

// completePlan adds the sections of a document that are planned under the lock.
func (s *Service) completePlan(ctx context.Context, p *configPlan, a *configRequest, people settings.PeopleFunc) error {
	if err := s.addRules(p, a, people); err != nil {
		return err
	}
	if err := s.addRecords(p, a); err != nil {
		return err
	}
	if err := s.addReceivers(p, a); err != nil {
		return err
	}
	if err := s.addEnrolKeys(ctx, p, a); err != nil {
		return err
	}
	p.Unresolved = a.unresolved
	if err := a.checkOmissions(); err != nil || a.DryRun {
		return err
	}
	return s.cfg.Access.SetParents(ctx, p.change.EnrolKeys.Add)
}

// planDevicesAndNetworks returns the plan for a document's settings, networks and devices, which depend on each other.
func (s *Service) planDevicesAndNetworks(
	ctx context.Context, a *configRequest, users *userPlan, people settings.PeopleFunc,
) (p configPlan, err error) {
	settings, changes, err := s.cfg.Settings.Changed(a.Config.Settings, people)
	if err != nil {
		return p, err
	}
	if !a.ignoreSecrets { // a refusal would show a viewer the routes and connections of the hosts
		if err := s.cfg.Settings.CheckPoolSetting(ctx, settings); err != nil {
			return p, err
		}
	}
	edits, err := s.changedDevices(a, settings, people)
	if err != nil {
		return p, fleet.ApplyError(err)
	}
	owned, err := s.planOwned(users, edits)
	edits = owned.edits
	if err != nil {
		return p, err
	}
	networks, err := s.planNetworks(a, s.cfg.Settings.GatewaysAfter(settings))
	if err == nil && !a.ignoreSecrets { // a viewer must not probe the gateways' segments
		p.participants, err = s.cfg.Settings.CheckVirtualSetting(ctx, settings, networks.NetworkEdits, a.Force)
	}
	if err != nil {
		return p, err
	}
	networks.Force = a.Force || a.DryRun
	p.change = cluster.Change{Networks: networks.NetworkEdits, Settings: settings, Devices: edits, Owned: owned.owned}
	p.Changes = append(append([]api.ConfigChange{}, changes...), networks.changes...)
	lostAddresses := lostAddressWarnings(s.store.Devices(), edits)
	p.Warnings = slices.Concat(owned.warnings, lostAddresses)
	var removed []string
	primaries := s.primaryNames(edits)
	for _, e := range edits {
		p.Changes = append(p.Changes, describeEdit(e, primaries))
		if e.New == nil {
			removed = append(removed, e.Old.Name)
		}
	}
	return p, checkRemovals(a, "devices", removed)
}

// addRules adds a document's rules to p.
func (s *Service) addRules(p *configPlan, a *configRequest, people settings.PeopleFunc) error {
	list, err := s.planConfigRules(a, p.change.Devices, people)
	if err != nil {
		return err
	}
	changes, removed := list.Describe()
	p.change.Rules = list.Change
	p.Changes = append(p.Changes, changes...)
	if err := checkRemovals(a, "rules", removed); err != nil {
		return err
	}
	if a.Force || a.DryRun {
		return nil
	}
	return rules.CheckUnnamed(list.Compiled, list.Compiled.With(list.Change).Rules, p.change.Networks.Remove...)
}

func checkRemovals(a *configRequest, what string, names []string) error {
	if len(names) == 0 || a.Remove || a.DryRun {
		return nil
	}
	return fault.Errorf(fault.Invalid, "add --merge to keep them, or --remove to remove them",
		"%d %s are not in the file: %s", len(names), what, api.NameFew(names))
}
