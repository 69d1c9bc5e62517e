package service

import (
	"cmp"
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/internal/fault"
	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/internal/membership"
	"gatemesh/node/internal/rules"
)

// ExportConfig implements [api.ExportConfig].
func (s *Service) ExportConfig(ctx context.Context, q api.ConfigQuery) (api.Config, error) {
	out, err := s.Config(ctx, q.Secrets)
	if q.AllDevices {
		out.AllDevices = true
		out.Devices = configDevices(s.store.Devices(), q)
	}
	return out, err
}

// Config returns the configuration without the self-added devices, and with the preshared keys if secrets is set.
func (s *Service) Config(ctx context.Context, secrets bool) (api.Config, error) {
	if secrets {
		s.audit(ctx, "show", "preshared keys of all devices")
	}
	out, err := s.exportSections()
	if err != nil {
		return out, err
	}
	out.Rules, err = s.configRules()
	out.Devices = configDevices(s.store.Devices(), api.ConfigQuery{Secrets: secrets})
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
	// also after an error, because a large change may have been written in part
	s.cfg.Access.RegisterAssignedOwners(ctx, p.owners...)
	if err != nil {
		return out, err
	}
	if !a.DryRun {
		// in a write of its own, so that many unchanged devices do not split a small change
		if err := s.store.MarkListed(ctx, a.listed); err != nil {
			return out, fmt.Errorf("record which devices the applied file lists: %w", err)
		}
		s.log.Info("configuration applied", "changes", len(p.Changes))
		if len(p.change.EnrolKeys.Add) > 0 { // a device may use a new key at any gateway
			s.AwaitReplication(ctx)
		}
	}
	return p.ConfigApplied, nil
}

// configPlan is the change that a configuration document requires, and its description.
type configPlan struct {
	api.ConfigApplied
	change cluster.Change
	owners []string // IDs of the owners that the change assigns; nil until the write begins
}

// writeConfig plans the change for a document, and writes it unless the request is a dry run. The hashes come from
// hashPasswords. Each lock is taken before its section is planned, because the plan depends on what exists. A dry
// run takes no lock, so that a viewer cannot delay a change.
func (s *Service) writeConfig(
	ctx context.Context, a *configRequest, hashes map[string]string,
) (p configPlan, err error) {
	a.Config.Devices = s.withOwnKeys(a.Config.Devices)
	if a.Config.Users != nil && !a.DryRun {
		s.demoting.Lock()
		defer s.demoting.Unlock()
	}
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
	if !a.DryRun {
		unlock, err := s.lockRules(ctx)
		if err != nil {
			return p, err
		}
		defer unlock()
		if a.Config.Receivers != nil {
			defer s.running.Load().Alerts.LockSettings()()
		}
		if a.Config.EnrolKeys != nil {
			defer s.cfg.Access.LockGrants()()
		}
	}
	if err := s.addRules(ctx, &p, a, users, people); err != nil {
		return p, err
	}
	if err := s.addReceivers(&p, a); err != nil {
		return p, err
	}
	if err := s.addEnrolKeys(ctx, &p, a); err != nil {
		return p, err
	}
	p.Unresolved = a.unresolved
	if err := a.checkOmissions(); err != nil || a.DryRun {
		return p, err
	}
	if err := s.cfg.Access.SetParents(ctx, p.change.EnrolKeys.Add); err != nil {
		return p, err
	}
	for _, e := range p.change.Devices {
		if e.New != nil {
			p.owners = append(p.owners, rules.OwnerAfter(model.Device{}, e.New.Details))
		}
	}
	return p, configError(s.store.Apply(ctx, p.change))
}

// planDevicesAndNetworks returns the plan for a document's settings, networks and devices, which depend on each other.
func (s *Service) planDevicesAndNetworks(
	ctx context.Context, a *configRequest, users *userPlan, people peopleFunc,
) (p configPlan, err error) {
	settings, changes, err := s.changedSettings(a.Config.Settings, people)
	if err != nil {
		return p, err
	}
	if !a.ignoreSecrets { // a refusal would show a viewer the routes and connections of the hosts
		if err := s.checkPoolSetting(ctx, settings); err != nil {
			return p, err
		}
	}
	edits, err := s.changedDevices(a, settings, people)
	if err != nil {
		return p, configError(err)
	}
	owned, err := s.planOwned(users, edits)
	if err == nil && !a.Force && !a.DryRun {
		err = s.checkCallersDevice(ctx, owned)
	}
	edits = owned.edits
	if err != nil {
		return p, err
	}
	networks, err := s.planNetworks(a)
	if err == nil {
		err = s.checkTogether(networks.NetworkEdits, edits, settings, a.Force || a.DryRun)
	}
	if err != nil {
		return p, err
	}
	// without Force, the write checks the branches again
	networks.Force = a.Force || slices.ContainsFunc(edits, changesBranch)
	p.change = cluster.Change{Networks: networks.NetworkEdits, Settings: settings, Devices: edits, Owned: owned.owned}
	p.Changes = append(append([]api.ConfigChange{}, changes...), networks.changes...)
	p.Warnings = slices.Concat(s.portWarnings(settings), owned.warnings, lostAddressWarnings(s.store.Devices(), edits))
	var removed []string
	for _, e := range edits {
		p.Changes = append(p.Changes, describeEdit(e))
		if e.New == nil {
			removed = append(removed, e.Old.Name)
		}
	}
	return p, checkRemovals(a, "devices", removed)
}

// addRules adds a document's rules to p, and checks all of p against the expectations. The caller must hold
// s.changingRules, except in a dry run.
func (s *Service) addRules(
	ctx context.Context, p *configPlan, a *configRequest, users *userPlan, people peopleFunc,
) error {
	list, err := s.planConfigRules(a, p.change.Devices, people)
	if err != nil {
		return err
	}
	changes, removed := list.Describe()
	p.change.Rules, p.Changes = list.Change, append(p.Changes, changes...)
	if err := checkRemovals(a, "rules", removed); err != nil {
		return err
	}
	err = rules.CheckUnnamed(list.Compiled, list.Compiled.With(list.Change).Rules, p.change.Networks.Remove...)
	if err != nil && !a.Force && !a.DryRun {
		return err
	}
	simulate := simulateConfig(p.change.Networks, p.change.Devices, list)
	return s.checkExpectations(ctx, a.Force || a.DryRun, func(state rules.State) rules.State {
		state.People = users.people(state.People)
		return simulate(state)
	})
}

func checkRemovals(a *configRequest, what string, names []string) error {
	if len(names) == 0 || a.Remove || a.DryRun {
		return nil
	}
	return fault.Errorf(fault.Invalid, "add --merge to keep them, or --remove to remove them",
		"%d %s are not in the file: %s", len(names), what, api.NameFew(names))
}

// changedSettings returns the settings in want that differ from the cluster's, and a description of each change.
func (s *Service) changedSettings(
	want map[string]string, people peopleFunc,
) (map[string][]byte, []api.ConfigChange, error) {
	settings := map[string][]byte{}
	var changes []api.ConfigChange
	want, err := s.withLoginGroups(want, people)
	if err != nil {
		return nil, nil, err
	}
	for _, name := range slices.Sorted(maps.Keys(want)) {
		setting, ok := model.FindAdminSetting(name)
		if !ok {
			var names []string
			for _, x := range model.AdminSettings {
				names = append(names, x.Name)
			}
			return nil, nil, fault.Errorf(fault.Invalid, "the settings are "+strings.Join(names, ", "),
				"there is no setting %q", name)
		}
		if err := setting.Check(want[name]); err != nil {
			return nil, nil, fault.Errorf(fault.Invalid, "", "setting %q %v", name, err)
		}
		is := s.store.AdminSetting(name)
		if is != cluster.NormalSetting(name, want[name]) {
			settings[name] = []byte(want[name])
			changes = append(changes, api.ConfigChange{
				What: api.Changed, Object: "setting " + name,
				Fields: []string{cmp.Or(is, "none") + " → " + cmp.Or(want[name], "none")},
			})
		}
	}
	if err := s.running.Load().DNS.CheckSettings(settings); err != nil {
		return nil, nil, err
	}
	resolvers, _ := model.ParseResolvers(string(settings[model.SettingDNSResolvers])) // checked above
	for _, r := range resolvers {
		if err := s.cfg.Outbound.CheckResolver(r.Addr); err != nil {
			return nil, nil, err
		}
	}
	return settings, changes, nil
}

// checkPoolSetting calls checkNewPool if the changed settings include the pool.
func (s *Service) checkPoolSetting(ctx context.Context, settings map[string][]byte) error {
	if prefix, ok := settings[model.SettingPool]; ok {
		return s.checkNewPool(ctx, string(prefix))
	}
	return nil
}

// configError converts a store error to an API error.
func configError(err error) error {
	var exists *cluster.ExistsError
	switch {
	case errors.As(err, &exists) && exists.Field != "user":
		return fault.Errorf(fault.Invalid, "names and keys are unique", "%s %s is in the file twice",
			exists.Field, exists.Value)
	// added, changed or removed since the plan
	case exists != nil, errors.Is(err, cluster.ErrDevicesChanged), errors.Is(err, model.ErrNotFound):
		return fault.Errorf(fault.Unavailable, "look at `gatemesh config diff` and apply again", "%v", err)
	}
	return deviceError("", err)
}

// GatewayConfig implements [api.ShowGatewayConfig].
func (s *Service) GatewayConfig(ctx context.Context, secrets bool) (api.GatewayConfig, error) {
	r := s.running.Load()
	key := ""
	if secrets {
		s.audit(ctx, "show", "cluster key")
		k, err := s.membership.ClusterKey()
		if err != nil {
			return api.GatewayConfig{}, err
		}
		key = k.String()
	}
	_, port, err := membership.SplitPort(s.cfg.Mesh)
	if err != nil {
		return api.GatewayConfig{}, err
	}
	members := s.store.Members()
	join := r.Mesh.Addr().String()
	for _, g := range members {
		if g.Node != s.self && len(g.Mesh) > 0 {
			join += "," + g.Mesh[0].String()
		}
	}
	return api.GatewayConfig{
		Key: key, Join: join, Mesh: ":" + strconv.Itoa(int(port)),
		Listen:   cmp.Or(s.cfg.Listen, ":"+strconv.Itoa(int(r.Engine.Port()))),
		Capacity: s.cfg.Capacity, Dataplane: s.cfg.Dataplane, Cluster: membership.ClusterName(r.Cluster.ID),
	}, nil
}

func parseSecretKey(s string) (k model.Key, err error) {
	b, err := base64.StdEncoding.Strict().DecodeString(s)
	if err == nil && len(b) != len(k) {
		err = fmt.Errorf("%d bytes", len(b))
	}
	copy(k[:], b)
	return k, err
}

// ListSettings implements [api.ListSettings].
func (s *Service) ListSettings(context.Context) ([]api.Setting, error) {
	out := make([]api.Setting, 0, len(model.AdminSettings))
	for _, x := range model.AdminSettings {
		v := s.store.AdminSetting(x.Name)
		out = append(out, api.Setting{Name: x.Name, Value: v, Default: x.Default, Empty: x.Empty, Meaning: x.Meaning})
	}
	return out, nil
}

// ChangeSettings implements [api.ChangeSettings].
func (s *Service) ChangeSettings(ctx context.Context, want map[string]string) (api.ConfigApplied, error) {
	out := api.ConfigApplied{Changes: []api.ConfigChange{}}
	for name, v := range want {
		if x, ok := model.FindAdminSetting(name); ok && x.Empty != "" && v == x.Empty {
			want[name] = ""
		}
	}
	settings, changes, err := s.changedSettings(want, s.cfg.Access.People)
	if err != nil || len(settings) == 0 {
		return out, err
	}
	if err := s.checkPoolSetting(ctx, settings); err != nil {
		return out, err
	}
	if err := done(s.store.SetSettings(once(ctx), settings)); err != nil {
		return out, deviceError("", err)
	}
	s.log.Info("settings changed", "changes", len(changes))
	out.Changes, out.Warnings = changes, s.portWarnings(settings)
	return out, nil
}

// kindPool is the mesh call that checks whether a peer's host can route the prefix in the request. The reply is empty
// if the host can, and otherwise holds the reason.
const kindPool mesh.Method[[]byte, []byte] = "pool"

// poolWait is the timeout for replies to kindPool.
const poolWait = 2 * time.Second

// checkNewPool refuses a prefix that any gateway's host already uses. A gateway that does not reply is skipped. If its
// host has a collision, that gateway reports the collision later, when the new pool reaches it.
func (s *Service) checkNewPool(ctx context.Context, prefix string) error {
	r := s.running.Load()
	refusal := func(gateway string, answer []byte) error {
		if len(answer) == 0 {
			return nil
		}
		return fault.Errorf(fault.Invalid, "choose another prefix", "gateway %s refuses: %.400q", gateway, answer)
	}
	ctx, cancel := context.WithTimeout(ctx, poolWait)
	defer cancel()
	answer, err := s.onPool(ctx, s.self, []byte(prefix))
	if err != nil {
		return err
	}
	if err := refusal(s.membership.Self().Name, answer); err != nil {
		return err
	}
	var g errgroup.Group
	for _, m := range s.peers.View().Linked() {
		g.Go(func() error {
			answer, _ := kindPool.Call(ctx, r.Mesh, m.ID, []byte(prefix))
			return refusal(m.Name, answer)
		})
	}
	return g.Wait()
}

func (s *Service) onPool(_ context.Context, _ gateway.ID, payload []byte) ([]byte, error) {
	prefix, err := model.ParsePool(string(payload))
	if err != nil {
		return nil, err
	}
	if reason := s.running.Load().CheckPool(prefix); reason != nil {
		return []byte(reason.Error()), nil
	}
	return nil, nil
}
