package core

import (
	"net/netip"
	"slices"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/cluster/placement"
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

// Settings is the part of the cluster's configuration that a Core needs. It is immutable.
type Settings struct {
	Policy      string // see model.SettingPolicy
	Rebalance   bool   // see model.SettingRebalance
	AnyAddress  bool   // see model.SettingSteeringAddresses
	Preferences model.Preferences

	Members    map[gateway.ID]model.Gateway // only Node, Name, Site and Public are used
	Admissions []Admission                  // oldest first
	Exits      [][]gateway.ID               // the gateways of each network

	Balancers       map[gateway.ID]Balancer // of the members that have one
	ClientBalancers model.Balancers         // see model.SettingClientBalancers
	PublicName      string                  // see model.DNS
}

// Admission says when a gateway became a member.
type Admission struct {
	ID gateway.ID
	At time.Time
}

// Balancer is the load balancer in front of a gateway. The zero value means that there is none.
type Balancer struct {
	Address string // the public address that the gateways share
	Checked bool   // the balancer leaves out a gateway that is not ready, according to the cluster's setting

	Announced netip.Addr // the IP address of Address, if the gateways announce it to routers; otherwise zero
}

// siteOf returns the gateways at the same site as gateway n, or nil if n has no site.
func (s *Settings) siteOf(n gateway.ID) placement.Group {
	site := s.Members[n].Site
	if site == "" {
		return nil
	}
	return func(n gateway.ID) bool { return s.Members[n].Site == site }
}

// admitted returns when a gateway became a member, or the zero time.
func (s *Settings) admitted(n gateway.ID) time.Time {
	if i := slices.IndexFunc(s.Admissions, func(a Admission) bool { return a.ID == n }); i >= 0 {
		return s.Admissions[i].At
	}
	return time.Time{}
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

// failoverCandidates returns this gateway, followed by the peers that accept devices.
func (c *Core) failoverCandidates() []placement.Candidate {
	own := &c.world.Own
	all := []placement.Candidate{{Node: c.self, Capacity: own.Capacity, Standby: own.Standby, Full: own.Full}}
	for g := range c.world.Peers.All() {
		if g.Takes() {
			all = append(all, candidateOf(g))
		}
	}
	return all
}

// servingCandidates returns the gateways that accept devices.
func (c *Core) servingCandidates() []placement.Candidate {
	all := c.failoverCandidates()
	if !c.takes() {
		return all[1:]
	}
	return all
}

func candidateOf(g peers.Gateway) placement.Candidate {
	return placement.Candidate{Node: g.ID, Capacity: g.Report.Capacity, Standby: g.Report.Standby, Full: g.Report.Full}
}

// Successor identifies one incarnation of the engine of a gateway that can take over sessions.
type Successor struct {
	placement.Candidate
	Incarnation uint64
}

// Successors returns the peers to which sessions can be copied, ordered by ID. The caller owns the slice.
func Successors(view peers.View) (all []Successor) {
	for g := range view.All() {
		if g.Takes() && g.Report.Incarnation != 0 {
			all = append(all, Successor{candidateOf(g), g.Report.Incarnation})
		}
	}
	return all
}

// LinkedSuccessors returns those of [Successors] that have a mesh link to this gateway now.
func LinkedSuccessors(view peers.View) []Successor {
	return slices.DeleteFunc(Successors(view), func(s Successor) bool { return !view.Of(s.Node).Linked() })
}

// successors returns the candidates in the order in which they take over the row's device. All gateways compute the
// same order.
func (c *Core) successors(row placement.Session, candidates []placement.Candidate) []gateway.ID {
	ranked := placement.Successors(row.Device, row.Gateway, candidates)
	entry := c.firstSuccessor(row)
	open := c.mappings(row.Device).has
	placement.Prefer(ranked, open) // even for a non-roaming device: its client may since have been replaced
	if site := c.world.Settings.siteOf(row.Gateway); site != nil {
		placement.Site{Has: site, Overflow: c.overflowOf(row.Gateway)}.First(row.Device, ranked, candidates, open)
	}
	return placement.Prefer(ranked, func(n gateway.ID) bool { return n == entry })
}

// firstOf returns the first successor of one of this gateway's devices among the candidates, or zero if there is none.
func (c *Core) firstOf(own placement.Session, candidates []Successor) Successor {
	weighted := make([]placement.Candidate, len(candidates))
	for i, s := range candidates {
		weighted[i] = s.Candidate
	}
	if ranked := c.successors(own, weighted); len(ranked) > 0 {
		return candidates[slices.IndexFunc(candidates, func(s Successor) bool { return s.Node == ranked[0] })]
	}
	return Successor{}
}

// overflowOf returns the Overflow in the last heartbeat of a gateway, dead or alive.
func (c *Core) overflowOf(n gateway.ID) placement.Overflow {
	if n == c.self {
		return c.steering.overflow
	}
	return c.world.Peers.Of(n).Report.Overflow
}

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
