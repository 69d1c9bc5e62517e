package service

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"

	"gatemesh/cluster"
	"gatemesh/node/api"
)

// configNetworks returns the networks for a configuration document, or nil if there are none.
func (s *Service) configNetworks() (all []api.NewNetwork, err error) {
	gateways, err := s.store.Gateways()
	if err != nil {
		return nil, err
	}
	networks, err := s.store.Networks()
	for _, n := range networks {
		all = append(all, definitionOf(n, gateways))
	}
	return all, err
}

// networkPlan holds the network changes that a configuration document requires.
type networkPlan struct {
	cluster.NetworkEdits
	changes []api.ConfigChange
}

// planNetworks returns the validated edits that produce the networks of a configuration document.
func (s *Service) planNetworks(a api.ConfigApply) (plan networkPlan, err error) {
	if a.Config.Networks == nil {
		return plan, nil
	}
	gateways, err := s.store.Gateways()
	if err != nil {
		return plan, err
	}
	omitted, err := s.configNetworks()
	if err != nil {
		return plan, err
	}
	for i, want := range a.Config.Networks {
		same := func(n api.NewNetwork) bool { return n.Name == want.Name }
		if slices.ContainsFunc(a.Config.Networks[:i], same) {
			return plan, api.Errorf(api.Invalid, "names are unique", "network %.70q is in the file twice", want.Name)
		}
		n, err := parseNetwork(want, gateways)
		if err != nil {
			return plan, err
		}
		c := api.ConfigChange{What: api.Added, Object: "network " + n.Name}
		if j := slices.IndexFunc(omitted, same); j >= 0 {
			c.What, c.Fields = api.Changed, changedFields(omitted[j], definitionOf(n, gateways))
			if omitted = slices.Delete(omitted, j, j+1); len(c.Fields) == 0 {
				continue
			}
		}
		if err := checkRouted(n, gateways); err != nil {
			return plan, err
		}
		plan.Put, plan.changes = append(plan.Put, n), append(plan.changes, c)
	}
	for _, n := range omitted {
		if !a.Merge {
			plan.Remove = append(plan.Remove, n.Name)
			plan.changes = append(plan.changes, api.ConfigChange{What: api.Removed, Object: "network " + n.Name})
		}
	}
	if len(plan.Remove) > 0 && !a.Remove && !a.DryRun {
		return plan, api.Errorf(api.Invalid, "add --merge to keep them, or --remove to remove them",
			"%d networks are not in the file: %s", len(plan.Remove), nameFew(plan.Remove))
	}
	plan.Force = true // checkTogether validates the resulting branches
	return plan, networkError("", s.store.TryNetworks(plan.NetworkEdits))
}

// checkTogether checks the networks, the branches and the pool of a document against each other.
// With force, a branch that stays may become unusable.
func (s *Service) checkTogether(networks cluster.NetworkEdits, edits []cluster.DeviceEdit, settings map[string][]byte, force bool) error {
	pool, _ := cluster.ParsePool(string(settings[cluster.SettingPool])) // if unchanged: the zero prefix, which covers nothing
	for _, n := range networks.Put {
		if i := slices.IndexFunc(n.Prefixes, func(p netip.Prefix) bool { return cluster.Covers(pool, p) }); i >= 0 {
			return api.Errorf(api.Invalid, "ranges must not overlap: choose another range",
				"network %q cannot have %s, which overlaps the address pool (%s)", n.Name, n.Prefixes[i], pool)
		}
	}
	networks.Force = force
	return networkError("", s.store.CheckBranches(edits, settings, networks))
}

// changesBranch reports whether an edit removes a branch or changes its networks.
func changesBranch(e cluster.DeviceEdit) bool {
	return e.Old != nil && len(e.Old.Networks) > 0 && (e.New == nil || e.New.Networks != nil && !slices.Equal(e.New.Networks, e.Old.Networks))
}

func changedFields(was, is api.NewNetwork) (fields []string) {
	field := func(name string, was, is any) {
		if a, b := fmt.Sprint(was), fmt.Sprint(is); a != b {
			fields = append(fields, fmt.Sprintf("%s: %s → %s", name, cmp.Or(a, "none"), cmp.Or(b, "none")))
		}
	}
	field("prefixes", was.Prefixes, is.Prefixes)
	field("via", was.Via, is.Via)
	field("probe", was.Probe, is.Probe)
	field("routed", was.Routed, is.Routed)
	return fields
}
