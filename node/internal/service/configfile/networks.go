package configfile

import (
	"context"
	"maps"
	"slices"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/internal/patch"
	"gatemesh/node/api"
	"gatemesh/node/internal/service/gateways"
)

// definitions returns the definitions of the networks, sorted by name.
func (s *Service) definitions() (all []api.NewNetwork, err error) {
	known := s.store.Gateways()
	networks, err := s.store.NetworksWithoutRoutes()
	for _, n := range networks {
		all = append(all, gateways.DefinitionOf(n, known))
	}
	return all, err
}

// changesKind reports whether w turns a network with the given domains into one with prefixes, or the other way round.
func changesKind(domains []string, w api.ConfigNetwork) bool {
	if len(domains) > 0 {
		return len(w.Prefixes) > 0
	}
	return len(w.Domains) > 0
}

// writeNetworksAndSettings writes both sections together, because a network may need a new virtual address.
func (s *Service) writeNetworksAndSettings(ctx context.Context, w cluster.Writer, a *configRequest) error {
	o, err := w.Outcome()
	if err != nil {
		return err
	}
	settings, err := s.cfg.Settings.Changed(a.Config.Settings, s.peopleOf(o.State))
	if err != nil {
		return err
	}
	edits, err := s.planNetworks(a, s.cfg.Settings.GatewaysAfter(settings))
	if err != nil {
		return err
	}
	a.removedNetworks = edits.Remove
	if err := w.Apply(ctx, cluster.Change{Networks: edits, Settings: settings}); err != nil {
		return err
	}
	return s.cfg.Settings.CheckNATAddresses(w)
}

// planNetworks returns the edits that produce the networks of a configuration document.
func (s *Service) planNetworks(a *configRequest, known []model.Gateway) (edits cluster.NetworkEdits, err error) {
	if a.Config.Networks == nil {
		return edits, nil
	}
	have, err := s.definitions()
	if err != nil {
		return edits, err
	}
	edits.Force = a.Force || a.DryRun
	omitted := indexByName(have, func(n api.NewNetwork) string { return n.Name })
	for _, want := range a.Config.Networks {
		old := omitted[want.Name]
		delete(omitted, want.Name)
		base := old
		if !a.Merge && changesKind(old.Domains, want) { // only the gateways suit both kinds
			base = api.NewNetwork{Via: old.Via}
		}
		n, err := gateways.PatchNetwork(base, want, known)
		if err != nil {
			return edits, err
		}
		if old.Name == "" || !patch.Equal(&old, new(gateways.DefinitionOf(n, known))) {
			edits.Put = append(edits.Put, n)
		}
	}
	if !a.Merge {
		edits.Remove = slices.Sorted(maps.Keys(omitted))
	}
	return edits, checkRemovals(a, "networks", edits.Remove)
}
