package session

import (
	"cmp"
	"iter"
	"math/rand/v2"
	"net/netip"
	"slices"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/placement"
	"gatemesh/internal/loop"
	"gatemesh/node/api"
)

// While a gateway is unreachable, and shortly after, an owner starts a new handshake (a re-handshake) with each of its
// silent devices. Suppose that gateway B is cut off from owner A, claims A's device, and dies before A learns of the
// claim. A stock client would keep sending to B forever; A's re-handshake brings the device back. A also sends
// re-handshakes, less often, if B seems to have exited, because a firewall that rejects connections looks like an exit.
const (
	rehandshakeSilence = 600 * time.Millisecond // minimum silence before a re-handshake
	// quickRehandshakes is the number of attempts without backoff. One is not enough: the other gateway may initiate again, and
	// old keys last until the second handshake.
	quickRehandshakes   = 3
	idleAfter           = 2 * time.Second // a device silent for this long gets only one quick re-handshake
	rehandshakeInterval = 200 * time.Millisecond
	rehandshakeBatch    = 200              // maximum handshakes per rehandshakeInterval
	rehandshakeLinger   = 3 * time.Second  // how long re-handshakes continue after the last unreachable gateway has synced, exited or been evicted
	rehandshakeReset    = 30 * time.Second // duration of steady traffic that resets a device's backoff
	rehandshakeEnd      = time.Hour        // time limit after the last failure; by then a gateway that cannot receive has given up
	stayTime            = 15 * time.Second // after a partition has lasted this long, the majority side has taken all devices that it reaches
	claimTimeout        = 2 * time.Second  // timeout for the response to the first handshake after a claim
	confirmTimeout      = time.Second      // during a claim, timeout for the first transport message after our response
)

// rehandshakeBackoff returns how long a device must be silent before its next re-handshake, given the number of earlier
// attempts. The time grows because most silent devices are merely idle. The minority side waits much longer, because otherwise
// devices that reach both sides would flap. It still tries eventually, because the other side may have died.
func rehandshakeBackoff(attempts int, inMinority, urgent bool) time.Duration {
	switch {
	case inMinority:
		return time.Minute << (2 * min(attempts, 2))
	case !urgent && attempts > 0:
		return time.Minute
	case attempts < quickRehandshakes:
		return rehandshakeSilence
	}
	return [...]time.Duration{idleAfter, 10 * time.Second, time.Minute}[min(attempts-quickRehandshakes, 2)]
}

// rehandshakes schedules the re-handshakes with silent devices. It reads no clock and does no I/O.
type rehandshakes struct {
	changed time.Time // the value of partition.changed for which the devices map is valid
	last    time.Time // time of the last round
	backlog bool      // the last round skipped devices that have had no re-handshake yet
	devices map[cluster.Key]rehandshakeState
}

type rehandshakeState struct {
	attempts int
	at       time.Time // time of the last re-handshake
	silent   time.Time // when the device was last found silent
	stayed   bool      // the device still sent here by itself after stayTime, so it gets no minority backoff
}

// wanted reports whether re-handshakes are needed, because devices may be with a gateway that the session table does not show.
func (r *rehandshakes) wanted(p partition, now time.Time) bool {
	return p.anyUnreachable || r.recent(p, now)
}

// recent reports whether the failure is so recent that even idle devices get re-handshakes. After that period, only a busy device
// that goes silent gets one.
//
// Re-handshakes with busy devices must continue for as long as a gateway is unreachable, because that gateway may repeat its
// peerTest forever. The test takes one device. If the owner does not take the device back, the testing gateway concludes that the
// owner is dead and takes all devices.
func (r *rehandshakes) recent(p partition, now time.Time) bool {
	return r.urgent(p, now) || now.Sub(p.failed) < rehandshakeEnd
}

// urgent reports whether the re-handshakes are caused by an unreachable gateway, rather than by a gateway that has exited.
func (r *rehandshakes) urgent(p partition, now time.Time) bool {
	age := now.Sub(p.changed)
	return age < rehandshakeLinger || (age < rehandshakeEnd && (p.anyUnreachable || r.backlog))
}

// due returns the devices that need a re-handshake now, given how long each has been silent. The most recently active come
// first.
func (r *rehandshakes) due(p partition, silences iter.Seq2[cluster.Key, time.Duration], now time.Time) (due []cluster.Key) {
	if !r.wanted(p, now) {
		r.devices = nil
		return nil
	}
	if now.Sub(r.last) < rehandshakeInterval || (p.state != connected && !(p.state == rejoining && p.hearsPeer)) {
		return nil
	}
	r.last = now
	if r.devices == nil || !r.changed.Equal(p.changed) {
		r.devices, r.changed = map[cluster.Key]rehandshakeState{}, p.changed
	}
	overdue, urgent, recent := map[cluster.Key]time.Duration{}, r.urgent(p, now), r.recent(p, now)
	for k, silence := range silences {
		if silence < rehandshakeSilence {
			continue
		}
		d := r.devices[k]
		d.stayed = d.stayed || (d.at.IsZero() && now.Add(-silence).Sub(p.changed) > stayTime)
		inMinority := p.inMinority && !d.stayed && !(p.passed && d.at.IsZero())
		if now.Sub(d.silent) > rehandshakeReset && !inMinority {
			d.attempts = 0
		}
		if silence > idleAfter && !inMinority {
			d.attempts = max(d.attempts, quickRehandshakes-1)
		}
		d.silent = now
		r.devices[k] = d
		if !recent && (inMinority || silence > idleAfter || d.attempts >= quickRehandshakes) {
			continue
		}
		if min(silence, now.Sub(d.at)) >= rehandshakeBackoff(d.attempts, inMinority, urgent || !recent) {
			overdue[k], due = silence+time.Duration(d.attempts)*time.Hour, append(due, k)
		}
	}
	slices.SortFunc(due, func(a, b cluster.Key) int { return cmp.Compare(overdue[a], overdue[b]) })
	n := min(len(due), rehandshakeBatch)
	r.backlog = urgent && slices.ContainsFunc(due[n:], func(k cluster.Key) bool { return r.devices[k].at.IsZero() })
	due = due[:n]
	for _, k := range due {
		r.devices[k] = rehandshakeState{r.devices[k].attempts + 1, now, now, r.devices[k].stayed}
	}
	return due
}

// dueRehandshakes is like [rehandshakes.due], but lets idle devices sleep if the only gateways that are missing have said goodbye.
// Such a gateway has made no claim that is unknown here, so one handshake since its stop proves that the device is here. That does
// not hold for a device that may be configured for the stopped gateway, because the device sends there again when it reboots.
func (m *Manager) dueRehandshakes(r *rehandshakes, p partition, now time.Time) []cluster.Key {
	due := r.due(p, m.engine.Silences(), now)
	if p.anyUnreachable || r.urgent(p, now) || now.Sub(p.vanished) < rehandshakeEnd {
		return due
	}
	return slices.DeleteFunc(due, func(k cluster.Key) bool {
		return !m.engine.HeardWithin(k, idleAfter) && m.engine.KeyedWithin(k, now.Sub(p.failed)) && m.lives(m.store.DeviceFile(k).Gateway)
	})
}

// startClaimTimer gives a claimed device claimTimeout to respond to the handshake that is about to start. m.mu is held.
func (m *Manager) startClaimTimer(k cluster.Key) {
	if deadline, ok := m.claims[k]; ok && deadline.IsZero() {
		m.claims[k] = time.Now().Add(claimTimeout)
		loop.Wake(m.failover.wakeup)
	}
}

// prolongClaim extends the claim on a device that has sent an initiation, to give the device time to confirm the response.
// Otherwise the previous owner could take the device back, and this gateway would drop the keys that the device is about to use.
// m.mu is held.
func (m *Manager) prolongClaim(k cluster.Key) {
	if deadline, least := m.claims[k], time.Now().Add(confirmTimeout); !deadline.IsZero() && deadline.Before(least) {
		m.claims[k] = least
	}
}

// expireClaims withdraws the claims on devices that have not responded in time, so that the previous owner or the next successor can
// try. This gateway still keeps sending handshakes until some gateway reaches the device. expireClaims reports whether any remaining
// claim has a running deadline.
func (m *Manager) expireClaims(now time.Time) (more bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for k, deadline := range m.claims {
		switch {
		case now.Before(deadline):
			more = true
		case deadline.IsZero():
		case m.awaitsBalancer(k):
			m.claims[k] = time.Time{} // the next handshake starts the timer again
		default:
			m.giveBack(k)
		}
	}
	return more
}

// giveBack withdraws the claim on a device that was taken over and has not responded. m.mu is held.
func (m *Manager) giveBack(k cluster.Key) {
	delete(m.claims, k)
	if m.ownershipOf(k) == active {
		m.table.Withdraw(k)
		m.moves.withdrawn(k)
		m.ownership[k] = initiating
	}
}

// abandonTakeovers ends all takeovers that no device has answered. Otherwise the pending handshakes would draw the
// devices away from other gateways as soon as the network is back.
func (m *Manager) abandonTakeovers() {
	m.mu.Lock()
	defer m.mu.Unlock()
	for k := range m.claims {
		m.giveBack(k)
	}
	for k, o := range m.ownership {
		if o == initiating {
			m.transition(k, none, drop)
		}
	}
}

// Suppose that gateway B wrongly claims a non-roaming device from its owner A. The client keeps sending to A, but it also accepts
// B's messages, which have higher counters. From then on the client rejects A's messages as replays, so A needs new keys. The usual
// trigger for a re-handshake is a silent device, but A still hears this device. So afterUnknownResponse and rehandshakeWithdrawn
// detect the case by other means.

// rehandshakeDelay is how long the owner waits before such a re-handshake. The claiming gateway's quick re-handshakes must be over
// first, because a client keeps only one handshake in progress.
const rehandshakeDelay = rehandshakeSilence + 2*rehandshakeInterval

// OnUnknownResponse is the engine's callback for a handshake response with an unknown index. It does not block.
func (m *Manager) OnUnknownResponse(from netip.AddrPort) {
	select {
	case m.misrouted.responses <- from:
	default:
	}
}

// afterUnknownResponse schedules a re-handshake with the device at the given address, which has sent a response to an initiation
// that this gateway never sent. This shows that another gateway has claimed the device during a partition and sent the initiation. A
// non-roaming device sends its response here nevertheless.
func (m *Manager) afterUnknownResponse(from netip.AddrPort, now time.Time) {
	m.mu.Lock()
	k, _, ok := m.endpoints.device(from)
	m.mu.Unlock()
	if ok {
		m.failover.rehandshakeAfter(k, now.Add(rehandshakeDelay))
	}
}

// rehandshakeWithdrawn runs after a partition. Another gateway may have claimed one of this gateway's devices, with the same session
// keys, and then withdrawn the claim. rehandshakeWithdrawn schedules a re-handshake with each such device, to replace the keys.
func (m *Manager) rehandshakeWithdrawn() {
	for _, row := range m.table.OwnedBy(m.self) {
		if m.table.ClaimWithdrawn(row) {
			m.failover.rehandshakeAfter(row.Device, time.Now().Add(rehandshakeDelay))
		}
	}
}

// A peer test lets an outnumbered gateway A find out whether gateway B is dead, when B does not reply to liveness requests. A starts
// a handshake with one of B's devices, which moves the device to A. If B is alive, B notices the silence and takes the device back
// by a re-handshake.
//
// To see whether that has happened, A sends a second initiation (a recheck), with a timestamp just after that of its first. A client
// ignores an initiation that is older than the last one it accepted, and B's initiation would be newer. So the device responds to
// the recheck only if B has not taken it back.
const (
	peerTestStep   = 200 * time.Millisecond // interval between attempts of either initiation; rechecks of a distant device take longer
	peerTestGrowth = 3                      // factor by which each attempt enlarges the set of devices, because some are switched off
	peerTestStay   = rehandshakeDelay       // time within which a live owner takes the device back
	recheckCount   = 3                      // attempts of the second initiation
)

const takenBackWarning = "a device was taken back by an unreachable gateway, so that gateway is still running; leaving the devices to the other gateways"

// peerTestResult is the outcome of a peerTest.
type peerTestResult uint8

const (
	peerTestOpen       peerTestResult = iota
	peerTestPassed                    // the device has stayed, or there is none to test
	peerTestTakenBack                 // another gateway has taken the device back
	peerTestUnanswered                // no device has answered
)

// peerTest is the state of one test of whether the unreachable gateways are dead. It belongs to one goroutine.
type peerTest struct {
	began      time.Time // when the search for a device began or, once t.tested is set, when the rechecks began
	next       time.Time // time of the next attempt
	waiting    []placement.Session
	initiated  []*testHandshake
	tested     *testHandshake // nil: no device has answered yet
	confirming bool           // one device already seems to have been taken back
	dialsOwn   bool           // if no other device responds, this gateway's own devices are tried next
}

// testHandshake is a handshake that a peerTest has started with one device.
type testHandshake struct {
	session  placement.Session
	sent     time.Time
	answered time.Time // zero: no response yet
	atPeer   time.Time // when a live, linked peer became the device's owner; zero if no such peer owns it
}

// runPeerTest starts, advances or ends the test according to the partition state. It returns the running test, or nil.
func (m *Manager) runPeerTest(t *peerTest, planned []plannedTakeover, p partition, now time.Time) *peerTest {
	if p.state != testingPeers {
		if t != nil {
			m.endTestHandshakes(t.initiated, p.mayClaim() && p.anyUnreachable)
		}
		return nil
	}
	if t == nil {
		t = m.newPeerTest(planned, p, now)
	}
	result := m.advancePeerTest(t, now)
	if result == peerTestOpen {
		return t
	}
	if result == peerTestTakenBack {
		m.log.Warn(takenBackWarning)
	}
	m.endTestHandshakes(t.initiated, result == peerTestPassed)
	m.partition.mu.Lock()
	m.partition.now.peerTest = result
	m.partition.mu.Unlock()
	m.assess()
	return nil
}

// newPeerTest returns a test over the devices of unreachable gateways. It sorts them by how likely they are to respond, then by
// this gateway's rank as their successor.
func (m *Manager) newPeerTest(planned []plannedTakeover, p partition, now time.Time) *peerTest {
	planned = slices.DeleteFunc(slices.Clone(planned), func(t plannedTakeover) bool {
		return !p.isUnreachable(t.session.Owner) || p.replies(t.session.Owner)
	})
	rand.Shuffle(len(planned), func(i, j int) { planned[i], planned[j] = planned[j], planned[i] })
	doubt := make(map[cluster.Key]int, len(planned))
	for _, t := range planned {
		_, open := m.paths.address(t.session.Device, m.self)
		if m.NonRoaming(t.session) {
			doubt[t.session.Device] = 2
		} else if !open && t.session.Roaming != placement.Follows {
			doubt[t.session.Device] = 1
		}
	}
	slices.SortStableFunc(planned, func(a, b plannedTakeover) int {
		return cmp.Or(cmp.Compare(doubt[a.session.Device], doubt[b.session.Device]), cmp.Compare(a.delay, b.delay))
	})
	t := &peerTest{began: now, dialsOwn: p.retries == 0}
	for _, plan := range planned {
		t.waiting = append(t.waiting, plan.session)
	}
	return t
}

// advancePeerTest sends the initiations that are due and returns the result so far.
func (m *Manager) advancePeerTest(t *peerTest, now time.Time) peerTestResult {
	for _, c := range t.initiated {
		row, owned := m.table.Owner(c.session.Device)
		if !owned || row.Owner == m.self || !m.peers.Of(row.Owner).Linked() {
			c.atPeer = time.Time{}
		} else if c.atPeer.IsZero() {
			c.atPeer = now
		}
		if c.answered.IsZero() && (!c.atPeer.IsZero() || m.engine.KeyedWithin(c.session.Device, now.Sub(c.sent))) {
			c.answered = now
		}
	}
	if t.tested == nil {
		return m.findTestDevice(t, now)
	}
	result := m.recheckTestDevice(t, now)
	if result != peerTestTakenBack || t.confirming {
		return result
	}
	// The device may merely be asleep, or the initiations may have been lost. Confirm with a second device.
	m.endTestHandshakes([]*testHandshake{t.tested}, false)
	t.initiated = slices.DeleteFunc(t.initiated, func(c *testHandshake) bool { return c == t.tested })
	t.tested, t.confirming, t.began, t.next = nil, true, now, now
	return m.findTestDevice(t, now)
}

// findTestDevice starts handshakes with a growing number of devices until one responds.
func (m *Manager) findTestDevice(t *peerTest, now time.Time) peerTestResult {
	i := slices.IndexFunc(t.initiated, func(c *testHandshake) bool { return !c.answered.IsZero() })
	noDevice, timedOut := len(t.waiting)+len(t.initiated) == 0, now.Sub(t.began) >= tryTime
	switch {
	case i >= 0:
		t.tested = t.initiated[i]
		t.began = now.Add(max(0, peerTestStay-now.Sub(t.tested.answered)))
		t.next = t.began
	case t.confirming && (noDevice || timedOut):
		return peerTestTakenBack
	case noDevice:
		return peerTestPassed
	case timedOut:
		return peerTestUnanswered
	case !now.Before(t.next):
		if t.dialsOwn && !t.confirming && now.Sub(t.began) >= tryTime/2 { // the other gateways' devices may all be switched off
			m.dialOwnDevices()
			t.dialsOwn = false
		}
		n := min(len(t.waiting), (peerTestGrowth-1)*len(t.initiated)+1)
		for _, s := range t.waiting[:n] {
			m.startTestHandshake(s)
			t.initiated = append(t.initiated, &testHandshake{session: s, sent: now})
		}
		t.waiting, t.next = t.waiting[n:], now.Add(peerTestStep)
	}
	return peerTestOpen
}

// recheckTestDevice determines whether the tested device has stayed on this side of the partition.
func (m *Manager) recheckTestDevice(t *peerTest, now time.Time) peerTestResult {
	c := t.tested
	step := max(peerTestStep, 2*c.answered.Sub(c.sent)) // each initiation cancels the handshake of the previous one
	switch rechecking := now.Sub(t.began); {
	case !c.atPeer.IsZero():
		// A linked peer now owns the device. Wait before passing the test: the peer may have taken the device for a test of its own,
		// and it withdraws its row if that test fails.
		if now.Sub(c.atPeer) > peerTestStay+(2*recheckCount+1)*step {
			return peerTestPassed
		}
	case rechecking > 0 && m.engine.KeyedWithin(c.session.Device, rechecking):
		return peerTestPassed
	case rechecking >= recheckCount*step:
		return peerTestTakenBack
	case !now.Before(t.next):
		m.engine.Recheck(c.session.Device)
		t.next = now.Add(step)
	}
	return peerTestOpen
}

// startTestHandshake starts a handshake with a device. It does not use the copied keys, because their higher counters would lock
// out a live owner.
func (m *Manager) startTestHandshake(s placement.Session) {
	m.mu.Lock()
	if m.ownershipOf(s.Device) == none {
		m.ownership[s.Device] = initiating
	}
	m.mu.Unlock()
	m.initiate(s)
}

// endTestHandshakes ends the given handshakes. If keep is true, devices that have responded stay here as part of the failover.
// Silent devices are left to their owners.
func (m *Manager) endTestHandshakes(handshakes []*testHandshake, keep bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, c := range handshakes {
		s := c.session
		switch o := m.ownershipOf(s.Device); {
		case keep && o == active:
			m.moves.begin(api.MoveFailover, []placement.Session{s}, nil)
			m.moves.confirmed(s.Device)
		case o == initiating, o == active && !m.engine.HeardWithin(s.Device, peerTestStep):
			m.table.Withdraw(s.Device)
			m.transition(s.Device, none, drop)
		}
	}
}
