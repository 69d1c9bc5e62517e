package core

import (
	"cmp"
	"slices"

	"gatemesh/cluster/model"
	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/vpn"
)

// A transfer moves a session from gateway A to its successor B, without a handshake and without losing a packet:
//
//	A: CopyFlows ─► B    most of the device's flows, while A still sends
//	A: Transfer ──► B    A is Transferring: it pauses, exports the session, and buffers the packets for the device
//	                B    claims the device, and sends it a keepalive, through the device's entry gateway if need be
//	A ◄── reply ─── B    A is Transferred, and forwards the packets to B. Without a reply, A resumes
//	A ◄── row ───── B    B has heard the device, so A drops the session
//
// If the device keeps sending to A, see onStillHeard. If B dies, see takeBackFrom. If the device's proxy dies, see
// onProxyDown.

// transferSize is the number of sessions per Transfer. Their devices are paused until the reply.
const transferSize = 64

// transfer is the devices that one successor gets in a round.
type transfer struct {
	to      Successor
	waiting []departure
	batch   []departure // in flight
}

type departure struct {
	*device
	why Reason
}

func (c *Core) queueTransfer(d *device, to Successor, why Reason) {
	p := c.peer(to.Node)
	if p.transfer == nil {
		p.transfer = &transfer{to: to}
		c.moves.inFlight++
	}
	p.transfer.waiting = append(p.transfer.waiting, departure{d, why})
}

func (c *Core) startTransfers(successors []Successor) {
	for _, s := range successors {
		if p := c.peer(s.Node); p.transfer != nil {
			if why := p.transfer.waiting[0].why; why == Preferred || why == Rebalanced {
				c.log.Info(moveMessages[why], "to", s.Node, "devices", len(p.transfer.waiting))
			}
			c.nextBatch(p)
		}
	}
}

var moveMessages = map[Reason]string{
	Preferred: "moving devices to a gateway that they prefer", Rebalanced: "moving devices to balance the load",
}

// nextBatch begins the next batch of a transfer, or ends the transfer.
func (c *Core) nextBatch(p *peer) {
	t := p.transfer
	own := &c.world.Own
	n := min(len(t.waiting), transferSize)
	t.batch, t.waiting = t.waiting[:n], t.waiting[n:]
	switch {
	case n == 0:
	case t.batch[0].why == Evacuation && !own.Evacuates(): // the drain was cancelled
	case t.batch[0].why == LeavesStandby && !own.Standby: // this gateway has become active
	default:
		e := CopyFlows{To: t.to}
		for _, d := range t.batch {
			e.Devices = append(e.Devices, d.key)
		}
		c.emit(e)
		return
	}
	p.transfer = nil
	c.moves.inFlight--
	if c.moves.inFlight == 0 {
		c.endRound()
	}
}

// transferBatch stops sending to the devices of a batch, and offers their sessions to the successor.
func (c *Core) transferBatch(p *peer) {
	t := p.transfer
	e := Transfer{To: t.to, Spread: !c.world.Own.Evacuates() && !c.moves.demoted}
	for _, d := range t.batch {
		d.standby.redirect(t.to)
		if !d.phase.sends() {
			continue
		}
		own := c.own(d.device)
		m := d.moving()
		m.to = p.id
		m.lingers = c.entryOf(own) != c.self
		c.enter(d.device, Transferring, d.why, p.id)
		d.decision = nil // the successor decides from now on
		e.Sessions = append(e.Sessions, TransferredSession{d.key, own.Term, through(own.Proxy, own)})
	}
	c.emit(e)
}

// onNotExported keeps the devices whose sessions the engine could not export, usually because of a handshake in
// progress.
func (c *Core) onNotExported(keys []model.Key) {
	for _, k := range keys {
		d := c.device(k)
		c.enter(d, d.sendingPhase(), NotExportable, gateway.ID{})
		c.reviewCopy(d)
	}
}

// onTransferEnded forwards the packets of the devices that the successor has taken, and resumes serving the others. If
// the successor did take a device whose transfer was not acknowledged, its claim will arrive later.
func (c *Core) onTransferEnded(in TransferEnded) {
	p := c.peer(in.To)
	for _, d := range p.transfer.batch {
		taken := slices.Contains(in.Taken, d.key)
		if taken && (d.why == Preferred || d.why == Rebalanced) {
			c.noteAttempt(d.device, p.id)
		}
		switch {
		case d.phase != Transferring:
		case taken:
			d.move.since = c.now
			c.enter(d.device, Transferred, TransferAccepted, p.id)
			c.emit(Forward{d.key, p.id})
			if d.move.lingers {
				c.setDeviceTimer(d.device, timerLinger, transferLinger)
			}
		default:
			c.onRefused(d.device, p.id)
		}
	}
	if in.Failed {
		p.transfer.waiting = nil
	}
	c.nextBatch(p)
}

// onRefused resumes serving a device that a successor has not taken.
func (c *Core) onRefused(d *device, by gateway.ID) {
	c.emit(Unpause(d.key))
	c.enter(d, d.sendingPhase(), TransferRefused, by)
	c.applyRow(d)
	d.standby.redirect(Successor{}) // the last flows were in the transfer, which may not have arrived
	c.reviewCopy(d)
	// the pause has cancelled the handshake of reclaim
	if own := c.own(d); d.phase == Active && own.Claimed && !c.world.Own.stopping() {
		c.handshake(d, TransferRefused, c.routeTo(own, false))
	}
}

func (c *Core) noteAttempt(d *device, to gateway.ID) {
	m := d.moving()
	m.attempts = slices.DeleteFunc(m.attempts, func(a attempt) bool {
		return a.to == to || c.now.Sub(a.made) >= reofferDelay
	})
	m.attempts = append(m.attempts, attempt{to, c.world.Peers.Of(to).TakesSince, c.now})
}

// endLinger lets go of a session that was kept after its transfer. Suppose that gateway A transfers a device to
// the device's proxy B. B confirms the device at once, but datagrams that B forwarded earlier are still on their way to
// A, which needs the session for them.
func (c *Core) endLinger(d *device) {
	d.move.lingers = false
	if row, _ := c.table.Latest(d.key); row.Gateway != c.self { // otherwise the claim has not arrived yet
		c.applyRow(d)
	}
}

// onHandover takes over the sessions that another gateway has transferred. It refuses a device that this gateway, or a
// live third gateway, serves.
func (c *Core) onHandover(in Handover) {
	var rows []placement.Session
	var refused Refused
	for _, s := range in.Sessions {
		row := c.rowOf(s.Device)
		if row.Gateway != in.Sender && c.lives(row.Gateway) {
			refused = append(refused, s.Device)
			continue
		}
		row.Gateway = in.Sender
		row.Term = max(row.Term, s.Term)
		if s.Route != (vpn.Route{}) && zoneless(s.Route) {
			row.Endpoint, row.Local, row.Proxy = s.Route.Addr, s.Route.Local, s.Route.Proxy
		}
		rows = append(rows, row)
	}
	c.emit(refused)
	if in.Spread {
		c.takeOver(rows, GatewaySpreads)
	} else {
		c.takeOver(rows, GatewayDrains)
	}
}

// onKeepaliveRequest sends a keepalive to a device that still sends to its previous gateway, or to an address that its
// proxy has lost. If the device has roamed since a transfer, it also starts a handshake at the new address.
func (c *Core) onKeepaliveRequest(in KeepaliveRequest) {
	d := c.peek(in.Device)
	at := in.Route
	if !d.phase.sends() {
		return
	}
	c.emit(Keepalive(d.key))
	if !at.Addr.IsValid() { // the sender no longer hears the device, and will not ask again
		c.repeatKeepalive(d)
		return
	}
	if own := c.own(d); own.Claimed && !own.Proxy.IsZero() && at.Addr != own.Endpoint {
		own.Endpoint, own.Local, own.Proxy = at.Addr, at.Local, cmp.Or(at.Proxy, in.Sender)
		c.handshake(d, MovedAway, c.routeTo(own, false))
	}
}

// takeBackFrom takes back the devices that were just transferred to a gateway that has gone down.
func (c *Core) takeBackFrom(dead gateway.ID) {
	passOn := c.world.Own.Evacuates() && len(LinkedSuccessors(c.world.Peers)) > 0 // the next successor gets the devices
	for _, d := range c.all {
		switch {
		case d.phase != Transferred || d.move.to != dead:
		case passOn:
			c.resume(d, SuccessorDown, dead)
		default:
			c.reclaim(d, SuccessorDown, dead)
		}
	}
}

// noteMiss records that a device's successor did not reach it. An evacuation tries the next successor that is known to
// reach the device. If none is left, the device is kept for keepUnreachable.
func (c *Core) noteMiss(d *device) {
	m := d.move
	own := c.own(d)
	m.missed = append(m.missed, m.to)
	next := func(s Successor) bool { return c.reaches(s.Node, own) && !slices.Contains(m.missed, s.Node) }
	if !c.world.Own.Evacuates() || !slices.ContainsFunc(Successors(c.world.Peers), next) {
		m.missed = nil
		m.keepUntil = c.now.Add(keepUnreachable)
	}
}

// becomesProxy reports whether this gateway should proxy a transferred device that still sends here, instead of taking
// it back. An evacuation or a standby first tries the other successors with a NAT mapping.
func (c *Core) becomesProxy(d *device) bool {
	row := c.rowOf(d.key)
	if row.Proxy != c.self {
		return false
	}
	if !c.world.Own.Evacuates() && !c.world.Own.Standby {
		return true
	}
	if c.nonRoaming(row) { // no other successor would do better
		return true
	}
	untried := func(n gateway.ID) bool {
		if n == d.move.to || slices.Contains(d.move.missed, n) {
			return false
		}
		return c.peerTakes(n) && c.maySendDirectly(n, row)
	}
	return !slices.ContainsFunc(c.mappings(d.key).gateways(), untried)
}
