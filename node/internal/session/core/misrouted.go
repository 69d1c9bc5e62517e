package core

import (
	"net/netip"
	"time"

	"gatemesh/cluster/placement"
	"gatemesh/node/internal/peers"
	"gatemesh/node/internal/session/core/split"
)

// routeMisrouted finds the device by the receiver index of a message. The source of the message is never answered.
//
//	served by another gateway, alive ─────────► pass the message on
//	served by a dead gateway, keys held ──────► take the device over, open the message
//	the same without keys, behind a balancer ─► take the device over by a handshake, if it sends from its known endpoint
//	served by this gateway ───────────────────► the device made keys with a gateway that died with them: new handshake
//	                                            at its known endpoint
//	unknown, from the endpoint of a device ───► see rehandshakeAt
func (c *Core) routeMisrouted(in Misrouted) {
	serving, ok := c.table.ByIndex(in.Index)
	from := in.From.Addr
	switch {
	case !ok && in.Message != nil:
		c.rehandshakeAt(from)
	case ok && serving.Gateway == c.self:
		if in.Message != nil { // the session may have moved here while the message was queued
			c.emit(Decrypt{Message: in.Message, From: from})
		}
		if d := c.device(serving.Device); from == serving.Endpoint && d.phase.sends() && c.mayReact(d, 0) {
			c.onForeignKeys(d, serving)
		}
	case !ok || in.Message == nil: // forward only once, to avoid loops between gateways that disagree
	case c.world.Peers.Of(serving.Gateway).Alive():
		c.emit(SendDatagram{in, serving.Gateway})
	case c.read.Activity(serving.Device).HasImport && c.mayReact(c.device(serving.Device), 0):
		c.takeOver([]placement.Session{serving}, GatewayDown)
		c.emit(Decrypt{in.Message, from, in.From})
	case c.isBalanced(serving) && from == serving.Endpoint && c.mayReact(c.device(serving.Device), 0):
		// act as the entry gateway, or the handshake would not reach the device
		serving.Proxy, serving.Local = c.self, in.From.Local
		c.takeOver([]placement.Session{serving}, GatewayDown)
	}
}

// rehandshakeAt starts a handshake with this gateway's device at the given address, from which a message has come with
// keys that are in no row.
//
// That happens only after a takeover or during a partition. The device first negotiates keys with a gateway B that this
// gateway cannot reach. A delayed message from this gateway then makes the device roam back. The device now sends here,
// but with B's keys.
func (c *Core) rehandshakeAt(from netip.AddrPort) {
	d := c.byEndpoint.Get(from)
	if d == nil || (!d.imported && !c.world.Peers.Any(func(g peers.Gateway) bool { return g.Missed })) {
		return
	}
	var pause time.Duration
	if !d.imported {
		pause = uncertainPause
		if c.policy().Outranked() {
			pause = yieldPause
		}
	}
	own := c.own(d)
	if own.Released || d.phase.leaves() { // the device is another gateway's concern
		return
	}
	if own.Endpoint == from && c.mayReact(d, pause) {
		c.onForeignKeys(d, own)
	}
}

// onForeignKeys starts a handshake with a device that sends to this gateway with keys from another gateway.
func (c *Core) onForeignKeys(d *device, own placement.Session) {
	d.foreignKeys = d.imported
	c.handshake(d, ForeignKeys, c.routeTo(own, false))
}

// displaceKeys starts a second handshake with a device that may have foreign keys, if a gateway is unreachable. A
// gateway that may itself be cut off does not, so that the higher side keeps the device.
//
// A client keeps its previous keys (whitepaper §6.3). So after one handshake, each packet from the former serving
// gateway still makes the device roam back to that gateway, which lacks the new keys. The second handshake makes the
// client erase the former serving gateway's keys.
func (c *Core) displaceKeys(d *device) {
	if d.phase.sends() && c.policy().Standing == split.Ahead {
		c.handshake(d, DisplacesKeys, c.routeTo(c.own(d), false))
	}
}

// mayReact limits the reactions to misrouted messages (onForeignKeys, or a takeover) to one per device per
// misroutedInterval.
//
// If another gateway may still serve the device, the caller must pass a nonzero pause. The first message then only
// starts the pause, and a message after the pause causes the handshake. The first message may have been in flight while
// the device rekeyed.
func (c *Core) mayReact(d *device, pause time.Duration) bool {
	r := d.repairing()
	age := c.now.Sub(r.misrouted)
	switch {
	case age < misroutedInterval:
		return false
	case pause > 0 && age >= 2*misroutedInterval:
		r.misrouted = c.now.Add(pause - misroutedInterval)
		return false
	}
	r.misrouted = c.now
	return true
}
