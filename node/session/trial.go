package session

import (
	"cmp"
	"math/rand/v2"
	"slices"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/placement"
	"gatemesh/node/api"
)

// An outnumbered gateway that gets no liveness reply tests with one device whether its peers are dead. It starts a test
// handshake, which moves the device here. A live owner would notice the silence and take the device back by a re-handshake. A
// second initiation, with a timestamp just after the first, reveals whether that has happened, because a client ignores an
// initiation older than the last one it accepted.
const (
	peerTestStep   = 200 * time.Millisecond // between attempts of either initiation; rechecks of a distant device take longer
	peerTestGrowth = 3                      // factor by which each attempt widens the set of devices; some are switched off
	peerTestStay   = rehandshakeDelay       // by then a live owner has taken the device back
	recheckCount   = 3                      // attempts of the second initiation
)

// peerTestResult is the outcome of a peerTest.
type peerTestResult uint8

const (
	peerTestOpen       peerTestResult = iota
	peerTestPassed                    // the device has stayed, or there is none to test
	peerTestTakenBack                 // another gateway has taken the device back
	peerTestUnanswered                // no device has answered
)

// peerTest is the state of one test of whether the unreachable gateways are dead. Only failoverLoop uses it.
type peerTest struct {
	began      time.Time // start of the search for a device or, once tested is set, of its rechecks
	next       time.Time // time of the next attempt
	waiting    []placement.Session
	initiated  []*testHandshake
	tested     *testHandshake // nil: no device has answered yet
	confirming bool           // one device already seems to have been taken back
	dialsOwn   bool           // this gateway's own devices are still to be tried if no other responds
}

// testHandshake is a handshake that a peerTest has started with one device.
type testHandshake struct {
	session  placement.Session
	sent     time.Time
	answered time.Time // zero: no response yet
	atPeer   time.Time // since when a live, linked peer owns the device; zero: none does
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
		m.log.Warn("a device was taken back by an unreachable gateway; leaving the devices to the other gateways")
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
		if _, open := m.paths.address(t.session.Device, m.self); m.NonRoaming(t.session) {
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
		if !owned || row.Owner == m.self || !m.peers.isAlive(row.Owner) || !m.isLinked(row.Owner) {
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
		// The peer may have taken the device for its own test, and withdraws its row if that test fails.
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

// endTestHandshakes ends the given handshakes. If keep is set, devices that have responded stay here as part of the failover.
// Devices that are silent are left to their owners.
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
