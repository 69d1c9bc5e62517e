package core

import (
	"slices"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/vpn"
)

// Live gateways move devices among themselves in rounds. Each round asks wantedGateway about the devices that may have to
// move, and transfers them. The next round begins when all transfers have ended, and tries the devices again that were
// refused or came back.

// moves is the schedule of the rounds.
type moves struct {
	unsettled deviceQueue // devices that may have to move although this gateway keeps others
	demoted   bool        // this gateway has become a standby, and still has devices from before
	inFlight  int         // number of peers with a transfer
	again     bool        // a round became due while transfers were in flight

	reliefEnd, reliefCheck time.Time // see awaitsRelief

	round *round // nil unless a round is still visiting the devices

	survey     survey
	rebalanced time.Time // the last round of rebalancing
	unbalanced bool      // that round has moved devices
}

// move is the state of a device's transfers.
type move struct {
	to      gateway.ID // the successor in the last transfer
	since   time.Time  // when the successor took the session
	lingers bool       // the session is kept for transferLinger, even if the successor confirms the device at once

	missed    []gateway.ID // successors that failed to reach the device, while others remain to try
	keepUntil time.Time    // no successor reached the device; it is not transferred before this time
	attempts  []attempt
}

// attempt is a transfer for the sake of a preference or of the load. If the device comes back, the attempt is not
// repeated for reofferDelay, unless the other gateway restarts.
type attempt struct {
	to          gateway.ID
	takes, made time.Time // when the gateway began to accept devices, and when it took the device
}

func (d *device) moving() *move {
	if d.move == nil {
		d.move = new(move)
	}
	return d.move
}

// allowTransfer forgets that successors have failed to reach a device.
func (d *device) allowTransfer() {
	if d.move != nil {
		d.move.missed = nil
		d.move.keepUntil = time.Time{}
	}
}

// mustKeep reports whether a device must not be transferred yet, because no successor reached it last time.
func (c *Core) mustKeep(d *device) bool {
	return d.move != nil && !c.world.Own.stopping() && c.now.Before(d.move.keepUntil)
}

// attempted reports whether a device has lately been given to a gateway, and has not stayed there.
func (c *Core) attempted(d *device, to gateway.ID) bool {
	return d.move != nil && slices.ContainsFunc(d.move.attempts, func(a attempt) bool {
		return a.to == to && a.takes.Equal(c.world.Peers.Of(to).TakesSince) && c.now.Sub(a.made) < reofferDelay
	})
}

// planRound schedules a round, unless one is due earlier.
func (c *Core) planRound(after time.Duration) { c.setTimerOnce(timerRound, after) }

// unsettle makes a round within the given time look at a device.
func (c *Core) unsettle(d *device, within time.Duration) {
	c.moves.unsettled.add(d)
	c.planRound(within)
}

// onArrival checks whether a device that this gateway has begun to serve must move on.
func (c *Core) onArrival(d *device) {
	c.checkPreferred(d)
	if c.world.Own.Evacuates() {
		c.planRound(0)
	} else if c.world.Own.Standby {
		c.planRound(roundPause)
	}
}

func (c *Core) checkPreferred(d *device) {
	if c.misplaced(d) {
		c.unsettle(d, rebalanceInterval)
	}
}

// misplaced reports whether a device prefers other gateways.
func (c *Core) misplaced(d *device) bool {
	in := c.preferred(d.key)
	return in != nil && !in(c.self)
}

// round is what wantedGateway needs to know about all devices together.
type round struct {
	linked   []Successor
	standby  map[gateway.ID]int    // how many more devices a standby gateway may give to each active gateway
	prefer   map[gateway.ID]int    // how many more devices each stable gateway may get because they prefer it
	balanced map[*device]Successor // the plan of rebalancing

	sweep  Sweep            // only in a round that visits all devices
	chosen map[*device]bool // the devices whose transfers are queued; a sweep may visit a device twice
}

// wantedGateway is the only function that decides whether a device of this gateway should be served by another live
// gateway. It returns that gateway, or zero if the device stays. The first rule that applies decides. (For a device
// that has no serving gateway yet, see responder; for one whose gateway is dead, see successors.)
func (c *Core) wantedGateway(d *device, own placement.Session, r *round) (Successor, Reason) {
	switch {
	case c.mustKeep(d):
	case c.world.Own.Evacuates():
		return c.bestOf(d, own, r.linked), Evacuation
	case c.mustLeaveProxy(own) || c.mustJoinEntry(own):
		return c.bestOf(d, own, r.linked), LeavesProxy
	case len(r.standby) > 0 && (c.moves.demoted || !c.keyedWithin(d.key, returnAfter)):
		active := where(r.linked, func(n gateway.ID) bool { _, hadRoom := r.standby[n]; return hadRoom })
		return withRoom(c.bestOf(d, own, active), r.standby), LeavesStandby
	case c.misplaced(d):
		preferred := c.preferred(d.key)
		return withRoom(c.firstOf(own, where(r.linked, func(n gateway.ID) bool {
			if !preferred(n) || r.prefer[n] <= 0 {
				return false
			}
			if c.attempted(d, n) {
				return false
			}
			return c.proxiesWell(n) || c.reaches(n, own)
		})), r.prefer), Preferred
	}
	return r.balanced[d], Rebalanced
}

// where returns the successors that are in a group.
func where(all []Successor, in placement.Group) []Successor {
	return slices.DeleteFunc(slices.Clone(all), func(s Successor) bool { return !in(s.Node) })
}

// withRoom uses up one place at a successor. It returns zero if there is none left.
func withRoom(to Successor, room map[gateway.ID]int) Successor {
	if room[to.Node] <= 0 {
		return Successor{}
	}
	room[to.Node]--
	return to
}

// bestOf returns the candidate that is most likely to reach a device. It prefers candidates that can serve the device
// at all, among these the candidates that have not just failed to reach the device, and then those that need no proxy.
func (c *Core) bestOf(d *device, own placement.Session, candidates []Successor) Successor {
	entry := c.firstSuccessor(own)
	able := func(n gateway.ID) bool { return c.mayServe(n, own) }
	untried := func(n gateway.ID) bool { return d.move == nil || !slices.Contains(d.move.missed, n) }
	direct := func(n gateway.ID) bool { return n == entry || c.maySendDirectly(n, own) }
	for _, better := range []placement.Group{able, untried, direct} {
		if rest := where(candidates, better); len(rest) > 0 {
			candidates = rest
		}
	}
	return c.firstOf(own, candidates)
}

// newRound returns a round with the room of the other gateways. For preferences, this gateway uses only a share of each
// gateway's room, because other gateways may give devices to the same gateway concurrently.
func (c *Core) newRound(balanced map[*device]Successor) *round {
	r := &round{
		linked:   LinkedSuccessors(c.world.Peers),
		standby:  map[gateway.ID]int{},
		prefer:   map[gateway.ID]int{},
		balanced: balanced,
		chosen:   map[*device]bool{},
	}
	for _, s := range r.linked {
		g := c.world.Peers.Of(s.Node)
		wait := newcomerAfter
		room := g.Load.Capacity - g.Load.Sessions
		if s.Standby || s.Full || room <= 0 {
			continue
		}
		if c.world.Own.Standby {
			r.standby[s.Node] = room
		}
		switch last := c.peer(s.Node).outage; {
		case last.wasBrief(g):
			wait = 0
		case last.happened():
			wait = stableAfter
		}
		if c.now.Sub(g.TakesSince) >= wait {
			r.prefer[s.Node] = min(max(room/len(r.linked), 1), placement.MaxBatch)
		}
	}
	return r
}

// moveRound transfers each device that wantedGateway wants elsewhere. The argument is the plan of rebalancing, or nil.
func (c *Core) moveRound(balanced map[*device]Successor) {
	m := &c.moves
	if m.round != nil {
		c.sweepRound()
		return
	}
	own := &c.world.Own
	m.again = m.inFlight > 0
	if m.again || c.awaitsRelief() {
		return
	}
	m.demoted = m.demoted && own.Sessions > 0
	devices := m.unsettled.takeAll()
	for _, d := range devices {
		if d.phase != None && c.misplaced(d) {
			m.unsettled.add(d)
		}
	}
	m.round = c.newRound(balanced)
	if own.Evacuates() || len(m.round.standby) > 0 {
		c.sweepRound()
		return
	}
	c.queueMoves(devices)
	c.startRound()
}

// sweepRound continues a round that visits all devices. The transfers begin after the last part.
func (c *Core) sweepRound() {
	pass := &c.moves.round.sweep
	c.queueMoves(c.advance(pass))
	if pass.Done() {
		c.startRound()
	} else {
		c.planRound(sweepPause)
	}
}

// queueMoves queues the transfers of those devices that wantedGateway wants elsewhere.
func (c *Core) queueMoves(devices []*device) {
	r := c.moves.round
	for d := range sending(devices) {
		if r.chosen[d] {
			continue
		}
		row := c.own(d)
		if to, why := c.wantedGateway(d, row, r); !to.Node.IsZero() && !c.keepNonRoaming(d, row, to.Node) {
			r.chosen[d] = true
			c.queueTransfer(d, to, why)
		}
	}
}

// startRound begins the transfers that the round has queued.
func (c *Core) startRound() {
	m := &c.moves
	linked := m.round.linked
	m.round = nil
	c.startTransfers(linked)
	if m.inFlight == 0 {
		c.endRound()
	}
}

// endRound schedules the next round.
func (c *Core) endRound() {
	switch own := &c.world.Own; {
	case c.moves.again:
		c.planRound(0)
	case (own.Evacuates() || own.Standby) && c.inPhase > 0:
		c.planRound(roundPause)
	case len(c.moves.unsettled.devices) > 0:
		c.planRound(rebalanceInterval)
	}
}

// awaitsRelief reports whether an evacuation must wait for another gateway to take this gateway's virtual addresses. If
// so, it schedules the next round.
func (c *Core) awaitsRelief() bool {
	m := &c.moves
	if c.world.Own.Relievable && m.reliefEnd.IsZero() {
		m.reliefEnd = c.now.Add(ReliefTimeout)
	}
	if c.world.Own.Relievable && c.now.Before(m.reliefEnd) && !c.now.Before(m.reliefCheck) {
		m.reliefCheck = c.now.Add(ReliefPoll)
	}
	if c.now.Before(m.reliefCheck) {
		c.planRound(m.reliefCheck.Sub(c.now))
		return true
	}
	m.reliefEnd = time.Time{}
	return false
}

// mayServe reports whether a successor may reach one of this gateway's devices, directly or through a proxy.
func (c *Core) mayServe(to gateway.ID, own placement.Session) bool {
	if c.entryOf(own) != c.self || c.canProxy(to) { // the entry gateway can be its proxy
		return true
	}
	paths := c.mappings(own.Device)
	if c.fileListsBackup(own.Device, to) && paths.has(c.self) && !paths.has(to) {
		return false // the backup peers reach only this gateway, so a firewall probably blocks the successor
	}
	if c.nonRoaming(own) && !c.reaches(to, own) {
		return false
	}
	return c.maySendDirectly(to, own)
}

// keepNonRoaming reports whether a device must stay here because the successor can reach it neither directly nor
// through this gateway. If so, it suspends the device's transfers for keepUnreachable.
func (c *Core) keepNonRoaming(d *device, own placement.Session, to gateway.ID) bool {
	if c.mayServe(to, own) || c.world.Own.stopping() {
		return false
	}
	d.moving().keepUntil = c.now.Add(keepUnreachable)
	return true
}

// Remaining adds to left the devices in the next part of the pass that this gateway serves, or has transferred without
// a confirmation so far. A value is true if no other gateway reaches the device.
func (c *Core) Remaining(pass *Sweep, left map[model.Key]bool) {
	for _, d := range c.advance(pass) {
		if d.phase.sends() || d.phase.leaves() {
			left[d.key] = d.phase.sends() && c.mustKeep(d)
		}
	}
}

// RemainingProxied is like [Core.Remaining], for the devices of other gateways that use one of the given channels.
func (c *Core) RemainingProxied(channels []vpn.Channel, left map[model.Key]bool) {
	for _, row := range c.Proxied(channels) {
		if !c.peek(row.Device).phase.leaves() {
			left[row.Device] = !row.Claimed && c.entryOf(row) == c.self && !c.hasOtherPath(row)
		}
	}
}

// HasLeft reports whether another gateway serves a device, without this gateway's help.
func (c *Core) HasLeft(k model.Key) bool {
	row, served := c.table.Serving(k)
	if !served || row.Gateway == c.self || row.Proxy == c.self {
		return false
	}
	return !c.peek(k).phase.leaves() // until then, this gateway forwards the packets for the device
}

// OnlyProxies reports whether this gateway is a device's proxy, and does not wait for the confirmation of its own
// transfer. A move between two other gateways needs no session here.
func (c *Core) OnlyProxies(k model.Key) bool {
	row, _ := c.table.Serving(k)
	awaitsConfirmation := row.Claimed && c.peek(k).phase.leaves()
	return row.Proxy == c.self && !awaitsConfirmation
}

// NeedsProxy reports whether the row's gateway normally must not send to the device directly. When the proxy stops, the
// serving gateway does so anyway, within ChannelReview.
func (c *Core) NeedsProxy(row placement.Session) bool {
	return !c.isBalanced(row) && !c.maySendDirectly(row.Gateway, row)
}
