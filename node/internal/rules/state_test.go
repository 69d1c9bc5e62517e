package rules

import (
	"maps"
	"net/netip"
	"slices"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
)

// WithNetworks returns the state after networks were edited.
func (s State) WithNetworks(edits cluster.NetworkEdits) State {
	for _, name := range edits.Remove {
		s.Networks = withEntry(s.Networks, name, nil)
		s.Routed = withEntry(s.Routed, name, nil)
	}
	for _, n := range edits.Put {
		var routed []netip.Prefix
		if n.Routed {
			routed = n.Prefixes
		}
		s.Networks = withEntry(s.Networks, n.Name, n.Prefixes)
		s.Routed = withEntry(s.Routed, n.Name, routed)
	}
	return s
}

// WithBranch returns the state with the networks behind a device replaced. It assumes that all of them are usable.
func (s State) WithBranch(key model.Key, prefixes []netip.Prefix) State {
	s.Branches = withEntry(s.Branches, key, prefixes)
	s.Reserved = withEntry(s.Reserved, key, nil)
	return s
}

func withEntry[K comparable](m map[K][]netip.Prefix, key K, prefixes []netip.Prefix) map[K][]netip.Prefix {
	if slices.Equal(m[key], prefixes) {
		return m
	}
	changed := map[K][]netip.Prefix{}
	maps.Copy(changed, m)
	changed[key] = prefixes
	if len(prefixes) == 0 {
		delete(changed, key)
	}
	return changed
}
