package core

import (
	"bytes"
	"net/netip"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/vpn"
)

// Phase is this gateway's relation to a device.
//
// A takeover has two steps. Gateway B first claims the device from the serving gateway A, which permits B to send. B
// confirms the device only when it hears the device. That can take long, because stock clients do not respond to B's
// keepalive. In between, A stops sending but keeps receiving. If B dies or does not reach the device, A needs new keys
// to send again, because B may already have used higher message counters. If two gateways claim a device at once, the
// gateway whose row has the lower (Term, Gateway) yields.
type Phase uint8

// The values of Phase, and the main transitions:
//
//	None ─────────── a handshake is confirmed ─────────────────────► Active
//	None ─────────── the gateway is down, no keys are held ────────► Initiating ── confirmed ──► Active
//	None ─────────── it is down or draining, keys are held ────────► Claimed ───── heard ──────► Active
//	Claimed ──────── no answer: the claim is withdrawn ────────────► Initiating
//	Active ───────── another gateway claims the device ────────────► Passive
//	Active ───────── a transfer begins ────────────────────────────► Transferring
//	Transferring ─── the successor replies, or does not ───────────► Transferred, or Active
//	Passive, Transferred ─── the device stays: a new handshake ────► Active
//	Passive, Transferred ─── another gateway has heard the device ─► None
const (
	None         Phase = iota // no keys, or the keys are about to be dropped
	Initiating                // a handshake was started, and nothing is claimed
	Claimed                   // taken over with copied keys, and not heard since: sends and receives
	Active                    // sends and receives
	Passive                   // claimed by another gateway: only receives
	Transferring              // offered to a successor: only receives, and buffers the packets for the device
	Transferred               // taken by that successor: only receives, and forwards the packets for the device
)

// String returns the phase in lower case.
func (p Phase) String() string {
	return [...]string{"none", "initiating", "claimed", "active", "passive", "transferring", "transferred"}[p]
}

func (p Phase) sends() bool  { return p == Claimed || p == Active }
func (p Phase) tries() bool  { return p == Initiating || p.sends() }
func (p Phase) leaves() bool { return p == Transferring || p == Transferred }

// enter is the only function that changes the phase of a device. The other gateway is the one that the reason refers
// to, or zero.
func (c *Core) enter(d *device, next Phase, why Reason, other gateway.ID) {
	if d.phase.leaves() && !next.leaves() {
		c.emit(EndForward{Device: d.key, Deliver: why == TransferRefused})
		c.stop(&d.timers, timerLinger)
	}
	if next.sends() && !d.phase.sends() {
		c.restartSilence(d)
	}
	if next != d.phase {
		if d.phase == None {
			c.inPhase++
		} else if next == None {
			c.inPhase--
		}
		d.phase = next
		c.record(d, why, other)
	}
}

// sendingPhase returns the phase in which this gateway sends to a device.
func (d *device) sendingPhase() Phase {
	if d.unconfirmed {
		return Claimed
	}
	return Active
}

func (c *Core) onRemoteRows(rows []placement.Session) {
	for _, row := range rows {
		c.onRemoteRow(row)
	}
}

// onRemoteRow handles a row that another gateway wrote.
func (c *Core) onRemoteRow(row placement.Session) {
	if row.Proxy == c.self {
		c.emit(ReviewChannels{row.Device})
	}
	if !row.Released && !row.Claimed {
		c.closeLeftPath(row)
	}
	if d := c.devices.Get(row.Device); d != nil {
		c.applyRow(d)
		if c.isLeftByPeerTest(d, row) {
			c.reclaim(d, DroppedByBoth, gateway.ID{})
		}
	}
	// The row of a gateway that is down here has come through a third gateway. Either it is late, or that gateway is
	// about to link.
	if row.Gateway != c.self && !row.Released && c.world.Peers.Of(row.Gateway).Down() {
		if p := c.peer(row.Gateway); !p.timers.running(timerRecheck) {
			c.setPeerTimer(p, timerRecheck, reconnectGrace)
		}
	}
}

// applyRow brings the phase of a device into line with the device's highest-ranking row.
func (c *Core) applyRow(d *device) {
	row, known := c.table.Latest(d.key)
	foreign := known && row.Gateway != c.self && !row.Released
	switch {
	// the claim that this gateway was taking over is gone
	case d.phase == Initiating && row.Gateway == c.self && !row.Released:
		c.reclaim(d, GivenBack, gateway.ID{})
	case d.phase == None, !foreign && d.phase.tries():
	case !foreign: // the other gateway's row is released or gone
		if d.phase.leaves() {
			c.noteMiss(d)
		}
		c.reclaim(d, GivenBack, gateway.ID{})
	case d.phase.leaves() && d.move.lingers && !row.Claimed: // see endLinger
	case !row.Claimed:
		c.drop(d, ConfirmedElsewhere, row.Gateway)
	case d.phase == Initiating && c.mayNeverReach(row): // so the handshake goes on
	case d.phase == Initiating:
		c.drop(d, ClaimedElsewhere, row.Gateway)
	case d.phase.sends():
		c.enter(d, Passive, ClaimedElsewhere, row.Gateway)
		c.emit(Pause(d.key))
	}
}

// mayNeverReach reports whether another gateway's claim may never reach a device that this gateway can reach; see
// lacksMapping.
func (c *Core) mayNeverReach(claim placement.Session) bool {
	if c.lives(claim.Proxy) {
		return false
	}
	mappings := c.mappings(claim.Device)
	return mappings.has(c.self) && !mappings.has(claim.Gateway)
}

// drop ends a device's session. This gateway's row is released when the engine reports the end.
func (c *Core) drop(d *device, why Reason, other gateway.ID) {
	// the successor's row has overtaken its reply
	if row, served := c.table.Serving(d.key); served && d.phase == Transferring {
		c.emit(Forward{d.key, row.Gateway})
	}
	c.enter(d, None, why, other)
	c.emit(Drop(d.key))
	d.dropped = true
}

// reclaim claims a device that another gateway has had, and replaces all its keys by a handshake. A stopping gateway
// has no time for that, and resumes instead.
func (c *Core) reclaim(d *device, why Reason, other gateway.ID) {
	if c.world.Own.stopping() {
		c.resume(d, why, other)
	} else if own, ok := c.claimAgain(d, why, other); ok {
		c.handshake(d, why, c.routeTo(own, false))
	}
}

// repeatReclaim repeats the handshake with a device that this gateway has dropped and claimed again. The drop may have
// crossed an earlier handshake, and a client ignores an initiation that closely follows another.
func (c *Core) repeatReclaim(d *device) {
	if d.phase.sends() && !c.read.Activity(d.key).Confirmed {
		c.handshake(d, DroppedByBoth, c.routeTo(c.own(d), false))
	}
}

// resume claims a device and sends with its current keys, which the next round then transfers to another successor.
func (c *Core) resume(d *device, why Reason, other gateway.ID) {
	if _, ok := c.claimAgain(d, why, other); ok {
		c.emit(Unpause(d.key))
		c.planRound(0)
	}
}

// claimAgain turns this gateway's last row of a device into a claim, and returns the row.
func (c *Core) claimAgain(d *device, why Reason, other gateway.ID) (own placement.Session, ok bool) {
	if own, ok = c.table.Own(d.key); !ok { // the row has expired
		c.drop(d, why, other)
		return own, false
	}
	// it has changed during the pause
	if at := c.read.Activity(d.key).Route; at.Addr.IsValid() && (at.Addr != own.Endpoint || at.Proxy != own.Proxy) {
		own.SetEndpoint(at.Addr)
		own.Local, own.Proxy = at.Local, at.Proxy
	}
	if why == GivenBack || (why == StillHeard && d.phase.leaves()) { // the other gateway has not reached it
		own.Roaming = own.Roaming.Unanswered()
	}
	c.enter(d, d.sendingPhase(), why, other)
	c.table.Claim([]placement.Session{own}, c.stamp())
	d.proxied = !own.Proxy.IsZero()
	return own, true
}

// onSessionEvent writes an event of the engine to the session table.
func (c *Core) onSessionEvent(e vpn.Event) {
	d := c.device(e.Device)
	serving, served := c.table.Serving(d.key)
	row := rowAfter(c.self, c.own(d), serving.Gateway == c.self, e)
	switch e.Kind {
	case vpn.Answered:
		c.table.PutBatched(row)
		c.publishWithin(c.replicationDelay(d, serving, e))
		c.answerAtBackupPeer(d, e.Endpoint)
		c.prolongClaim(d)
	case vpn.Initiating:
		c.table.Put(row)
		c.onInitiating(d, e, serving.Endpoint)
	case vpn.Confirmed:
		c.onConfirmed(d, row, serving, e)
	case vpn.Roamed:
		c.setEndpoint(d, e.Endpoint)
		if served && serving.Gateway == c.self {
			row.Roaming = c.learnRoute(d, e)
			c.table.Put(row)
			c.onNewRoute(d, row, 0)
		}
	case vpn.HeardWhilePaused:
		c.onStillHeard(d)
	case vpn.Ended:
		superseded := false
		switch {
		case e.Dropped && d.dropped && d.phase != None: // a handshake or a takeover has begun since the Drop
			superseded = true
		case d.phase == Claimed: // a takeover may have followed the expiry
			superseded = c.read.Activity(d.key).Confirmed
		}
		d.dropped = false
		if !superseded || d.phase == Initiating {
			c.table.Put(row)
		}
		if !superseded {
			c.onEnded(d, e, serving.Gateway == c.self)
		}
	}
}

// rowAfter returns this gateway's row of a device after an event. The "own" argument is the last row that this gateway
// wrote, and "ours" says whether that row is the device's current row.
//
// A gateway that neither serves the device nor has keys for it writes a released row. Such a row only preserves the
// device's timestamps for replay protection.
func rowAfter(self gateway.ID, own placement.Session, ours bool, e vpn.Event) placement.Session {
	// this gateway has keys, even if another gateway has claimed the device
	live := own.Device == e.Device && !own.Released
	row := own
	row.Device = e.Device
	row.Gateway = self
	row.MergeReceived(model.Received{Reset: e.ClockReset, Timestamp: e.Received})
	if bytes.Compare(row.Sent[:], e.Sent[:]) < 0 {
		row.Sent = e.Sent
	}
	switch e.Kind {
	case vpn.Confirmed:
		row.Released = false
		row.Handshake = e.At
		row.Endpoint, row.Local, row.Proxy = e.Endpoint, e.Local, e.Proxy
		if e.Index != row.Index {
			row.Index, row.Previous = e.Index, row.Index
		}
		if !ours {
			row.Since = e.At
		}
	case vpn.Roamed:
		row.Endpoint, row.Local, row.Proxy = e.Endpoint, e.Local, e.Proxy
	case vpn.Ended:
		row.Released = true
	default:
		row.Released = !live
	}
	if row.Handshake.IsZero() {
		row.Handshake = e.At
	}
	return row
}

// onConfirmed makes this gateway serve a device that has sent a message under this gateway's keys. The "serving"
// argument is the serving gateway's row until now, or zero.
func (c *Core) onConfirmed(d *device, row, serving placement.Session, e vpn.Event) {
	c.setEndpoint(d, e.Endpoint)
	c.stop(&d.timers, timerLookup)
	neverUsedCopy := d.imported && d.unconfirmed
	if neverUsedCopy && e.Initiator && !e.Imported { // so it may have newer keys
		d.foreignKeys = true
	}
	d.imported = e.Imported
	d.dropped = false
	d.unanswered = false
	// If another gateway has claimed the device since the import, the message proves nothing, because it may be older
	// than that claim. The imported keys are also unsafe for sending, because the other gateway may have used higher
	// counters.
	if e.Imported && (d.phase == Passive || d.phase.leaves()) {
		return
	}
	if !e.Initiator && !e.Imported && !isScheduledRekey(serving, e) {
		d.connected = c.world.Wall
		c.emit(Reconnected(d.key))
		c.restartSilence(d)
	}
	last, _ := c.table.Latest(d.key)
	row.Roaming = c.learnRoute(d, e)
	row.Home = c.learnHome(d, e, last)
	delay := c.replicationDelay(d, serving, e)
	c.table.ConfirmBatched(row, c.stamp())
	c.publishWithin(delay)
	c.endClaim(d)
	c.confirmPending(d)
	c.enter(d, Active, confirmation(e), row.Proxy)
	c.emit(Confirmed(row))
	c.guardAgainstRival(d, serving, e)
	d.standby = standbyCopy{}
	c.stop(&d.timers, timerCopy)
	c.onNewRoute(d, row, delay)
	c.onArrival(d)
}

// isScheduledRekey reports whether the event's handshake only replaces the row's keys because of their age.
func isScheduledRekey(row placement.Session, e vpn.Event) bool {
	if e.Endpoint != row.Endpoint || e.Local != row.Local || e.Proxy != row.Proxy { // the device has moved
		return false
	}
	age := e.At.Sub(row.Handshake)
	return age >= vpn.RekeyAfterTime-confirmTimeout && age < vpn.RejectAfterTime
}

func confirmation(e vpn.Event) Reason {
	switch {
	case e.Imported:
		return Followed
	case e.Initiator:
		return Responded
	}
	return Connected
}

// onNewRoute reacts to a row of this gateway that has a new route, or new keys. The copy may wait for the delay.
func (c *Core) onNewRoute(d *device, row placement.Session, delay time.Duration) {
	d.proxied = !row.Proxy.IsZero()
	c.closeLeftPath(row)
	c.reviewCopyWithin(d, delay)
}

// onInitiating reacts to an initiation that the engine is about to send. The address is that of the device's session.
func (c *Core) onInitiating(d *device, e vpn.Event, session netip.AddrPort) {
	if d.unconfirmed && !d.timers.running(timerClaim) {
		c.setDeviceTimer(d, timerClaim, claimTimeout)
	}
	if d.dial != nil && d.dial.hasName() && e.Endpoint == session {
		c.setDeviceTimer(d, timerLookup, responseWait)
	}
	if d.unanswered {
		c.expectResponseAnywhere(d, e)
	}
	d.unanswered = true
	c.noteInitiation(e)
}

// onEnded forgets a session that the engine has ended. The "served" flag says whether this gateway was still the
// serving gateway.
//
// If the engine has dropped a session that this gateway serves, onEnded starts a new handshake. That happens when two
// gateways confirm the device at the same time and both drop it. Without the handshake, no gateway would serve the
// device.
func (c *Core) onEnded(d *device, e vpn.Event, served bool) {
	_, allowed := c.read.Device(d.key)
	why := Expired
	if !allowed {
		why = Revoked
	}
	c.enter(d, None, why, gateway.ID{})
	c.setEndpoint(d, netip.AddrPort{})
	c.endClaim(d)
	c.stop(&d.timers, timerCopy)
	c.stop(&d.timers, timerLookup)
	d.imported = false
	d.foreignKeys = false
	d.proxied = false
	d.unanswered = false
	d.standby = standbyCopy{}
	d.invited = nil
	d.endSearch()
	d.allowTransfer()
	c.emit(Abandoned(d.key))
	if !served || !allowed {
		return
	}
	if e.Dropped && e.Endpoint.IsValid() {
		c.reclaim(d, DroppedByBoth, gateway.ID{})
		c.setDeviceTimer(d, timerReclaim, rehandshakeInterval)
	}
}

// onStillHeard reacts to a device that sends to this gateway although another gateway has claimed it.
//
// This gateway normally takes the device back, because the device's NAT may block all other gateways. It does not if it
// is stopping, or remains the device's proxy.
func (c *Core) onStillHeard(d *device) {
	own := &c.world.Own
	switch {
	case d.phase == Passive && !own.stopping():
		c.reclaim(d, StillHeard, gateway.ID{})
	case d.phase != Transferred:
	case c.becomesProxy(d) && own.Health == Faulty: // without keys it only proxies, and never decrypts
		c.drop(d, OnlyProxy, d.move.to)
	case c.becomesProxy(d) || own.stopping() || c.now.Sub(d.move.since) < successorGrace:
		c.emit(RequestKeepalive{d.move.to, []model.Key{d.key}, c.read.Activity(d.key).Route})
	default:
		c.noteMiss(d)
		c.reclaim(d, StillHeard, d.move.to)
	}
}
