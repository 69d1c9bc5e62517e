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
	trialStep   = 200 * time.Millisecond // between two attempts, of either initiation
	trialGrowth = 3                      // each further attempt calls so many times more devices: some are switched off
	trialStay   = strayPause             // by then a living owner has recalled the device
	recheckTime = 3 * trialStep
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
	began    time.Time
	next     time.Time // attempt
	waiting  []placement.Session
	called   []placement.Session
	device   cluster.Key // the first that has answered
	answered time.Time   // zero: none has
}

// runTrial begins, advances or ends the trial, as the reach demands. It returns the trial that goes on; nil: none does.
func (m *Manager) runTrial(t *trial, planned []plannedTakeover, p partition, now time.Time) *trial {
	if p.reach != onTrial {
		if t != nil {
			m.endTrial(t, p.mayClaim() && p.anyLost)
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
	m.endTrial(t, result == trialPassed)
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
	t := &trial{began: now}
	for _, plan := range planned {
		t.waiting = append(t.waiting, plan.session)
	}
	return t
}

// advanceTrial sends the initiations that are due.
func (m *Manager) advanceTrial(t *trial, now time.Time) trialResult {
	if t.answered.IsZero() {
		i := slices.IndexFunc(t.called, func(s placement.Session) bool { return m.engine.KeyedWithin(s.Device, now.Sub(t.began)) })
		switch {
		case i >= 0:
			t.device, t.answered, t.next = t.called[i].Device, now, now.Add(trialStay)
		case len(t.waiting)+len(t.called) == 0:
			return trialPassed
		case now.Sub(t.began) >= tryTime:
			return trialUnanswered
		case !now.Before(t.next):
			n := min(len(t.waiting), (trialGrowth-1)*len(t.called)+1)
			m.callForTrial(t.waiting[:n])
			t.called, t.waiting, t.next = append(t.called, t.waiting[:n]...), t.waiting[n:], now.Add(trialStep)
		}
		return trialOpen
	}
	switch rechecking := now.Sub(t.answered) - trialStay; {
	case rechecking > 0 && m.engine.KeyedWithin(t.device, rechecking):
		return trialPassed
	case rechecking >= recheckTime:
		return trialRecalled
	case !now.Before(t.next):
		m.engine.Recheck(t.device)
		t.next = now.Add(trialStep)
	}
	return trialOpen
}

// callForTrial starts handshakes. It leaves the copied keys alone, whose counters would lock a living owner out.
func (m *Manager) callForTrial(sessions []placement.Session) {
	for _, s := range sessions {
		m.mu.Lock()
		if m.ownershipOf(s.Device) == none {
			m.ownership[s.Device] = initiating
		}
		m.mu.Unlock()
		m.initiate(s)
	}
}

// endTrial keeps the devices that have answered, as part of the failover, or leaves all to their owners.
func (m *Manager) endTrial(t *trial, keep bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, s := range t.called {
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
