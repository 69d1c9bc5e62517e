package core

import (
	"time"

	"gatemesh/internal/gateway"
	"gatemesh/node/internal/peers"
)

// peer is what this gateway has under way with another gateway. How that gateway is, only World.Peers says.
type peer struct {
	id     gateway.ID
	timers timers
	outage outage // the last one since this gateway started

	load    *loadEstimate // nil: it has sent no report
	proxies Successor     // as of the last review of the proxies; zero if it could not be a proxy then

	copying  bool      // a Copy is in flight
	toCopy   []*device // devices that wait for the end of that Copy
	transfer *transfer // nil: none is in flight
	reports  pathReports
}

// outage records that a gateway has gone down. The zero value means that it never has.
type outage struct {
	began time.Time
	// of the process that has fallen silent; 0 if the process has ended, or had another outage shortly before
	incarnation uint64
}

// next returns the outage of a gateway that has just gone down.
func (o outage) next(g peers.Gateway, now time.Time) outage {
	if g.Presence != peers.Silent || now.Sub(o.began) < stableAfter {
		return outage{began: now}
	}
	return outage{began: now, incarnation: g.Report.Incarnation}
}

func (o outage) happened() bool { return !o.began.IsZero() }

// mayBeBrief reports whether the outage is brief if the gateway accepts devices again at the given time.
func (o outage) mayBeBrief(end time.Time) bool {
	return o.incarnation != 0 && end.Sub(o.began) < briefOutage
}

// wasBrief reports whether the same process is back soon, so that the gateway's own devices need not wait to return.
func (o outage) wasBrief(g peers.Gateway) bool {
	if g.Presence != peers.Up || !g.Takes() {
		return false
	}
	return g.Report.Incarnation == o.incarnation && o.mayBeBrief(g.TakesSince)
}

// peer returns the record of another gateway, and adds the record if there is none.
func (c *Core) peer(id gateway.ID) *peer {
	p := c.gateways[id]
	if p == nil {
		p = &peer{id: id}
		c.gateways[id] = p
	}
	return p
}

// lives reports whether a gateway is this one, or alive.
func (c *Core) lives(id gateway.ID) bool { return id == c.self || c.world.Peers.Of(id).Alive() }

// peerTakes reports whether another gateway is alive and accepts devices.
func (c *Core) peerTakes(id gateway.ID) bool { return c.world.Peers.Of(id).Takes() }

// canProxy reports whether this gateway and another can be each other's proxy.
func (c *Core) canProxy(id gateway.ID) bool { return c.world.Peers.Of(id).CanProxy(c.now) }

// proxiesWell is like canProxy, but also requires that the link carries full-size packets. A link with a smaller MTU is
// a last resort.
func (c *Core) proxiesWell(id gateway.ID) bool {
	g := c.world.Peers.Of(id)
	return g.CanProxy(c.now) && g.Port.MTU == 0
}
