package service

import (
	"context"
	"fmt"

	"gatemesh/cluster"
	"gatemesh/node/api"
)

// mayRouteToDevice allows only administrators, because a network behind a device attracts other devices' traffic.
func mayRouteToDevice(ctx context.Context) error {
	if role := restrictedRole(ctx); role != "" {
		return api.Errorf(api.Forbidden, "it needs the role admin", "the role %s may not set the networks behind a device", role)
	}
	return nil
}

// convertNetworks converts between the API and store types. It preserves the difference between nil and empty.
func convertNetworks[To, From api.BranchNetwork | cluster.BranchNetwork](networks []From) []To {
	if networks == nil {
		return nil
	}
	all := make([]To, len(networks))
	for i, n := range networks {
		all[i] = To(n)
	}
	return all
}

// addBranch records in d which of the device's networks are not routed.
func addBranch(d *api.Device, b cluster.Branch) {
	for _, e := range b.Unusable {
		d.Unrouted = append(d.Unrouted, fmt.Sprint(e.Network, " ", e.Reason))
	}
	if len(d.Unrouted) > 0 {
		d.Problems = append(d.Problems, api.NetworkUnrouted)
	}
}

// checkBranches reports the networks behind devices that are not routed.
func (s *Service) checkBranches() (all []api.Check) {
	for _, b := range s.store.Branches() {
		if len(b.Unusable) == 0 {
			continue
		}
		c := api.Check{
			Name: "branches", Result: api.Warn, Text: b.Unusable[0].Error() + ", and is not routed",
			Hint: fmt.Sprintf("remove the conflict, or change the network with `gatemesh device set %s --networks LIST`", b.Name),
		}
		if len(all) == maxDeviceChecks {
			c.Text, c.Hint = "further devices have networks that are not routed", "`gatemesh device list` marks them"
			return append(all, c)
		}
		all = append(all, c)
	}
	return all
}
