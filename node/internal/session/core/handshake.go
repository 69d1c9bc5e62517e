package core

import (
	"cmp"
	"iter"
	"net/netip"
	"slices"
	"time"

	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/node/internal/peers"
	"gatemesh/node/internal/session/core/split"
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

// While a gateway is unreachable, and shortly after, a serving gateway starts a new handshake (a re-handshake) with
// each of its silent devices. Suppose that gateway B is cut off from gateway A, claims A's device, and dies
// before A learns of the claim. A stock client would keep sending to B forever; A's re-handshake brings the device
// back. A also sends re-handshakes, less often, if B seems to have exited, because a firewall that rejects connections
// looks like an exit.
const (
	// quickRehandshakes is the number of attempts without backoff. One is not enough: the other gateway may initiate
	// again, and old keys last until the second handshake.
	quickRehandshakes = 3
	rehandshakeBatch  = 200 // maximum handshakes per rehandshakeInterval
)

// rehandshake starts a re-handshake with a device, unless no gateway has failed lately.
func (c *Core) rehandshake(d *device, why Reason) {
	testing := c.reconnection != nil && c.reconnection.test != nil // a re-handshake would falsify the result
	if d.phase.sends() && c.rehandshakes.wanted(c.policy(), c.now) && !testing {
		c.handshake(d, why, vpn.Route{})
	}
}

// rehandshakeSilent examines the next devices of a round. After the last, it starts the re-handshakes that are due.
//
// Idle devices may sleep if the only gateways that are missing have said goodbye. Such a gateway has made no claim that
// is unknown here, so one handshake since its stop proves that the device is here. That does not hold for a device that
// may be configured for the stopped gateway, because the device sends there again when it reboots.
func (c *Core) rehandshakeSilent() {
	p := c.policy()
	r := &c.rehandshakes
	r.lacksExits = c.lacksExits()
	if c.world.Own.Silenced || !r.continueRound(p, c.now) {
		r.round = rehandshakeRound{}
		return
	}
	r.examine(p, c.silences(c.advance(&r.round.sweep)), c.now)
	if !r.round.sweep.Done() {
		c.setTimer(timerSilences, sweepPause)
		return
	}
	c.stop(&c.timers, timerSilences)
	due := r.endRound(p, c.now)
	onlyGoodbyes := !p.Split() && !r.urgent(p, c.now) && c.now.Sub(p.Vanished) >= rehandshakeEnd
	for _, d := range due {
		a := c.read.Activity(d.key)
		// The other side may have drawn the device there after a peer test that passed wrongly; see displaceKeys.
		if p.Split() && wasBusy(a) {
			d.foreignKeys = true
		}
		switch {
		case !onlyGoodbyes:
		case a.Silence <= idleAfter: // it is not idle
		case a.KeyAge > c.now.Sub(p.Failed): // it has had no handshake since the stop
		case !c.lives(c.fileOf(d.key).Gateway): // it may be configured for the stopped gateway
		default:
			continue
		}
		c.rehandshake(d, WentSilent)
	}
}

// wasBusy reports whether a silent device has lately sent more than its response to a handshake.
func wasBusy(a vpn.Activity) bool {
	return a.Silence <= idleAfter && a.KeyAge-a.Silence > rehandshakeInterval
}

// silences yields those of the devices to which this gateway sends, each with the time since its last message or its
// takeover.
func (c *Core) silences(devices []*device) iter.Seq2[*device, time.Duration] {
	return func(yield func(*device, time.Duration) bool) {
		for d := range sending(devices) {
			if a := c.read.Activity(d.key); a.Route.Addr.IsValid() && !yield(d, a.Silence) {
				return
			}
		}
	}
}

// persistence says how hard a gateway tries to get a silent device back.
type persistence uint8

const (
	insists  persistence = iota // the other side must end up without the device
	contests                    // outranked, but the device had stayed: quick attempts, which the other side outlasts
	reminds                     // the other gateways seem to have exited
	givesWay                    // outranked; it still tries eventually, because the other side may have died
)

// backoff returns how long a device must be silent before its next re-handshake, given the number of earlier attempts.
func (p persistence) backoff(attempts int) time.Duration {
	switch {
	case p == givesWay:
		return slowRehandshake << (2 * min(attempts, 2))
	case p == reminds && attempts > 0, p == contests && attempts >= quickRehandshakes:
		return slowRehandshake
	case attempts < quickRehandshakes:
		return rehandshakeSilence
	}
	return [...]time.Duration{idleAfter, idleRetry, slowRehandshake}[min(attempts-quickRehandshakes, 2)]
}

// rehandshakes is the schedule of the re-handshakes with silent devices.
type rehandshakes struct {
	last    time.Time // time of the last round
	ended   time.Time // when re-handshakes were last found unnecessary; older backoffs do not apply
	backlog bool      // the last round skipped devices that have had no re-handshake yet
	round   rehandshakeRound

	lacksExits bool // see Core.lacksExits; as of the last round
}

// rehandshakeRound is the state of the search for the devices that need a re-handshake.
type rehandshakeRound struct {
	sweep   Sweep
	overdue []overdueDevice // the most urgent so far, in order; at most rehandshakeBatch
	skipped bool            // a device that has had no re-handshake yet does not fit into overdue
}

// overdueDevice is a device that needs a re-handshake.
type overdueDevice struct {
	device   *device
	schedule *silence      // as it was when the device was examined
	order    time.Duration // fewest attempts first, then the shortest silence
}

// silence is the state of the re-handshakes with one device.
type silence struct {
	began    time.Time // of this schedule: the last change of the partition, or the device's arrival if that is later
	attempts int
	at       time.Time // time of the last re-handshake
	found    time.Time // when the device was last found silent
	stayed   bool      // the device still sent here by itself after stayTime, so this gateway does not give way
}

// restartSilence begins a new schedule of re-handshakes for a device that has booted, or was drawn to this gateway. In a
// split the other side may want the device too. The side that ranks higher then needs its quick attempts, and the other
// side must not take the device for one that has stayed.
func (c *Core) restartSilence(d *device) {
	if c.policy().Split() || c.rehandshakes.lacksExits {
		d.silence = &silence{began: c.now, found: c.now}
	}
}

// wanted reports whether re-handshakes are needed, because devices may be with a gateway that the session table does
// not show.
func (r *rehandshakes) wanted(p split.Policy, now time.Time) bool {
	return p.Split() || r.recent(p, now)
}

// recent reports whether the failure is so recent that even idle devices get re-handshakes. After that period, only a
// busy device that goes silent gets one.
//
// Re-handshakes with busy devices must continue for as long as a gateway is unreachable, because that gateway may
// repeat its peerTest forever. The test takes one device. If the serving gateway does not take the device back, the
// testing gateway concludes that the serving gateway is dead and takes all devices.
func (r *rehandshakes) recent(p split.Policy, now time.Time) bool {
	return r.urgent(p, now) || now.Sub(p.Failed) < rehandshakeEnd
}

// urgent reports whether the re-handshakes are caused by an unreachable gateway, rather than by a gateway that has
// exited.
func (r *rehandshakes) urgent(p split.Policy, now time.Time) bool {
	age := now.Sub(p.Changed)
	if p.Split() || r.backlog { // devices may still be waiting for theirs
		return age < rehandshakeEnd
	}
	return age < rehandshakeLinger
}

// continueRound reports whether a round is under way, or begins now.
func (r *rehandshakes) continueRound(p split.Policy, now time.Time) bool {
	switch {
	case !r.wanted(p, now):
		r.ended = now
		return false
	case !p.Rehandshakes:
		return false
	case r.round.sweep.begun:
		return true
	case now.Sub(r.last) < rehandshakeInterval:
		return false
	}
	r.last = now
	return true
}

// examine adds the devices that need a re-handshake to the round, given how long each has been silent.
func (r *rehandshakes) examine(p split.Policy, silences iter.Seq2[*device, time.Duration], now time.Time) {
	urgent := r.urgent(p, now)
	recent := r.recent(p, now)
	overdue := r.round.overdue
	for d, silent := range silences {
		// The engine ignores a re-handshake right after another, so even a backoff that starts over keeps this
		// distance.
		if silent < rehandshakeSilence || (d.silence != nil && now.Sub(d.silence.at) < rehandshakeSilence) {
			continue
		}
		if d.silence == nil || d.silence.began.Before(p.Changed) || d.silence.found.Before(r.ended) {
			// The side to which this gateway gave way has not taken a device that still sent here, and may be dead.
			stayed := p.Standing == split.Ceded && p.Changed.Sub(now.Add(-silent)) < idleAfter
			d.silence = &silence{began: p.Changed, found: now, stayed: stayed}
		}
		s := d.silence
		tries := r.update(s, p, silent, now)
		if tries != givesWay && recent && !urgent {
			tries = reminds
		}
		switch {
		case recent:
		case tries == givesWay:
			continue
		case silent > idleAfter, s.attempts >= quickRehandshakes: // later, only busy devices get the quick attempts
			continue
		}
		if min(silent, now.Sub(s.at)) >= tries.backoff(s.attempts) {
			overdue = append(overdue, overdueDevice{d, s, silent + time.Duration(s.attempts)*time.Hour})
		}
	}
	slices.SortFunc(overdue, func(a, b overdueDevice) int { return cmp.Compare(a.order, b.order) })
	n := min(len(overdue), rehandshakeBatch)
	r.round.overdue = overdue[:n]
	if slices.ContainsFunc(overdue[n:], func(o overdueDevice) bool { return o.schedule.at.IsZero() }) {
		r.round.skipped = true
	}
}

// endRound returns the devices that get a re-handshake now. The most recently active come first.
func (r *rehandshakes) endRound(p split.Policy, now time.Time) (due []*device) {
	for _, o := range r.round.overdue {
		// During the round, the schedule may have begun again, and the sweep may have visited the device twice.
		if o.device.silence == o.schedule && !slices.Contains(due, o.device) {
			o.schedule.attempts++
			o.schedule.at = now
			due = append(due, o.device)
		}
	}
	r.backlog = r.urgent(p, now) && r.round.skipped
	r.round = rehandshakeRound{}
	return due
}

// update records that the device has been silent for the given time, and returns how hard this gateway's side tries.
func (r *rehandshakes) update(s *silence, p split.Policy, silent time.Duration, now time.Time) persistence {
	untried := s.at.IsZero()
	if lastHeard := now.Add(-silent); untried && lastHeard.Sub(s.began) > stayTime {
		s.stayed = true
	}
	last := s.found
	s.found = now
	outranked := p.Outranked() || r.lacksExits
	switch {
	case !outranked, s.stayed:
	case p.PeersDead && untried: // there seems to be nobody to give way to, so the first attempt does not wait
	default:
		return givesWay
	}
	if now.Sub(last) > rehandshakeReset {
		s.attempts = 0
	}
	if silent > idleAfter {
		s.attempts = max(s.attempts, quickRehandshakes-1)
	}
	if outranked {
		return contests
	}
	return insists
}

// Suppose that gateway B wrongly claims a non-roaming device from its serving gateway A. The client keeps sending to A,
// but it also accepts B's messages, which have higher counters. From then on the client rejects A's messages as
// replays, so A needs new keys. The usual trigger for a re-handshake is a silent device, but A still hears this device.
// The next two functions detect the case otherwise.

// onUnknownResponse schedules a re-handshake with the device at the given address, which has responded to an initiation
// that this gateway never sent. So another gateway has claimed the device during a partition, and the device has sent
// its response here.
func (c *Core) onUnknownResponse(from netip.AddrPort) {
	if d := c.byEndpoint[from]; d != nil {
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
// that it refuses.
//
// A virtual address and a load balancer lead to another gateway instead, so their devices must keep their endpoint.
func (c *Core) onAddressesLost(lost []netip.Addr) {
	var requests []RequestKeepalive // one for each gateway, because a link queues only so many messages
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
		}
	}
	for _, r := range requests {
		c.emit(r)
	}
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
