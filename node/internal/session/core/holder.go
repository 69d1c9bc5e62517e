package core

import (
	"gatemesh/cluster/placement"
	"gatemesh/node/internal/session/core/split"
	"gatemesh/vpn"
)

// A device does not notice when the virtual address that it sends to moves, so its serving gateway must reply through
// the new holder. A draining former holder can still send from the address for a second, so no packets are lost
// meanwhile.

// awaitsHolder reports whether the takeover of an unreachable gateway's device must wait until the device's virtual
// address has moved. As long as the address has not moved, only the mesh may be cut, and the gateway may still be
// serving the device. A claim would then interrupt that working session when the partition heals.
func (c *Core) awaitsHolder(row placement.Session) bool {
	if v := c.virtualOf(row); !v.Holder.IsZero() || len(v.Next) == 0 { // it has moved, or never will
		return false
	}
	if !c.policy().IsUnreachable(row.Gateway) { // the gateway has exited
		return false
	}
	if c.policy().Standing == split.Outnumbered { // this side waits for a peer test instead
		return false
	}
	return row.Roaming.IgnoresPaths() || len(c.liveMappings(row.Device)) == 0
}

// awaitsHolderReview reports whether rerouting should be left to reviewHolders. That is the case if a datagram has come
// on the given route only because a virtual address has moved, and the old route still works. Rerouting now would send
// replies along the new route before its proxy channel is open.
func (c *Core) awaitsHolderReview(own placement.Session, r vpn.Route) bool {
	if !c.isVirtual(own.Local) {
		return false
	}
	if r.Local != own.Local || r.Addr != own.Endpoint { // the device itself has moved
		return false
	}
	return r.Proxy != own.Entry() && c.lives(own.Entry())
}

// reviewHolders changes the routes that lead through former holders of virtual addresses. It runs when an address has
// moved, again when the new proxy channels are open, and then regularly.
//
// The first time, it only opens the new channel of a device whose old route still works. That route then changes with
// the device's first datagram through the new channel.
func (c *Core) reviewHolders(stage timerKind) {
	if len(c.world.Virtual) == 0 {
		c.holderSweep = Sweep{}
		return
	}
	early := stage == timerHoldersMoved
	devices := c.all // after a move, no device may wait
	switch stage {
	case timerHoldersMoved:
		c.holderSweep = Sweep{}
		c.stop(&c.timers, timerHolders)
		c.setTimer(timerHoldersSettled, channelTime)
	case timerHoldersSettled:
		c.setTimer(timerHolders, holderReview)
	default:
		devices = c.advance(&c.holderSweep)
		c.continueSweep(&c.holderSweep, timerHolders, holderReview)
	}
	for _, d := range devices {
		if d.phase.sends() {
			c.followHolder(d, early)
			if early {
				c.stayWithHolder(d)
			}
		} else if d.phase == Initiating && stage != timerHolders {
			c.redialThroughHolder(d, early)
		}
	}
}

func (c *Core) followHolder(d *device, early bool) {
	switch own := c.own(d); {
	case c.virtualOf(own).Holder.IsZero():
	case c.mustJoinEntry(own):
		c.unsettle(d, 0)
	case c.entryOf(own) != own.Entry():
		if r := c.routeTo(own, false); !early || c.entryOf(own) == c.self || !c.lives(own.Entry()) {
			c.emit(Reroute{d.key, r})
		}
	}
}

// stayWithHolder keeps the outranked side of a split from giving way for a device that can send only to a virtual
// address, once this side holds the address. The other side cannot serve the device, but may have replaced its keys.
func (c *Core) stayWithHolder(d *device) {
	held := !c.virtualOf(c.own(d)).Holder.IsZero()
	if c.policy().Outranked() && held && len(c.fileOf(d.key).Backups) == 0 {
		d.silence = &silence{began: c.now, found: c.now, stayed: true}
	}
}

// redialThroughHolder repeats the handshake with a device that was taken over without keys before its virtual address
// moved.
func (c *Core) redialThroughHolder(d *device, early bool) {
	switch row, _ := c.table.Latest(d.key); {
	case c.entryOf(row) == row.Entry():
	case early:
		c.routeTo(row, false) // opens the channel
	default:
		c.redial(d, HolderMoved, row)
	}
}
