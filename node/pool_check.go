package node

import (
	"fmt"
	"slices"

	"gatemesh/node/api"
	"gatemesh/vpn/tun"
)

// lastCheck returns the result of the last update. update must have been called.
func (r *poolRouter) lastCheck() api.Check { return *r.problem.Load() }

// diagnose returns the most serious problem of the pool at this gateway. failure is the error of the last update, or nil.
func (r *poolRouter) diagnose(failure error) api.Check {
	problem := func(hint, format string, args ...any) api.Check {
		return api.Check{Name: "pool", Result: api.Fail, Text: fmt.Sprintf(format, args...), Hint: hint}
	}
	if failure != nil {
		return problem("the gateway tries again by itself", "%v", failure)
	}
	if len(r.plan.collisions) > 0 {
		c, effect := r.plan.collisions[0], "its devices reach nothing through this gateway"
		if slices.Contains(r.plan.routed, c.prefix) {
			effect = "the host cannot reach those addresses, and will not route the prefix after a restart"
		}
		return problem("run `gatemesh cluster set pool OTHER` and add those devices again, or run with --dataplane userspace",
			"%v: %s", c, effect)
	}
	taken := slices.Clone(r.plan.outside)
	for _, p := range r.plan.routed { // a device can have one of these addresses if it and the prefix were added on different sides of a partition
		own, broadcasts := r.pool.Local(p)
		for _, a := range own {
			taken = append(taken, tun.UseOf("inner address", a))
		}
		for _, a := range broadcasts {
			taken = append(taken, tun.UseOf("broadcast address", a))
		}
	}
	for _, u := range taken {
		if name, err := r.store.DeviceIn(u.Prefix); err == nil {
			return problem("remove the device and add it again: it gets another address",
				"device %q has no IPv4 through this gateway: its address collides with this host's %s", name, u)
		}
	}
	c := api.Check{Name: "pool", Result: api.OK, Text: "takes no address from this host"}
	if len(r.plan.outside) > 0 {
		c.Text = "kept outside the tunnel and given to no device: " + nameUses(r.plan.outside)
	}
	return c
}
