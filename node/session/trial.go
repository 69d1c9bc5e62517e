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

// An outnumbered gateway that gets no reply from the others tests with one device whether they are dead. It starts a
// handshake, which moves the device here. A living owner misses the device and recalls it. A second initiation, dated just
// after the first, shows whether that has happened: a client ignores an initiation that is older than the last one.
const (
	trialStep    = 200 * time.Millisecond // between two attempts, of either initiation; longer between the rechecks of a distant device
	trialGrowth  = 3                      // each further attempt calls so many times more devices: some are switched off
	trialStay    = strayPause             // by then a living owner has recalled the device
	recheckCount = 3                      // attempts of the second initiation
)

// trialResult is the outcome of a trial.
type trialResult uint8

const (
	trialOpen       trialResult = iota
	trialPassed                 // the device has stayed, or there is none to try
	trialRecalled               // another gateway has called the device back
	trialUnanswered             // no device has answered
)

// trial is the state of one test. Only the failover loop uses it.
type trial struct {
	began      time.Time // the search for a device; once tested is set, its rechecks, which may lie ahead
	next       time.Time // attempt
	waiting    []placement.Session
	called     []*trialCall
	tested     *trialCall // nil: no device has answered yet
	confirming bool       // one device seems to have been recalled already
	callsOwn   bool       // this gateway's own devices are still to be called if no other device answers
}

// trialCall is a device that a trial has called.
type trialCall struct {
	session  placement.Session
	sent     time.Time
	answered time.Time // zero: it has not
	atPeer   time.Time // since when a living, linked peer owns the device; zero: none does
}

// runTrial begins, advances or ends the trial, as the reach demands. It returns the trial that goes on; nil: none does.
func (m *Manager) runTrial(t *trial, planned []plannedTakeover, p partition, now time.Time) *trial {
	if p.reach != onTrial {
		if t != nil {
			m.endTrialCalls(t.called, p.mayClaim() && p.anyLost)
		}
		return nil
	}
	if t == nil {
		t = m.newTrial(planned, p, now)
	}
	result := m.advanceTrial(t, now)
	if result == trialOpen {
		return t
	}
	if result == trialRecalled {
		m.log.Warn("a device was called back by a gateway that this one cannot reach; leaving the devices to the other gateways")
	}
	m.endTrialCalls(t.called, result == trialPassed)
	m.partition.mu.Lock()
	m.partition.now.trial = result
	m.partition.mu.Unlock()
	m.assess()
	return nil
}

// newTrial orders the devices of lost gateways: first those that are most likely to answer, and that this gateway would get.
func (m *Manager) newTrial(planned []plannedTakeover, p partition, now time.Time) *trial {
	planned = slices.DeleteFunc(slices.Clone(planned), func(t plannedTakeover) bool {
		return !p.isLost(t.session.Owner) || p.replies(t.session.Owner)
	})
	rand.Shuffle(len(planned), func(i, j int) { planned[i], planned[j] = planned[j], planned[i] })
	doubt := make(map[cluster.Key]int, len(planned))
	for _, t := range planned {
		if _, open := m.paths.address(t.session.Device, m.self); m.Pinned(t.session) {
			doubt[t.session.Device] = 2
		} else if !open && t.session.Roaming != placement.Follows {
			doubt[t.session.Device] = 1
		}
	}
	slices.SortStableFunc(planned, func(a, b plannedTakeover) int {
		return cmp.Or(cmp.Compare(doubt[a.session.Device], doubt[b.session.Device]), cmp.Compare(a.delay, b.delay))
	})
	t := &trial{began: now, callsOwn: p.retries == 0}
	for _, plan := range planned {
		t.waiting = append(t.waiting, plan.session)
	}
	return t
}

// advanceTrial sends the initiations that are due.
func (m *Manager) advanceTrial(t *trial, now time.Time) trialResult {
	for _, c := range t.called {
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
		return m.findTrialDevice(t, now)
	}
	result := m.recheckTrialDevice(t, now)
	if result != trialRecalled || t.confirming {
		return result
	}
	// The device may only be asleep, or have lost the initiations. A second device decides.
	m.endTrialCalls([]*trialCall{t.tested}, false)
	t.called = slices.DeleteFunc(t.called, func(c *trialCall) bool { return c == t.tested })
	t.tested, t.confirming, t.began, t.next = nil, true, now, now
	return m.findTrialDevice(t, now)
}

// findTrialDevice calls more and more devices until one has answered.
func (m *Manager) findTrialDevice(t *trial, now time.Time) trialResult {
	i := slices.IndexFunc(t.called, func(c *trialCall) bool { return !c.answered.IsZero() })
	noDevice, timedOut := len(t.waiting)+len(t.called) == 0, now.Sub(t.began) >= tryTime
	switch {
	case i >= 0:
		t.tested = t.called[i]
		t.began = now.Add(max(0, trialStay-now.Sub(t.tested.answered)))
		t.next = t.began
	case t.confirming && (noDevice || timedOut):
		return trialRecalled
	case noDevice:
		return trialPassed
	case timedOut:
		return trialUnanswered
	case !now.Before(t.next):
		if t.callsOwn && !t.confirming && now.Sub(t.began) >= tryTime/2 { // the devices of the others may all be switched off
			m.callOwnDevices()
			t.callsOwn = false
		}
		n := min(len(t.waiting), (trialGrowth-1)*len(t.called)+1)
		for _, s := range t.waiting[:n] {
			m.callForTrial(s)
			t.called = append(t.called, &trialCall{session: s, sent: now})
		}
		t.waiting, t.next = t.waiting[n:], now.Add(trialStep)
	}
	return trialOpen
}

// recheckTrialDevice finds out whether the tested device has stayed on this side of the split.
func (m *Manager) recheckTrialDevice(t *trial, now time.Time) trialResult {
	c := t.tested
	step := max(trialStep, 2*c.answered.Sub(c.sent)) // each initiation cancels the handshake of the previous one
	switch rechecking := now.Sub(t.began); {
	case !c.atPeer.IsZero():
		// The peer may have taken the device for its own trial, and withdraws its row if that trial fails.
		if now.Sub(c.atPeer) > trialStay+(2*recheckCount+1)*step {
			return trialPassed
		}
	case rechecking > 0 && m.engine.KeyedWithin(c.session.Device, rechecking):
		return trialPassed
	case rechecking >= recheckCount*step:
		return trialRecalled
	case !now.Before(t.next):
		m.engine.Recheck(c.session.Device)
		t.next = now.Add(step)
	}
	return trialOpen
}

// callForTrial starts a handshake. It leaves the copied keys alone, whose counters would lock a living owner out.
func (m *Manager) callForTrial(s placement.Session) {
	m.mu.Lock()
	if m.ownershipOf(s.Device) == none {
		m.ownership[s.Device] = initiating
	}
	m.mu.Unlock()
	m.initiate(s)
}

// endTrialCalls keeps the devices that have answered, as part of the failover, or leaves all to their owners.
func (m *Manager) endTrialCalls(calls []*trialCall, keep bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, c := range calls {
		s := c.session
		switch o := m.ownershipOf(s.Device); {
		case keep && o == active:
			m.moves.begin(api.MoveFailover, []placement.Session{s}, nil)
			m.moves.confirmed(s.Device)
		case o == initiating, o == active && !m.engine.HeardWithin(s.Device, trialStep):
			m.table.Withdraw(s.Device)
			m.transition(s.Device, none, drop)
		}
	}
}
