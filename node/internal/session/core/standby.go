package core

import (
	"slices"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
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

// redirect records that the session, or its flows, may have been exported to a gateway. Even if that export never
// arrives, the engine sends later changes of the flows and counters only there. A copy at any other gateway therefore
// goes stale, and no longer counts.
func (s *standbyCopy) redirect(to Successor) {
	if s.holder != to.Node || s.incarnation != to.Incarnation {
		s.holder = gateway.ID{}
	}
	if s.sentTo != to.Node {
		s.sentTo = gateway.ID{}
	}
}

// reviewCopy makes sure that a device's successor gets its keys. It does not hasten a copy that has a timer, unless the
// timer is the backoff for a former successor.
func (c *Core) reviewCopy(d *device) {
	if d.standby.tries > 0 && c.firstOf(c.own(d), Successors(c.world.Peers)).Incarnation != d.standby.failedAt {
		d.standby.tries = 0
		c.stop(&d.timers, timerCopy)
	}
	// all devices are reviewed when a successor appears
	if len(c.reviewed.successors) == 0 || d.timers.running(timerCopy) {
		return
	}
	c.copies.queue.add(d)
	c.setTimerOnce(timerCopies, max(c.copies.paced.Sub(c.now)-copyBurst*copyPace, 0))
}

// sendCopies copies the sessions in the queue whose successors lack them.
func (c *Core) sendCopies() {
	candidates := Successors(c.world.Peers)
	batches := make([][]model.Key, len(candidates))
	for _, d := range c.copies.queue.take(copyBatch) {
		if !d.phase.sends() || d.timers.running(timerCopy) {
			continue
		}
		to := c.firstOf(c.own(d), candidates)
		if to.Node.IsZero() || (d.standby.holder == to.Node && d.standby.incarnation == to.Incarnation) {
			continue
		}
		if p := c.peer(to.Node); p.copying {
			p.toCopy = append(p.toCopy, d)
			continue
		}
		i := slices.Index(candidates, to)
		d.standby.redirect(to)
		d.standby.sentTo, batches[i] = to.Node, append(batches[i], d.key)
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
		if d := c.devices[k]; d != nil && d.standby.sentTo == in.To.Node { // otherwise the device has newer keys by now
			d.standby = standbyCopy{holder: in.To.Node, incarnation: in.To.Incarnation}
		}
	}
	for _, k := range in.Devices {
		d := c.devices[k]
		if d == nil {
			continue
		}
		if d.standby.sentTo != in.To.Node {
			d.standby.redirect(in.To) // this Copy may have made its export after a later Copy
			c.reviewCopy(d)           // also, a NAT mapping may have opened meanwhile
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
	p.copying, p.toCopy = false, nil
}
