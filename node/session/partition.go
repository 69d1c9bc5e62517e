package session

import (
	"context"
	"math/rand/v2"
	"net/netip"
	"slices"
	"sync"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/placement"
	"gatemesh/mesh"
	"gatemesh/vpn"
)

const (
	heardWithin = 350 * time.Millisecond // a peer with a younger heartbeat is on this side of a split
	sameSplit   = 5 * time.Second        // gateways that are lost within this time count as one side
	sampleSize  = 16                     // devices that stand for all: some may be switched off
)

// sides compares the gateways that this one hears with those that it has lost. A gateway is lost if it fell silent and
// may still run. The comparison is no quorum, for each side serves whoever comes; it ends the fight for devices that
// reach both.
type sides struct {
	anyLost     bool
	hearsPeer   bool
	outnumbered bool // the other side is larger
	yields      bool // it is larger, or as large and has the lowest ID
}

// sidesOf returns the sides and the lost gateways. Those that were lost before remain so until they have synced.
func sidesOf(self mesh.ID, members []mesh.Member, before []mesh.ID) (s sides, lost []mesh.ID) {
	var last time.Time
	for _, m := range members {
		failed := m.Status == mesh.Failed && m.Key != nil && !m.Exited
		if failed || m.Status == mesh.Alive && !m.Synced && slices.Contains(before, m.ID) {
			lost = append(lost, m.ID)
		}
		if failed && m.Since.After(last) {
			last = m.Since
		}
	}
	if len(lost) == 0 {
		return sides{}, nil
	}
	here, there := []mesh.ID{self}, []mesh.ID(nil)
	for _, m := range members {
		switch isLost := slices.Contains(lost, m.ID); {
		case !isLost && m.Linked && m.HeartbeatAge < heardWithin:
			here = append(here, m.ID)
		case m.Status == mesh.Alive, isLost && last.Sub(m.Since) < sameSplit:
			there = append(there, m.ID)
		}
	}
	s = sides{anyLost: true, hearsPeer: len(here) > 1, outnumbered: len(there) > len(here)}
	s.yields = s.outnumbered ||
		len(there) == len(here) && slices.MinFunc(there, mesh.ID.Compare).Compare(slices.MinFunc(here, mesh.ID.Compare)) < 0
	return s, lost
}

// partition is what this gateway knows about a possible split. Copies share lost, which is never changed in place.
type partition struct {
	isolation
	sides
	lost    []mesh.ID
	changed time.Time // when a gateway last entered or left lost
	failed  time.Time // latest failure of a gateway that is still away, lost or exited; zero: none is away
	network time.Time // see signs

	started time.Time // this process
	peers   int       // that the store listed then
}

// observe takes the members of the mesh, whether a device was heard, and whether one was called since the last time.
func (p *partition) observe(self mesh.ID, members []mesh.Member, device, called bool, now time.Time) {
	before := p.lost
	p.sides, p.lost = sidesOf(self, members, before)
	s := signs{sides: p.sides, device: device, called: called, network: p.network}
	s.lostMore = slices.ContainsFunc(p.lost, func(id mesh.ID) bool { return !slices.Contains(before, id) })
	s.lostFewer = slices.ContainsFunc(before, func(id mesh.ID) bool { return !slices.Contains(p.lost, id) })
	if s.lostMore || s.lostFewer {
		p.changed = now
	}
	p.failed = time.Time{}
	if len(members) < p.peers { // the mesh does not know those that failed before the start
		p.failed = p.started
	}
	for _, m := range members {
		if m.Status == mesh.Failed && m.Since.After(p.failed) {
			p.failed = m.Since
		}
	}
	p.isolation.observe(s, now)
}

// holdsBack reports whether the takeover of a gateway's devices has to wait.
func (p *partition) holdsBack(owner cluster.Node) bool {
	return p.muted || !p.mayClaim() && slices.Contains(p.lost, mesh.ID(owner))
}

// partitionWatch keeps the partition up to date.
type partitionWatch struct {
	probe chan struct{} // capacity 1

	mu                      sync.Mutex // guards the fields below, and orders the engine's send deadlines
	now                     partition
	received, unknown, sent uint64    // the engine's counters at the last observation
	lease                   time.Time // of the fence
	knocked                 bool      // since the last observation, see heardPinhole
}

// assess observes the mesh and the engine, lets the engine send or not, and returns the result. It does not block.
func (m *Manager) assess() partition {
	w := &m.partition
	w.mu.Lock()
	defer w.mu.Unlock()
	now, before, c := time.Now(), w.now, m.engine.Stats()
	received := c.RxPackets + c.InitiationsReceived + c.ResponsesReceived
	// A message under unknown keys shows that this gateway is not deaf, but not that the others are dead.
	unknown := c.UnknownIndex + c.PassedToOwners
	heard := w.knocked || received != w.received || unknown != w.unknown && before.reach != listening
	w.now.observe(mesh.ID(m.self), m.mesh.Members(), heard, c.InitiationsSent != w.sent, now)
	w.received, w.unknown, w.sent, w.knocked = received, unknown, c.InitiationsSent, false

	m.engine.DeferRenewals(w.now.yields)
	if m.Set(Isolated, w.now.muted); w.now.muted {
		m.engine.SetSendDeadline(time.Time{})
	} else {
		m.engine.SetSendDeadline(w.lease)
	}
	if w.now.wantsProbe(now) && w.now.network.Before(w.now.since) {
		wake(w.probe)
	}
	if w.now.reach != before.reach || !w.now.changed.Equal(before.changed) || w.now.failed.After(before.failed) {
		wake(m.failover.wakeup)
	}
	return w.now
}

// heardPinhole notes a message of a spare peer. That of a device that has booted counts like its initiation. Keepalives
// come whoever serves the device: they show that this gateway is not deaf, but not that the others are dead.
func (m *Manager) heardPinhole(booted bool) {
	w := &m.partition
	w.mu.Lock()
	defer w.mu.Unlock()
	w.knocked = w.knocked || booted
	if sent := time.Now().Add(-vpn.PinholeDelay); sent.After(w.now.network) {
		w.now.network = sent
	}
}

// renewLease lets datagrams leave until a time, unless this gateway is isolated.
func (m *Manager) renewLease(until time.Time) {
	m.partition.mu.Lock()
	m.partition.lease = until
	m.partition.mu.Unlock()
	m.assess()
}

func (m *Manager) yields() bool {
	m.partition.mu.Lock()
	defer m.partition.mu.Unlock()
	return m.partition.now.yields
}

// restartRecalls has silent devices recalled as if a lost gateway had just come back.
func (m *Manager) restartRecalls() {
	m.partition.mu.Lock()
	defer m.partition.mu.Unlock()
	m.partition.now.changed = time.Now()
}

// probeLoop asks the network towards the devices for an answer whenever assess wants one.
func (m *Manager) probeLoop(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-m.partition.probe:
		}
		var toward []netip.Addr
		for _, s := range sample(slices.Collect(m.table.Owned())) {
			toward = append(toward, vpn.SourceIP(s.Endpoint))
		}
		if began := time.Now(); m.cfg.Probe(ctx, toward) {
			m.partition.mu.Lock()
			m.partition.now.network = began
			m.partition.mu.Unlock()
			m.assess()
		}
	}
}

// sample returns up to sampleSize of the sessions, which it reorders.
func sample(all []placement.Session) []placement.Session {
	rand.Shuffle(len(all), func(i, j int) { all[i], all[j] = all[j], all[i] })
	return all[:min(len(all), sampleSize)]
}

// onReach does what a gateway does once when its reach has changed.
func (m *Manager) onReach(was reach, p partition) {
	switch {
	case p.reach == trying: // stock clients answer handshakes only
		for _, s := range sample(m.table.OwnedBy(m.self)) {
			m.engine.Recall(s.Device, m.peers.lead())
		}
	case p.reach == isolated:
		m.log.Warn("no device and few or no gateways are heard; leaving the devices to the other gateways",
			"hint", "check this host's network and firewall")
		m.abandonTakeovers()
		for _, id := range p.lost {
			m.failover.ownerDown(cluster.Node(id))
		}
	case was == isolated:
		m.log.Info("the network is heard again")
	}
}
