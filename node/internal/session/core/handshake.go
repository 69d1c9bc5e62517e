package core

import (
	"cmp"
	"net/netip"
	"slices"
	"time"

	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/node/internal/peers"
	"gatemesh/vpn"
)

// HandshakeMode selects the method of [vpn.Engine] that starts a handshake.
type HandshakeMode uint8

// The values of HandshakeMode. The last three use the route of the device's session, and do nothing without a session.
const (
	Initiate     HandshakeMode = iota // with retransmissions
	InitiateNow                       // the same, even if the last initiation is recent
	InitiateOnce                      // without retransmissions, because the address is uncertain
	Rehandshake                       // outdates the initiations of all other gateways
	Recheck                           // is ignored by a device that another gateway has contacted meanwhile
	Renew                             // replaces imported keys early
)

func modeOf(why Reason) HandshakeMode {
	switch why {
	case ProxyReturned, HolderMoved, AtBackupPeer, DisplacesKeys, DroppedByBoth:
		return InitiateNow
	case Unserved, Restarted, NewAddress:
		return InitiateOnce
	case WentSilent, ForeignClaim, TestsReceiving, Restored:
		return Rehandshake
	case Rechecks:
		return Recheck
	case BalancerMoves:
		return Renew
	default:
		return Initiate
	}
}

// handshake is the only function that starts a handshake with a device. It claims nothing: the device is confirmed if
// it responds. The route is ignored by the modes that use the route of the session.
func (c *Core) handshake(d *device, why Reason, route vpn.Route) {
	if _, allowed := c.read.Device(d.key); !allowed { // the engine would refuse, and report no end of the attempt
		return
	}
	if why != WentSilent && why != DisplacesKeys { // these two belong to the running schedule
		c.restartSilence(d)
	}
	h := Handshake{Device: d.key, Mode: modeOf(why), Route: route}
	if h.Mode == Rehandshake {
		h.Lead = c.lead()
	}
	if h.Mode < Rehandshake && !d.phase.tries() {
		c.enter(d, Initiating, why, gateway.ID{})
	} else {
		c.record(d, why, gateway.ID{})
	}
	c.emit(h)
}

// lead returns how far the most advanced peer clock is ahead of ours. It includes the clocks of dead peers, but not
// those beyond maxLead: one of the two dates is wrong then, and neither gateway uses that date for its timestamps.
func (c *Core) lead() (lead time.Duration) {
	for g := range c.world.Peers.All() {
		if g.Lead <= maxLead {
			lead = max(lead, g.Lead)
		}
	}
	return lead
}

// Suppose that gateway B wrongly claims a non-roaming device from its serving gateway A. The client keeps sending to A,
// but it also accepts B's messages, which have higher counters. From then on the client rejects A's messages as
// replays, so A needs new keys. The usual trigger for a re-handshake is a silent device, but A still hears this device.
// The next two functions detect the case otherwise.

// onUnknownResponse schedules a re-handshake with the device at the given address, which has responded to an initiation
// that this gateway never sent. So another gateway has claimed the device during a partition, and the device has sent
// its response here.
func (c *Core) onUnknownResponse(from netip.AddrPort) {
	if d := c.byEndpoint.Get(from); d != nil {
		c.setDeviceTimer(d, timerRehandshake, rehandshakeDelay)
	}
}

// recoverDevices runs when a gateway B is back that may have taken this gateway for dead.
//
// B may have sent initiations to this gateway's devices. An initiation alone makes a stock client roam to B, which
// lacks its keys. A keepalive brings the client back, which would otherwise take 15 s. B may also have claimed a device
// with the same keys, and then withdrawn the claim. Such a device needs new keys.
func (c *Core) recoverDevices() {
	for _, row := range c.table.ServedBy(c.self) {
		d := c.device(row.Device)
		c.emit(Keepalive(d.key))
		c.repeatKeepalive(d)
		if c.table.ClaimWithdrawn(row) {
			c.setDeviceTimer(d, timerRehandshake, rehandshakeDelay)
		}
	}
}

// onAddressesLost moves devices from the lost addresses of this gateway to its new address. No gateway takes them over
// if the mesh uses another address. A keepalive is enough, because the engine lets the kernel replace a source address
// that it refuses. But a NAT may not admit the new address; see leaveToBackup.
//
// A virtual address and a load balancer lead to another gateway instead, so their devices must keep their endpoint.
func (c *Core) onAddressesLost(lost []netip.Addr) {
	var requests []RequestKeepalive // one for each gateway, because a link queues only so many messages
	var delay time.Duration         // spreads the requests for handshakes, for the same reason
	byDevice := func(a, b placement.Session) int { return slices.Compare(a.Device[:], b.Device[:]) }
	// the order of the effects must not depend on chance
	for _, row := range slices.SortedFunc(c.table.Served(), byDevice) {
		switch d := c.peek(row.Device); {
		case row.Entry() != c.self || !slices.Contains(lost, row.Local):
		case c.isVirtual(row.Local) || c.isBalanced(row) || vpn.IsStream(row.Endpoint):
		case row.Gateway != c.self:
			i := slices.IndexFunc(requests, func(r RequestKeepalive) bool { return r.To == row.Gateway })
			if i < 0 {
				i = len(requests)
				requests = append(requests, RequestKeepalive{To: row.Gateway})
			}
			requests[i].Devices = append(requests[i].Devices, row.Device)
		case d.phase.sends():
			c.repeatKeepalive(d)
			if c.mayLeaveToBackup(row) {
				c.leaveToBackup(d, delay)
				delay += takeoverTime
			}
		}
	}
	for _, r := range requests {
		c.emit(r)
	}
}

// mayLeaveToBackup reports whether the row's address is known to be lost, and another gateway can safely call its device.
func (c *Core) mayLeaveToBackup(row placement.Session) bool {
	if !row.Local.IsValid() { // the socket does not tell, so each change of the host's addresses counts as a loss
		return false
	}
	if row.Claimed { // the address is still that of the former gateway
		return false
	}
	calls := func(n gateway.ID) bool { return n != c.self && c.maySendDirectly(n, row) }
	return slices.ContainsFunc(c.liveMappings(row.Device), calls)
}

// leaveToBackup has another backup gateway start a handshake with a device that has sent to a lost address, unless the
// device is heard first. An idle device answers no keepalive, so it moves even if it has followed.
func (c *Core) leaveToBackup(d *device, delay time.Duration) {
	c.setPath(d.key, c.self, netip.AddrPort{}) // the mapping leads to the lost address
	d.decision = nil                           // no handshake is under way there
	c.notePresence(d, presence{deadEndpoint: true, waited: delay})
	c.setDeviceTimer(d, timerPresence, presenceWait+delay)
	c.setDeviceTimer(d, timerReboot, keepaliveWait+delay) // tries again, because the request may be lost
}

// replaceKeys starts a handshake with each device to which this gateway sends, the most recently heard first.
func (c *Core) replaceKeys() {
	var devices []*device
	silent := map[*device]time.Duration{}
	for d, silence := range c.silences(c.all) {
		devices = append(devices, d)
		silent[d] = silence
	}
	slices.SortStableFunc(devices, func(a, b *device) int { return cmp.Compare(silent[a], silent[b]) })
	for _, d := range devices {
		c.handshake(d, Restored, vpn.Route{})
	}
}

// guardAgainstRival protects a device that has just been confirmed from the late messages of another gateway. The
// "serving" argument is the serving gateway's row until now, or zero.
//
// A late packet makes the device roam back, and keepalives undo that. During a split, the table does not show whether
// the device comes from the other side. A late initiation even makes the client discard the new keys, which only
// another handshake repairs. Two gateways may initiate at once when they learn of each other's claims after a split.
//
// While the device has valid keys of the other gateway, keepalives would only move the device back and forth. So
// displaceKeys runs before the first keepalive.
func (c *Core) guardAgainstRival(d *device, serving placement.Session, e vpn.Event) {
	moved := !serving.Gateway.IsZero() && serving.Gateway != c.self
	if d.foreignKeys && !e.Imported {
		d.foreignKeys = false
		c.setDeviceTimer(d, timerDisplaceKeys, displacePause)
	}
	switch p := c.policy(); {
	case moved:
		c.repeatKeepalive(d)
	case e.Initiator && p.Split() && !p.Outranked(): // the device may come from the other side
		c.repeatKeepalive(d)
	}
	justReturned := func(g peers.Gateway) bool {
		return g.Alive() && c.now.Sub(g.Since) < rehandshakeLinger && c.peer(g.ID).outage.happened()
	}
	if e.Initiator && serving.Claimed && c.world.Peers.Any(justReturned) {
		c.setDeviceTimer(d, timerRehandshake, rehandshakeDelay)
	}
}

// repeatKeepalive schedules two more keepalives to a device that should roam to this gateway.
func (c *Core) repeatKeepalive(d *device) {
	if !d.timers.running(timerKeepalive) {
		c.setDeviceTimer(d, timerKeepalive, keepaliveRetry)
	}
	c.setDeviceTimer(d, timerLastKeepalive, lastKeepaliveRetry)
}
