package core

import (
	"slices"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/vpn"
)

// A session is copied to its successor when it gets new keys, and when its successor changes because a gateway joins,
// leaves, fills up or drains. One Copy is in flight per successor, so a slow successor does not delay the others.
const (
	copyTries = 4    // maximum attempts per successor and keypair
	copyBurst = 64   // rounds of copies that need not wait for copyPace
	copyBatch = 1024 // devices per round
)

// copies is the schedule of the standby copies.
type copies struct {
	queue deviceQueue // devices whose successor may lack the newest keys
	paced time.Time   // when the next round would be due if there were no copyBurst
}

// standbyCopy says where the newest keys of a session are. It is reset when the session gets new keys.
type standbyCopy struct {
	holder      gateway.ID // zero: no successor has the keys
	incarnation uint64
	sentTo      gateway.ID // the receiver of the last Copy that is in flight; zero: none
	failedAt    uint64     // the incarnation that has failed the last attempt
	tries       uint8      // failed attempts in a row
}

func (s *standbyCopy) heldBy(to Successor) bool {
	return s.holder == to.Node && s.incarnation == to.Incarnation
}

// redirect records that the session, or its flows, may have been exported to a gateway. Even if that export never
// arrives, the engine sends later changes of the flows and counters only there. A copy at any other gateway therefore
// goes stale, and no longer counts.
func (s *standbyCopy) redirect(to Successor) {
	if !s.heldBy(to) {
		s.holder = gateway.ID{}
	}
	if s.sentTo != to.Node {
		s.sentTo = gateway.ID{}
	}
}

// reviewCopy makes sure that a device's successor gets its keys. It does not hasten a copy that has a timer, unless the
// timer is the backoff for a former successor.
func (c *Core) reviewCopy(d *device) { c.reviewCopyWithin(d, 0) }

// reviewCopyWithin is like reviewCopy, but lets the copy wait up to the delay for a batch.
func (c *Core) reviewCopyWithin(d *device, delay time.Duration) {
	if d.standby.tries > 0 && c.firstOf(c.own(d), Successors(c.world.Peers)).Incarnation != d.standby.failedAt {
		d.standby.tries = 0
		c.stop(&d.timers, timerCopy)
	}
	// all devices are reviewed when a successor appears
	if len(c.reviewed.successors) == 0 || d.timers.running(timerCopy) {
		return
	}
	c.copies.queue.add(d)
	c.setTimerOnce(timerCopies, max(c.copies.paced.Sub(c.now)-copyBurst*copyPace, delay))
}

// isIdleRekey reports whether the event's handshake is a scheduled rekey of an idle device of this gateway, so that its
// rows and its copy can wait for a batch. If this gateway dies first, the successor continues with the previous keys,
// which the device still accepts, and replaces them as soon as the device sends; see rehandshakeAt.
func (c *Core) isIdleRekey(d *device, serving placement.Session, e vpn.Event) bool {
	switch {
	case c.isBalanced(serving), c.sharesAddress(serving): // any gateway may get the flow, and must know the new index
		return false
	case d.phase != Active, serving.Gateway != c.self, serving.Claimed: // the row changes the serving gateway
		return false
	case !serving.Silent.IsZero(): // the row ends a silence
		return false
	case d.standby.holder.IsZero(), d.imported: // no successor has the previous keys
		return false
	case c.policy().Split():
		return false
	case e.Initiator, !isScheduledRekey(serving, e):
		return false
	}
	return c.read.Activity(d.key).Idle > SilentAfter
}

// replicationDelay returns how long the row and the copy of a handshake may wait for a batch. The "serving" argument is
// the serving gateway's row until now, or zero.
func (c *Core) replicationDelay(d *device, serving placement.Session, e vpn.Event) time.Duration {
	switch {
	case c.isIdleRekey(d, serving, e):
		return idleBatch
	case c.inBurst() && serving.Gateway.IsZero():
		return burstBatch
	}
	return 0
}

// publishWithin starts the replication of the batched rows: now if the delay is 0, or else with the next copies.
func (c *Core) publishWithin(delay time.Duration) {
	if delay == 0 {
		c.table.Publish()
	} else {
		c.setTimerOnce(timerCopies, delay)
	}
}

// sendCopies copies the sessions in the queue whose successors lack them.
func (c *Core) sendCopies() {
	c.table.Publish()
	candidates := Successors(c.world.Peers)
	batches := make([][]model.Key, len(candidates))
	for _, d := range c.copies.queue.take(copyBatch) {
		if !d.phase.sends() || d.timers.running(timerCopy) {
			continue
		}
		to := c.firstOf(c.own(d), candidates)
		if to.Node.IsZero() || d.standby.heldBy(to) {
			continue
		}
		if p := c.peer(to.Node); p.copying {
			p.toCopy = append(p.toCopy, d)
			continue
		}
		i := slices.Index(candidates, to)
		d.standby.redirect(to)
		d.standby.sentTo = to.Node
		batches[i] = append(batches[i], d.key)
	}
	for i, keys := range batches {
		if len(keys) > 0 {
			c.peer(candidates[i].Node).copying = true
			c.emit(Copy{candidates[i], keys})
		}
	}
	c.copies.paced = latest(c.copies.paced, c.now).Add(copyPace)
	if len(c.copies.queue.devices) > 0 {
		c.setTimer(timerCopies, 0)
	}
}

// onCopied records which copies a successor has taken, and schedules another attempt for the others.
func (c *Core) onCopied(in Copied) {
	for _, k := range in.Taken {
		if d := c.devices.Get(k); d != nil && d.standby.sentTo == in.To.Node { // otherwise the device has newer keys by now
			d.standby = standbyCopy{holder: in.To.Node, incarnation: in.To.Incarnation}
		}
	}
	candidates := Successors(c.world.Peers)
	for _, k := range in.Devices {
		d := c.devices.Get(k)
		if d == nil {
			continue
		}
		if d.standby.sentTo != in.To.Node {
			d.standby.redirect(in.To)                               // this Copy may have made its export after a later Copy
			if !d.standby.heldBy(c.firstOf(c.own(d), candidates)) { // also, a NAT mapping may have opened meanwhile
				c.reviewCopy(d)
			}
			continue
		}
		d.standby.sentTo = gateway.ID{}
		d.standby.failedAt = in.To.Incarnation
		d.standby.tries = (d.standby.tries + 1) % copyTries
		if d.standby.tries > 0 {
			c.setDeviceTimer(d, timerCopy, copyRetry*time.Duration(1<<(d.standby.tries-1)))
			c.reviewCopy(d) // the successor may have changed meanwhile
		}
	}
	p := c.peer(in.To.Node)
	for _, d := range p.toCopy {
		c.reviewCopy(d)
	}
	p.copying = false
	p.toCopy = nil
}
