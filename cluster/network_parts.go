package cluster

import (
	"slices"
	"strings"

	"gatemesh/cluster/model"
)

// Bounds for dividing NetworkEdits, in bytes of a transaction.
const (
	maxNetworkPart  = 128 << 10
	networkOverhead = 2 << 10 // the cells of one network without their values, and its audit record
)

// parts divides the edits so that each part fits one transaction. Each part is checked by itself, so a prefix can pass to
// another network only within a part, or to a later part.
func (edits NetworkEdits) parts() []NetworkEdits {
	if len(edits.Put)+len(edits.Remove) == 0 {
		return nil
	}
	if len(edits.Put) > model.MaxNamedNetworks { // editNetworks refuses them
		return []NetworkEdits{edits}
	}
	// A prefix that the cluster chooses must not be one that a later part names.
	put := slices.Clone(edits.Put)
	slices.SortStableFunc(put, func(a, b model.Network) int {
		return strings.Compare(flagText(len(a.Prefixes) == 0), flagText(len(b.Prefixes) == 0))
	})
	var all []NetworkEdits
	size := 0
	last := func(bytes int) *NetworkEdits {
		if size += bytes; all == nil || size > maxNetworkPart {
			all = append(all, NetworkEdits{Force: edits.Force})
			size = bytes
		}
		return &all[len(all)-1]
	}
	for _, name := range edits.Remove {
		part := last(networkOverhead)
		part.Remove = append(part.Remove, name)
	}
	for _, n := range put {
		bytes := networkOverhead
		for _, value := range encodeNetwork(n) {
			bytes += len(value)
		}
		part := last(bytes)
		part.Put = append(part.Put, n)
	}
	if len(all) == 1 {
		return []NetworkEdits{edits}
	}
	return all
}
