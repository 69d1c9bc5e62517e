package core

import (
	"slices"
	"time"

	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/node/internal/peers"
)

// loadEstimate extrapolates a peer's load, by counting the devices that this gateway has steered to the peer since its
// report.
type loadEstimate struct {
	placement.PeerLoad
	since time.Time  // when the peer came up; the estimate starts over when this changes
	load  peers.Load // the last load that the estimate has been given
}

// report passes a peer's load to the estimate, as a report that was made at the given time.
func (e *loadEstimate) report(g peers.Gateway, at time.Time) {
	e.load = g.Load
	e.Report(at, e.load.Sessions, g.Steered)
	e.SetTotal(at, e.load.Sessions+e.load.Arriving)
}

// estimate returns the estimate for a peer, brought up to date. It returns nil if the peer has no report.
func (c *Core) estimate(g peers.Gateway) *loadEstimate {
	if !g.HasReport() {
		return nil
	}
	p := c.peer(g.ID)
	if p.load == nil || !p.load.since.Equal(g.Since) {
		p.load = &loadEstimate{since: g.Since}
	}
	if p.load.load != g.Load {
		p.load.report(g, g.Load.At)
	}
	return p.load
}

// countSteered counts a device that was sent to a peer.
func (c *Core) countSteered(id gateway.ID) {
	if e := c.estimate(c.world.Peers.Of(id)); e != nil {
		e.Sent(c.now)
	}
}

// updateLoads runs with each heartbeat. It stands in for the heartbeats that unwatched peers have omitted because their
// reports have not changed, and computes this gateway's next Overflow.
func (c *Core) updateLoads() {
	for g := range c.world.Peers.All() {
		if g.Unwatched && g.HasReport() {
			c.estimate(g).report(g, c.now.Add(-g.RTT/2))
		}
	}
	if site := c.world.Settings.siteOf(c.self); site != nil {
		c.steering.overflow = c.steering.overflow.Next(c.world.Own.Sessions, within(site, c.peerLoads()))
	} else {
		c.steering.overflow = 0
	}
}

// peerLoads returns the estimated loads of all peers that are alive.
func (c *Core) peerLoads() []placement.Load {
	all := make([]placement.Load, 0, len(c.gateways)+1)
	for g := range c.world.Peers.All() {
		if e := c.estimate(g); e != nil {
			load := e.Load(g.ID, g.Load.Capacity, !g.Takes(), c.now)
			load.Standby = g.Load.Standby
			all = append(all, load)
		}
	}
	return all
}

// ownLoad returns this gateway's load for placement. It omits queued initiations, although the loads of peers include
// them. This makes a gateway prefer itself when the queues are equal. Otherwise such gateways would forward initiations
// to each other, which would double the cost of a handshake.
func (c *Core) ownLoad() placement.Load {
	own := &c.world.Own
	return placement.Load{
		Node:     c.self,
		Sessions: own.Sessions,
		Capacity: own.Capacity,
		Standby:  own.Standby,
		Draining: !c.takes(),
	}
}

// Loads returns the loads of all live gateways, with this gateway's last. The caller owns the slice.
func (c *Core) Loads() []placement.Load { return append(c.peerLoads(), c.ownLoad()) }

// within removes, in place, the loads of the gateways that are not in the group.
func within(in placement.Group, loads []placement.Load) []placement.Load {
	return slices.DeleteFunc(loads, func(l placement.Load) bool { return !in(l.Node) })
}
