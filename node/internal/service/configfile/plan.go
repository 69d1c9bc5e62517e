package configfile

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/internal/fault"
	"gatemesh/node/api"
	"gatemesh/node/internal/rules"
	"gatemesh/node/internal/service/gateways"
	"gatemesh/node/internal/service/settings"
)

// configNetworks returns the networks for a configuration document, or nil if there are none.
func (s *Service) configNetworks() (all []api.NewNetwork, err error) {
	known := s.store.Gateways()
	networks, err := s.store.Networks()
	for _, n := range networks {
		all = append(all, gateways.DefinitionOf(n, known))
	}
	return all, err
}

// networkPlan holds the network changes that a configuration document requires.
type networkPlan struct {
	cluster.NetworkEdits
	changes []api.ConfigChange
}

// planNetworks returns the edits that produce the networks of a configuration document.
func (s *Service) planNetworks(a *configRequest, known []model.Gateway) (plan networkPlan, err error) {
	if a.Config.Networks == nil {
		return plan, nil
	}
	omitted, err := s.configNetworks()
	if err != nil {
		return plan, err
	}
	for _, want := range a.Config.Networks {
		var old api.NewNetwork
		j := slices.IndexFunc(omitted, func(n api.NewNetwork) bool { return n.Name == want.Name })
		if j >= 0 {
			old = omitted[j]
		}
		n, err := gateways.ParseNetwork(networkWith(old, want), known)
		if err != nil {
			return plan, err
		}
		c := api.ConfigChange{What: api.Added, Object: "network " + n.Name}
		if j >= 0 {
			c.What = api.Changed
			c.Fields = changedFields(old, gateways.DefinitionOf(n, known))
			omitted = slices.Delete(omitted, j, j+1)
			if len(c.Fields) == 0 {
				continue
			}
		}
		if err := gateways.CheckModes(n, known); err != nil {
			return plan, err
		}
		plan.Put = append(plan.Put, n)
		plan.changes = append(plan.changes, c)
	}
	for _, n := range omitted {
		if !a.Merge {
			plan.Remove = append(plan.Remove, n.Name)
			plan.changes = append(plan.changes, api.ConfigChange{What: api.Removed, Object: "network " + n.Name})
		}
	}
	return plan, checkRemovals(a, "networks", plan.Remove)
}

// networkWith returns n with the fields that c sets.
func networkWith(n api.NewNetwork, c api.ConfigNetwork) api.NewNetwork {
	if changesKind(n.Domains, c) { // only the gateways suit both kinds
		n = api.NewNetwork{Via: n.Via}
	}
	n.Name = c.Name
	n.SyntheticPrefix = cmp.Or(c.SyntheticPrefix, n.SyntheticPrefix)
	if c.Domains != nil {
		n.Domains = c.Domains
	}
	if c.ResolvesTo != nil {
		n.ResolvesTo = c.ResolvesTo
	}
	n.Probe = *cmp.Or(c.Probe, &n.Probe)
	n.Routed = *cmp.Or(c.Routed, &n.Routed)
	if c.Prefixes != nil {
		n.Prefixes = c.Prefixes
	}
	if c.Via != nil {
		n.Via = c.Via
	}
	if c.NATAddresses != nil {
		n.NATAddresses = c.NATAddresses
	}
	return n
}

func changedFields(was, is api.NewNetwork) (fields []string) {
	field := func(name string, was, is any) {
		if a, b := fmt.Sprint(was), fmt.Sprint(is); a != b {
			fields = append(fields, fmt.Sprintf("%s: %s → %s", name, cmp.Or(a, "none"), cmp.Or(b, "none")))
		}
	}
	field("prefixes", was.Prefixes, is.Prefixes)
	field("domains", strings.Join(was.Domains, ","), strings.Join(is.Domains, ","))
	field("resolves-to", was.ResolvesTo, is.ResolvesTo)
	field("synthetic-prefix", was.SyntheticPrefix, is.SyntheticPrefix)
	field("via", was.Via, is.Via)
	field("probe", was.Probe, is.Probe)
	field("routed", was.Routed, is.Routed)
	field("nat-addresses", strings.Join(was.NATAddresses, ","), strings.Join(is.NATAddresses, ","))
	return fields
}

// configRules returns the rules for a configuration document.
func (s *Service) configRules() (*api.ConfigRules, error) {
	c, err := s.cfg.Rulebook.Current()
	if err != nil {
		return nil, err
	}
	namesakes, err := s.namesakes(c)
	if err != nil {
		return nil, err
	}
	out := &api.ConfigRules{Defaults: rules.DescribeDefaults(c.Defaults), Rules: []api.ConfigRule{}}
	for _, r := range slices.Concat(c.Rules, c.Expectations) {
		if r.Expired {
			continue
		}
		e := rules.Exported(c, namesakes, r)
		out.Rules = append(out.Rules, api.ConfigRule{
			From:     e.From,
			To:       e.To,
			Expect:   e.Expect,
			Note:     omitZero(e.Note),
			Disabled: e.Disabled,
			Expires:  e.Expires,
		})
	}
	slices.SortFunc(out.Rules, func(a, b api.ConfigRule) int {
		return cmp.Or(cmp.Compare(a.From, b.From), cmp.Compare(a.To, b.To), cmp.Compare(a.Expect, b.Expect),
			cmp.Compare(a.Expires, b.Expires))
	})
	return out, nil
}

// planConfigRules returns the rule changes that a configuration document requires, assuming that edits are applied. The
// document may name tags and networks that do not exist, because exported rules can do so too. The plan always includes
// the document's defaults. The reason is that a new cluster's defaults are not stored, so an import would drop them.
func (s *Service) planConfigRules(
	a *configRequest, edits []cluster.DeviceEdit, people settings.PeopleFunc,
) (*rules.Plan, error) {
	c, err := s.cfg.Rulebook.Current()
	if err != nil {
		return nil, err
	}
	p := s.cfg.Rulebook.Plan(c, rules.TrustOfDocument(c, a.Config), a.Force)
	p.AnyTag = true
	p.AnyNetwork = true
	want := a.Config.Rules
	if want == nil {
		return p, nil
	}
	if n := model.MaxRules + model.MaxExpectations; len(want.Rules) > max(n, len(c.Rules)+len(c.Expectations)) {
		return nil, fault.Errorf(fault.Invalid, "", "a cluster has at most %d rules and %d expectations",
			model.MaxRules, model.MaxExpectations)
	}
	p.Find = findAfter("rule", edits, s.cfg.Rulebook.DeviceCalled)
	p.People = people
	_, imported := s.store.Setting(model.SettingImport)
	defaults := a.completeDefaults(want.Defaults, c.Defaults, imported)
	if err := p.SetDefaults(a.keepDefaults(defaults, c.Defaults)); err != nil {
		return nil, err
	}
	listed := withoutExpired(want.Rules, p.Now)
	if err := p.Add(newRules(listed)); err != nil {
		return nil, err
	}
	have := map[string]model.Rule{}
	for _, r := range slices.Concat(c.Rules, c.Expectations) {
		have[r.ID] = r
	}
	namesakes, err := s.namesakes(c)
	if err != nil {
		return nil, err
	}
	planned := p.Change.Put
	p.Change.Put = nil
	var ids []string
	for i, w := range listed { // p.Add has put one rule for each
		r, ok := a.keepPeople(planned[i], w, namesakes, have)
		ids = append(ids, r.ID)
		if !ok {
			continue
		}
		if _, exists := have[r.ID]; !exists && a.marks.IsRemovedRule(r.ID) {
			a.leaveRemovedRule(w)
			continue
		}
		a.completeRule(&r, w, have[r.ID])
		p.Change.Put = append(p.Change.Put, r)
	}
	if !a.Merge && !a.omitsRules {
		a.marks.AgreeWithRules(ids)
	}
	wanted := map[string]bool{}
	for _, r := range p.Change.Put {
		wanted[r.ID] = true
	}
	for _, r := range slices.Concat(c.Rules, c.Expectations) {
		if !wanted[r.ID] && !a.Merge && !r.ExpiredAt(p.Now) {
			p.Change.Remove = append(p.Change.Remove, r.ID)
		}
	}
	p.Change.Put = slices.DeleteFunc(p.Change.Put, func(r model.Rule) bool {
		old, ok := have[r.ID]
		return ok && old.Note == r.Note && old.Expect == r.Expect && old.Disabled == r.Disabled
	})
	p.RemoveExpired()
	return p, p.CheckLimits()
}

func (s *Service) namesakes(c *rules.Compiled) (rules.Namesakes, error) {
	owners, err := s.store.Owners()
	return rules.NewNamesakes(owners, c.Rules), err
}

// keepPeople returns the rule that a document's entry w stands for, so that no rule passes to a namesake. r is the entry
// with the people who have its names now, and "have" holds the cluster's rules. ok is false if the entry is left out.
func (a *configRequest) keepPeople(
	r model.Rule, w api.ConfigRule, namesakes rules.Namesakes, have map[string]model.Rule,
) (_ model.Rule, ok bool) {
	if _, exists := have[r.ID]; exists || r.Expect != "" { // an expectation gives no access
		return r, true
	}
	readings := namesakes.Readings(r, w.From, w.To)
	if len(readings) == 0 {
		return r, true
	}
	var present []string
	for _, end := range []model.Selector{r.From, r.To} {
		if end.Kind == model.SelectUser {
			present = append(present, end.String())
		}
	}
	remedy := "; if the rule is for the present one, write " + strings.Join(present, " and ")
	for _, other := range readings {
		if _, exists := have[other.ID]; exists {
			a.unresolved = append(a.unresolved, unresolved(ruleObject(w), "stays with an earlier person of that name"+remedy))
			return other, true
		}
	}
	a.unresolved = append(a.unresolved, unresolved(ruleObject(w), "is not added, because another person has had that name"+remedy))
	return r, false
}

// withoutExpired returns a document's rules that have not expired. The others may name devices that are long gone.
func withoutExpired(all []api.ConfigRule, now time.Time) []api.ConfigRule {
	return slices.DeleteFunc(slices.Clone(all), func(r api.ConfigRule) bool {
		expires, err := model.ParseRuleExpiry(r.Expires) // the plan reports invalid text
		return err == nil && r.Expect == "" && !now.Before(expires)
	})
}

func newRules(all []api.ConfigRule) []api.NewRule {
	out := make([]api.NewRule, len(all))
	for i, r := range all {
		out[i] = api.NewRule{From: r.From, To: r.To, Expect: r.Expect, Disabled: r.Disabled, Expires: r.Expires}
		if r.Note != nil {
			out[i].Note = *r.Note
		}
	}
	return out
}

// findAfter returns a function that finds devices by the names that they have after edits. The noun says what
// names the devices, for the errors.
func findAfter(
	noun string, edits []cluster.DeviceEdit, find func(string) (model.Device, error),
) func(string) (model.Device, error) {
	after := map[string]model.Device{}
	freed := map[string]bool{}
	for _, e := range edits {
		if e.Old != nil {
			freed[e.Old.Name] = true
		}
		if e.New != nil {
			after[e.New.Name] = edited(e)
		}
	}
	return func(name string) (model.Device, error) {
		d, ok := after[name]
		switch {
		case ok:
			return d, nil
		case freed[name]:
			return d, fault.Errorf(fault.Invalid, "change that "+noun+", too",
				"a %s names device %q, which the file removes or renames", noun, name)
		}
		return find(name)
	}
}

// edited returns the device after edit e, which must not be a removal. Only the fields that rules use are updated.
func edited(e cluster.DeviceEdit) (d model.Device) {
	d.Created = e.New.Created
	if e.Old != nil {
		d = *e.Old
	} else if e.New.Former != nil {
		d = e.New.Former.Device
	}
	kept := slices.DeleteFunc(slices.Clone(d.Addresses), func(a netip.Addr) bool {
		return e.New.Exact ||
			slices.ContainsFunc(e.New.Addresses, func(b netip.Addr) bool { return a.Is4() == b.Is4() })
	})
	d.Key = e.New.Key
	d.Name = e.New.Name
	d.Addresses = append(kept, e.New.Addresses...)
	if e.New.Networks != nil {
		d.Networks = e.New.Networks
	}
	if text, ok := e.New.Details[model.DetailTags]; ok {
		d.Tags = model.Tags(text)
	}
	d.OwnerID = rules.OwnerAfter(d, e.New.Details)
	return d
}
