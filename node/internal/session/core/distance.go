package core

import (
	"time"

	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/node/internal/peers"
)

// For a gateway without a named site, distance takes the place of the site. Each gateway knows only its own distances,
// so they decide only what a gateway decides alone: where it steers a device, and which devices it gives away. The
// order of successors must not depend on them.

// distanceTo returns the lowest round trip to a gateway. It is 0 for this gateway, and if it is unknown.
func (c *Core) distanceTo(n gateway.ID) time.Duration { return c.world.Peers.Of(n).Distance }

// areNear reports whether two gateways are near each other even by way of this gateway.
func (c *Core) areNear(a, b gateway.ID) bool {
	return a == b || c.distanceTo(a)+c.distanceTo(b) <= nearWithin
}

// isFar reports whether a gateway is so far away that its devices should not stay at this gateway.
func (c *Core) isFar(n gateway.ID) bool { return c.distanceTo(n) > farBeyond }

// nearTo returns the gateways that are known to be near gateway n, or nil if all gateways are.
func (c *Core) nearTo(n gateway.ID) placement.Group {
	left := nearWithin - c.distanceTo(n)
	if !c.world.Peers.Any(func(g peers.Gateway) bool { return g.Distance > left }) {
		return nil
	}
	return func(other gateway.ID) bool { return c.areNear(n, other) }
}

// sharesLoadWith reports whether a gateway is of this gateway's site or, if this gateway has no site, is not far.
func (c *Core) sharesLoadWith(n gateway.ID) bool {
	if site := c.world.Settings.siteOf(c.self); site != nil {
		return site(n)
	}
	return !c.isFar(n)
}

// isRemote reports whether a gateway is at another site or, if it has no site, far away. Such a gateway gets its own
// devices back from this gateway, whatever the loads.
func (c *Core) isRemote(n gateway.ID) bool {
	if site := c.world.Settings.siteOf(n); site != nil {
		return !site(c.self)
	}
	return c.isFar(n)
}

// belongsAt reports whether a gateway is the home of the row's device, or is of the home's site.
func (c *Core) belongsAt(row placement.Session, n gateway.ID) bool {
	if c.preferred(row.Device) != nil {
		return false
	}
	if site := c.world.Settings.siteOf(n); site != nil {
		return site(c.homeOf(row))
	}
	return n == c.homeOf(row)
}

// mayBalanceTo reports whether the row's device may move to a gateway for the sake of the loads. Distance counts from
// the device's home, or a chain of gateways could pass the device ever further away.
func (c *Core) mayBalanceTo(row placement.Session, to gateway.ID) bool {
	if preferred := c.preferred(row.Device); preferred != nil {
		return preferred(to)
	}
	home := c.homeOf(row)
	if c.isFar(home) { // the device cannot return yet
		home = c.self
	}
	return c.world.Settings.siteOf(c.self) != nil || c.areNear(home, to)
}

// Distant returns the active gateways to which this gateway gives no devices only because of their distance.
func (c *Core) Distant() []peers.Gateway {
	if c.world.Settings.siteOf(c.self) != nil {
		return nil
	}
	return c.world.Peers.Where(func(g peers.Gateway) bool {
		return g.Takes() && !g.Report.Standby && !c.areNear(c.self, g.ID)
	})
}
