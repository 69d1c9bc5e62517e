package core

import (
	"cmp"
	"slices"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/node/internal/clientkind"
	"gatemesh/node/internal/session/core/split"
	"gatemesh/vpn"
)

// A device whose configured gateway is dead still reaches its backup gateways. Exactly one backup gateway must then
// initiate a handshake with the device, because a client keeps only one handshake in progress. Gateways see different
// loads and could disagree, so an arbiter chooses the initiator. The arbiter is the device's serving gateway if that is
// alive, and otherwise the highest-ranked gateway with a NAT mapping.

// presence is a message from a backup peer which shows that a device is online and may be unserved.
type presence struct {
	at     time.Time
	waited time.Duration // for the end of a reconnect burst, or for its turn
	boot   int64         // see Path.Boot; after a restart, the device may have lost all its keys
	late   bool          // with boot: the backup peer may be connecting at a retry; see Core.noteBoot
	moved  bool          // the device has changed networks, so its endpoint may no longer work; see hasMoved

	deadEndpoint bool // the device may send to an address at which no gateway is; see Core.suspectReload
}

// noteBoot notes a presence for the backup peer of gateway n, which has made keys out of schedule. Either the device has
// rebooted, or the backup peer is late: its first initiations were lost or deferred while the main peer connected.
func (c *Core) noteBoot(d *device, n gateway.ID, boot int64, wasOpen bool) {
	late := false
	mappings := c.mappings(d.key)
	if i := mappings.index(n); i >= 0 {
		late = c.mayBeLate(d, mappings.open[i], wasOpen)
		mappings.open[i].booted = uint32(c.world.Wall.Unix())
	}
	if !late {
		c.emit(Reconnected(d.key))
	}
	c.restartSilence(d)
	c.notePresence(d, presence{boot: boot, late: late})
}

// mayBeLate reports whether the handshake of the backup peer with mapping p can be taken for a retry. A backup peer is
// late only once after each boot, unless a reconnect burst has delayed its rekey. And a real reboot must show in
// another way: by the main peer's initiation, or by the second handshake of another backup peer.
func (c *Core) mayBeLate(d *device, p path, wasOpen bool) bool {
	fromEarlierBoot := func(p path) bool {
		return c.world.Wall.Sub(d.connected) < vpn.RekeyAttemptTime && !p.bootedSince(d.connected.Add(-settleTime))
	}
	first := !wasOpen || fromEarlierBoot(p)
	own := c.own(d)
	hasOtherPort := p.addr().Addr() == own.Endpoint.Addr() && p.port != own.Endpoint.Port()
	if hasOtherPort && p.gateway.Value() == c.self && c.sendsToOwnAddress(own) {
		return false // all peers of a client share one socket, so the client has opened a new one
	}
	if c.connectsUnaided(d) {
		return first || c.burst.within(stableAfter, c.now)
	}
	return first && slices.ContainsFunc(c.mappings(d.key).open, func(other path) bool {
		return other.gateway != p.gateway && c.lives(other.gateway.Value()) && !fromEarlierBoot(other)
	})
}

// sendsToOwnAddress reports whether the device of one of this gateway's rows sends where its backup peer would.
func (c *Core) sendsToOwnAddress(own placement.Session) bool {
	return own.Proxy.IsZero() && !c.isVirtual(own.Local) && !c.isBalanced(own)
}

// mayHideReboot reports whether a rekey of this gateway's backup peer may be a reboot after which the device needs help.
// wireguard-go can repeat its first handshake after RekeyTimeout, and a second boot at that moment looks the same.
func (c *Core) mayHideReboot(d *device) bool {
	mappings := c.mappings(d.key)
	i := mappings.index(c.self)
	justBooted := i >= 0 && mappings.open[i].bootedSince(c.world.Wall.Add(-2*vpn.RekeyTimeout))
	return justBooted && d.phase.sends() && !c.connectsUnaided(d)
}

// checkReboot runs when a device should have sent a keepalive, after a handshake of a backup peer that was taken for a
// retry. A device that is still silent has rebooted after all, and cannot reach the endpoint in its file.
func (c *Core) checkReboot(d *device) {
	if d.phase.sends() && c.read.Activity(d.key).Silence >= keepaliveWait {
		c.notePresence(d, presence{deadEndpoint: true})
	}
}

// notePresence schedules the decision on a presence. Several presences from the same boot count as one.
func (c *Core) notePresence(d *device, n presence) {
	if old := d.presence; old != nil {
		isSameBoot := old.boot != 0 && (n.late || c.now.Sub(old.at) < presenceWait)
		if n.boot == 0 || isSameBoot {
			old.late = old.late && n.late
			return
		}
	}
	n.at = c.now
	d.presence = &n
	c.setDeviceTimer(d, timerPresence, presenceWait)
}

// decidePresence arranges a handshake with a device that has contacted a backup gateway, if no gateway serves the
// device.
func (c *Core) decidePresence(d *device) {
	n := d.presence
	row := c.rowOf(d.key)
	d.presence = nil
	if c.arbiter(d, row) != c.self {
		return
	}
	c.observeAgain()
	switch c.factsOf(d, *n, row).decide() {
	case ignorePresence:
	case dialNow:
		c.arrangeDial(d, row)
	case decideAgain:
		d.presence = n
		c.setDeviceTimer(d, timerPresence, failoverInterval)
	case awaitBurst:
		n.waited = c.now.Sub(n.at)
		d.presence = n
		c.setDeviceTimer(d, timerPresence, burstReview)
	case awaitKeepalive:
		c.setDeviceTimer(d, timerReboot, keepaliveWait-c.read.Activity(d.key).Silence)
	}
}

// arbiter returns the gateway that decides which gateway initiates a handshake with the row's device, or zero if there
// is none.
func (c *Core) arbiter(d *device, row placement.Session) gateway.ID {
	if c.lives(row.Gateway) {
		return row.Gateway
	}
	var open []placement.Candidate
	for _, n := range c.liveMappings(d.key) {
		open = append(open, placement.Candidate{Node: n, Capacity: 1})
	}
	return cmp.Or(placement.Successors(d.key, row.Gateway, open)...)
}

// presenceFacts is what the arbiter knows when it decides whether a presence calls for a handshake with the device.
// When a device boots, its backup peers send initiations to the backup gateways, and its main peer sends one to the
// configured endpoint.
type presenceFacts struct {
	age       time.Duration // time since the presence arrived
	waited    time.Duration // the part of the age that was spent waiting for a reconnect burst
	booted    bool
	late      bool // this gateway serves the device, whose backup peer has probably just connected at a retry
	queued    bool // the device's own initiation may be waiting in a reconnect burst
	served    bool // this gateway serves the device, with keys that the device still has
	fixed     bool // the device's client does not roam, and can contact its live entry gateway by itself
	answered  bool // since the device booted, a gateway has responded to an initiation from its main peer
	held      bool // this gateway must wait before it takes the device over, for example in a partition
	outranked bool // the other side of a partition may be serving the device

	awaitsLast bool // the device should return to its last gateway, but has no NAT mapping for that gateway yet
}

// presenceAction is what the arbiter does about a presence.
type presenceAction uint8

const (
	ignorePresence presenceAction = iota
	dialNow
	decideAgain
	awaitBurst     // decide again, and do not count the wait against presenceTTL
	awaitKeepalive // see Core.checkReboot
)

func (f presenceFacts) decide() presenceAction {
	switch {
	case f.served, f.fixed: // the device needs no help
		return ignorePresence
	case f.outranked && !f.booted: // backup peers send keepalives while the other side serves the device, too
		return ignorePresence
	case f.age-f.waited > presenceTTL:
		return ignorePresence
	case f.late:
		return awaitKeepalive
	case f.queued:
		return awaitBurst
	case f.held:
		return decideAgain
	case f.answered && f.age < answeredWait: // the device's own handshake may still succeed
		return decideAgain
	case f.awaitsLast && f.age < lastPathWait:
		return decideAgain
	}
	return dialNow
}

func (c *Core) factsOf(d *device, n presence, row placement.Session) presenceFacts {
	f := presenceFacts{
		age:        c.now.Sub(n.at),
		waited:     n.waited,
		booted:     n.boot != 0,
		outranked:  c.policy().Outranked(),
		fixed:      c.reachesFixedEntry(d, row),
		held:       c.holdsPresence(n, row),
		awaitsLast: c.awaitsLastPath(d, row),
	}
	if f.booted { // both timestamps are of the device's clock
		received, _ := c.table.Timestamps(d.key)
		f.answered = vpn.TimeOf(received.Timestamp).After(time.UnixMilli(n.boot).Add(-sameBoot))
	}
	switch {
	case row.Gateway != c.self, row.Claimed:
	case !c.castsDoubt(d, n, row):
		f.served = true
	case c.heardWithin(d.key, f.age): // the session has worked since the presence
		f.served = true
	case f.answered: // the keys may be of this boot
		f.served = c.keyedWithin(d.key, f.age+sameBoot)
	}
	// the backup peer's initiation may have waited in a queue since the main peer connected
	responseLost := f.answered && !c.keyedWithin(d.key, f.age+dialRetry)
	if n.late && !responseLost {
		f.late = d.phase == Active && c.heardWithin(d.key, keepaliveWait)
	}
	// Neither a change of network nor a failover waits for a burst.
	failsOver := row.Claimed || (!row.Gateway.IsZero() && row.Gateway != c.self)
	if !n.moved && !failsOver {
		f.queued = c.inBurst() && c.connectsUnaided(d)
	}
	return f
}

// reachesFixedEntry reports whether a device does not roam, and can contact its live entry gateway by itself.
func (c *Core) reachesFixedEntry(d *device, row placement.Session) bool {
	if row.Roaming != placement.Fixed {
		return false
	}
	if f := c.fileOf(d.key); clientkind.Of(f.Kind).OmitsEndpoint(len(f.Backups) > 0) {
		return false // it waits for a gateway to call
	}
	return c.lives(row.Gateway) && c.lives(c.entryOf(row))
}

// holdsPresence reports whether this gateway must wait before it takes the row's device over because of a presence.
func (c *Core) holdsPresence(n presence, row placement.Session) bool {
	switch p := c.policy(); {
	case c.world.Own.Starting, c.world.Own.Silenced:
		return true
	case p.State == split.Rejoining && row.Gateway == c.self: // it may be about to learn that others have taken over
		return true
	case n.boot != 0:
		return p.HoldsBackRequester(row.Gateway)
	default:
		return p.HoldsBack(row.Gateway)
	}
}

// castsDoubt reports whether a presence suggests that the device's session at this gateway no longer works.
func (c *Core) castsDoubt(d *device, n presence, row placement.Session) bool {
	switch {
	case n.moved:
		to, usable := c.backupRoute(d)
		if !usable || to.Addr.Addr() == row.Endpoint.Addr() { // the session has followed the device meanwhile
			return false
		}
		return !c.underWay(d)
	case n.boot != 0:
		return true
	}
	return n.deadEndpoint && !c.underWay(d)
}

// awaitsLastPath reports whether a device should return to its last gateway but has no NAT mapping for it yet. A waking
// client opens its mappings one by one.
func (c *Core) awaitsLastPath(d *device, row placement.Session) bool {
	last := c.lastGateway(d.key)
	if last.IsZero() || !c.fileListsBackup(d.key, last) {
		return false
	}
	open := c.liveMappings(d.key)
	criteria, loads := c.initiatorChoice(row, append(open, last))
	return !slices.Contains(open, last) && criteria.PrefersLast(loads)
}

// initiatorChoice returns the placement criteria of a device and the loads of the given gateways. The device keeps
// the initiator's address, so an address that works in fewer places than the endpoint is a last resort.
func (c *Core) initiatorChoice(row placement.Session, gateways []gateway.ID) (placement.Criteria, []placement.Load) {
	own := c.ownLoad()
	own.Pending = c.steering.pending
	at := position{privateEndpoint: c.hasPrivateEndpoint(row), hasMapping: true}
	works := func(n gateway.ID) bool { return addressWorks(c.addressKindOf(n), at) }
	criteria := c.criteria(row.Device, c.homeOf(row), works)
	criteria.Groups = append(criteria.Groups, works)
	return criteria, within(func(n gateway.ID) bool { return slices.Contains(gateways, n) }, append(c.peerLoads(), own))
}

// arrangeDial makes a gateway with a NAT mapping initiate a handshake with the device: its serving gateway if possible,
// otherwise the gateway that the policy chooses.
func (c *Core) arrangeDial(d *device, row placement.Session) {
	if row.Gateway == c.self && c.mappings(d.key).has(c.self) && c.takes() {
		c.dialMapping(d.key, c.self)
	} else if initiator, ok := c.steering.placer.Initiator(c.initiatorChoice(row, c.liveMappings(d.key))); ok {
		c.requestDial(initiator, d.key)
	}
}

// requestDial asks a gateway, possibly this one, to initiate a handshake with a device. If the request is lost, the
// backup peer's next message causes another.
func (c *Core) requestDial(initiator gateway.ID, k model.Key) {
	if initiator == c.self {
		c.dialMapping(k, c.self)
		return
	}
	c.countSteered(initiator)
	c.emit(RequestDial{initiator, k})
}

// dialMapping initiates a handshake through this gateway's NAT mapping for a device, on behalf of an arbiter. A
// gateway that has stepped back does so too: the arbiter chooses such a gateway only if the device has no mapping for
// any gateway that accepts devices, and a phone without an endpoint never initiates by itself.
func (c *Core) dialMapping(k model.Key, arbiter gateway.ID) {
	at, open := c.mappings(k).address(c.self)
	if !open || !c.servesAsLastResort() {
		return
	}
	d := c.device(k)
	if !d.phase.sends() {
		c.startPending(d, arbiter)
	}
	c.handshake(d, AtBackupPeer, c.directTo(c.rowOf(k), at))
}
