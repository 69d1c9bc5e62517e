package service

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"

	"gatemesh/cluster"
	"gatemesh/node/api"
	"gatemesh/node/network"
)

// configRules returns the rules for a configuration document, or nil if the cluster has neither rules nor defaults.
func (s *Service) configRules() (*api.ConfigRules, error) {
	c, err := s.rules()
	if err != nil || c.Unset() && len(c.Rules)+len(c.Expectations) == 0 {
		return nil, err
	}
	out := &api.ConfigRules{Defaults: ruleDefaults(c.Defaults), Rules: []api.NewRule{}}
	for _, r := range slices.Concat(c.Rules, c.Expectations) {
		out.Rules = append(out.Rules, writtenRule(c, r))
	}
	slices.SortFunc(out.Rules, func(a, b api.NewRule) int {
		return cmp.Or(cmp.Compare(a.From, b.From), cmp.Compare(a.To, b.To), cmp.Compare(a.Expect, b.Expect))
	})
	return out, nil
}

// planConfigRules returns the rule changes that a configuration document requires, assuming that edits are applied. The document
// may name tags and networks that do not exist, because exported rules can too. Its defaults are always in the plan: a new
// cluster's defaults are not stored, and an import would drop them.
func (s *Service) planConfigRules(a api.ConfigApply, edits []cluster.DeviceEdit) (*rulePlan, error) {
	c, err := s.rules()
	if err != nil {
		return nil, err
	}
	p := &rulePlan{ruleEnds: s.ruleEnds(c), anyTag: true, anyNetwork: true}
	want := a.Config.Rules
	if want == nil {
		return p, nil
	}
	if n := cluster.MaxRules + cluster.MaxExpectations; len(want.Rules) > max(n, len(c.Rules)+len(c.Expectations)) {
		return nil, api.Errorf(api.Invalid, "", "a cluster has at most %d rules and %d expectations", cluster.MaxRules, cluster.MaxExpectations)
	}
	p.find = findAfter(edits, s.deviceCalled)
	if err := cmp.Or(p.setDefaults(want.Defaults), p.add(want.Rules)); err != nil {
		return nil, err
	}
	have, wanted := map[string]cluster.Rule{}, map[string]bool{}
	for _, r := range p.change.Put {
		wanted[r.ID] = true
	}
	for _, r := range slices.Concat(c.Rules, c.Expectations) {
		if have[r.ID] = r; !wanted[r.ID] && !a.Merge {
			p.change.Remove = append(p.change.Remove, r.ID)
		}
	}
	p.change.Put = slices.DeleteFunc(p.change.Put, func(r cluster.Rule) bool {
		old, ok := have[r.ID]
		return ok && old.Note == r.Note && old.Expect == r.Expect
	})
	return p, p.checkLimits()
}

// findAfter returns a function that finds devices by the names that they have after edits.
func findAfter(edits []cluster.DeviceEdit, find func(string) (cluster.Device, error)) func(string) (cluster.Device, error) {
	after, freed := map[string]cluster.Device{}, map[string]bool{}
	for _, e := range edits {
		if e.Old != nil {
			freed[e.Old.Name] = true
		}
		if e.New != nil {
			after[e.New.Name] = edited(e)
		}
	}
	return func(name string) (cluster.Device, error) {
		d, ok := after[name]
		switch {
		case ok:
			return d, nil
		case freed[name]:
			return d, api.Errorf(api.Invalid, "change that rule, too", "a rule names device %q, which the file removes or renames", name)
		}
		return find(name)
	}
}

// edited returns the device after edit e, which must not be a removal. Only the fields that rules use are updated.
func edited(e cluster.DeviceEdit) (d cluster.Device) {
	if d.Created = e.New.Created; e.Old != nil {
		d = *e.Old
	}
	kept := slices.DeleteFunc(slices.Clone(d.Addresses), func(a netip.Addr) bool {
		return e.New.Exact || slices.ContainsFunc(e.New.Addresses, func(b netip.Addr) bool { return a.Is4() == b.Is4() })
	})
	d.Key, d.Name, d.Addresses = e.New.Key, e.New.Name, append(kept, e.New.Addresses...)
	if e.New.Networks != nil {
		d.Networks = e.New.Networks
	}
	if text, ok := e.New.Details[cluster.DetailTags]; ok {
		d.Tags = cluster.Tags(text)
	}
	return d
}

// simulateConfig returns a function that applies the network edits, device edits and rule plan to a RuleState.
func simulateConfig(networks cluster.NetworkEdits, edits []cluster.DeviceEdit, p *rulePlan) func(network.RuleState) network.RuleState {
	var devices []cluster.Device
	for _, e := range edits {
		if e.Old != nil && (e.New == nil || e.New.Key != e.Old.Key) {
			devices = append(devices, cluster.Device{Key: e.Old.Key, Networks: []cluster.BranchNetwork{}})
		}
		if e.New != nil {
			devices = append(devices, edited(e))
		}
	}
	return func(s network.RuleState) network.RuleState {
		return p.simulate(withDevices(s.WithNetworks(networks), devices))
	}
}

// describe returns the changes of a plan, and separately the rules that it removes.
func (p *rulePlan) describe() (changes []api.ConfigChange, removed []string) {
	c := p.rules
	if is := c.With(p.change).Defaults; is != c.Defaults {
		changes = append(changes, api.ConfigChange{What: api.Changed, Object: "defaults of rules", Fields: []string{
			fmt.Sprintf("devices: %s → %s", cmp.Or(c.Devices, "none"), is.Devices),
			fmt.Sprintf("networks: %s → %s", cmp.Or(c.Defaults.Networks, "none"), is.Networks),
		}})
	}
	have := map[string]cluster.Rule{}
	for _, r := range slices.Concat(c.Rules, c.Expectations) {
		have[r.ID] = r
	}
	for _, r := range p.change.Put {
		r.From.Device, r.To.Device = "", "" // print the device names used in the file
		change := api.ConfigChange{What: api.Added, Object: fmt.Sprintf("rule from %s to %s", r.From, r.To)}
		if r.Expect != "" {
			change.Object = fmt.Sprintf("expectation %s from %s to %s", r.Expect, r.From, r.To)
		}
		if _, ok := have[r.ID]; ok {
			change.What = api.Changed
		}
		changes = append(changes, change)
	}
	for _, id := range p.change.Remove {
		removed = append(removed, ruleText(c, have[id]))
		changes = append(changes, api.ConfigChange{What: api.Removed, Object: ruleText(c, have[id])})
	}
	return changes, removed
}
