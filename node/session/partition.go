package session

import (
	"context"
	"math/rand/v2"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/placement"
	"gatemesh/mesh"
	"gatemesh/node/loop"
	"gatemesh/vpn"
)

const (
	heardWithin = 350 * time.Millisecond // a peer with a younger heartbeat is on this side of a split
	sameSplit   = 5 * time.Second        // gateways that are lost within this time count as one side
	sampleSize  = 16                     // devices that stand for all: some may be switched off

	askInterval = 150 * time.Millisecond // between two requests through a trunk while the reply decides something,
	askRarely   = 5 * time.Second        // and while it does not
	askTime     = 150 * time.Millisecond // for the first reply, besides three round trips
	replyLife   = time.Second            // after its request
)

// sides compares the gateways that this one hears with those that it has lost. A gateway is lost if it fell silent and
// may still run. The comparison is no quorum, for each side serves whoever comes; it ends the fight for devices that
// reach both.
type sides struct {
	anyLost     bool
	hearsPeer   bool
	outnumbered bool // the other side is larger
	yields      bool // it is larger, or as large and has the lowest ID
	defers      bool // it yields, and a gateway of the other side replies that takes over, or has a lower ID than any here
	overtaken   bool // a gateway of the other side replies that it takes over
}

// doubts reports whether this gateway asks the lost ones before it takes their devices. A majority does not.
func (s sides) doubts() bool { return s.anyLost && (s.yields || !s.hearsPeer) }

// replies is what other gateways have lately said through their trunks. It has no vpn.NoReply.
type replies map[mesh.GatewayID]vpn.Liveness

// sidesOf returns the sides and the lost gateways. Those that were lost before remain so until they have synced.
func sidesOf(self mesh.GatewayID, members []mesh.Member, before []mesh.GatewayID, replied replies) (s sides, lost []mesh.GatewayID) {
	var last time.Time
	for _, m := range members {
		failed := m.Status == mesh.Failed && m.Key != nil && (!m.Exited || !m.Stopped && replied[m.ID] != vpn.NoReply) // a firewall may reject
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
	here, there := []mesh.GatewayID{self}, []mesh.GatewayID(nil)
	for _, m := range members {
		switch isLost := slices.Contains(lost, m.ID); {
		case !isLost && m.Linked && m.HeartbeatAge < heardWithin:
			here = append(here, m.ID)
		case m.Status == mesh.Alive, isLost && last.Sub(m.Since) < sameSplit:
			there = append(there, m.ID)
		}
	}
	s = sides{anyLost: true, hearsPeer: len(here) > 1, outnumbered: len(there) > len(here)}
	lowest := slices.MinFunc(here, mesh.GatewayID.Compare)
	s.yields = s.outnumbered || len(there) == len(here) && slices.MinFunc(there, mesh.GatewayID.Compare).Compare(lowest) < 0
	for _, id := range there {
		s.overtaken = s.overtaken || replied[id] == vpn.TakingOver
		s.defers = s.defers || s.yields && (s.overtaken || replied[id] == vpn.Serving && id.Compare(lowest) < 0)
	}
	return s, lost
}

// silentPeers returns the peers that are not given up yet, if no peer at all is heard.
func silentPeers(members []mesh.Member, now time.Time) (silent []mesh.GatewayID) {
	for _, m := range members {
		if m.Linked && m.HeartbeatAge < heardWithin {
			return nil
		} else if m.Status == mesh.Alive && min(m.HeartbeatAge, now.Sub(m.Since)) >= heardWithin {
			silent = append(silent, m.ID)
		}
	}
	return silent
}

// partition is what this gateway knows about a possible split. Copies share the slices, which are never changed in place.
type partition struct {
	isolation
	sides
	lost     []mesh.GatewayID
	replying []mesh.GatewayID // those of lost that are alive, as far as this gateway has asked
	toAsk    []mesh.GatewayID // through their trunks
	asking   time.Time        // since when they are asked each askInterval; zero: they are not
	trial    trialResult      // for the next observation
	changed  time.Time        // when a gateway last entered or left lost or replying
	failed   time.Time        // latest failure of a gateway that is still away, lost or exited; zero: none is away
	network  time.Time        // see signs
	pinned   bool             // see signs

	started time.Time // this process
	peers   int       // that the store listed then
}

// observe takes the members of the mesh and their replies, and whether a device was heard or called since the last time.
func (p *partition) observe(self mesh.GatewayID, members []mesh.Member, replied replies, device, called bool, now time.Time) {
	before, wasReplying := p.lost, p.replying
	p.sides, p.lost = sidesOf(self, members, before, replied)
	s := signs{sides: p.sides, device: device, called: called, network: p.network, pinned: p.pinned, trial: p.trial}
	p.trial, p.replying = trialOpen, nil
	var rtt time.Duration
	for _, m := range members {
		if rtt = max(rtt, m.RTT); p.doubts() && replied[m.ID] != vpn.NoReply && slices.Contains(p.lost, m.ID) {
			p.replying = append(p.replying, m.ID)
		}
	}
	s.asked = !p.asking.IsZero() && now.Sub(p.asking) >= askTime+3*rtt
	s.lostMore = slices.ContainsFunc(p.lost, func(id mesh.GatewayID) bool { return !slices.Contains(before, id) })
	s.lostFewer = slices.ContainsFunc(before, func(id mesh.GatewayID) bool { return !slices.Contains(p.lost, id) })
	if s.lostMore || s.lostFewer || len(p.replying) != len(wasReplying) {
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
	p.planAsking(silentPeers(members, now), now)
}

// planAsking decides whom to ask. A gateway that hears nobody begins before it has lost anybody, so that it loses no time.
func (p *partition) planAsking(silent []mesh.GatewayID, now time.Time) {
	p.toAsk = silent
	if p.doubts() {
		p.toAsk = slices.Concat(silent, p.lost)
	}
	undecided := p.doubts() && (p.reach == listening || p.reach == onTrial || p.reach == rejoining)
	if !undecided && len(silent)+len(p.replying) == 0 {
		p.asking = time.Time{}
	} else if p.asking.IsZero() {
		p.asking = now
	}
}

func (p *partition) isLost(id cluster.GatewayID) bool {
	return slices.Contains(p.lost, mesh.GatewayID(id))
}

func (p *partition) replies(id cluster.GatewayID) bool {
	return slices.Contains(p.replying, mesh.GatewayID(id))
}

// othersLive reports whether lost gateways are known to serve their devices.
func (p *partition) othersLive() bool { return len(p.replying) > 0 || p.reach == deferring }

// holdsBack reports whether the takeover of a gateway's devices has to wait.
func (p *partition) holdsBack(owner cluster.GatewayID) bool {
	return p.muted || p.replies(owner) || !p.mayClaim() && p.isLost(owner)
}

// holdsBackCaller is holdsBack for a device that asks for this gateway. That the others live does not help such a device.
func (p *partition) holdsBackCaller(owner cluster.GatewayID) bool {
	return p.muted || p.holdsBack(owner) && !p.othersLive()
}

// partitionWatch keeps the partition up to date.
type partitionWatch struct {
	probe chan struct{}         // capacity 1
	ask   chan []mesh.GatewayID // capacity 1

	calledUnbalanced atomic.Bool // since the last observation, see noteCall

	mu                      sync.Mutex // guards the fields below, and orders the engine's send deadlines
	now                     partition
	received, unknown, sent uint64    // the engine's counters at the last observation
	lease                   time.Time // of the fence
	asked                   time.Time // last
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
	members := m.mesh.Members()
	called := w.calledUnbalanced.Swap(false) || c.InitiationsSent != w.sent && len(m.balancers.all()) == 0
	w.now.observe(mesh.GatewayID(m.self), members, m.repliesOf(members), heard, called, now)
	w.received, w.unknown, w.sent, w.knocked = received, unknown, c.InitiationsSent, false

	m.engine.DeferRenewals(w.now.yields)
	if m.Set(Isolated, w.now.muted); w.now.muted {
		m.engine.SetSendDeadline(time.Time{})
	} else {
		m.engine.SetSendDeadline(w.lease)
	}
	m.engine.SetLiveness(m.liveness(w.now))
	w.askIfDue(now)
	if w.now.wantsProbe(now) && w.now.network.Before(w.now.since) {
		loop.Wake(w.probe)
	}
	if w.now.reach != before.reach || !w.now.changed.Equal(before.changed) || w.now.failed.After(before.failed) {
		loop.Wake(m.failover.wakeup)
	}
	return w.now
}

// noteCall follows an Initiating event in a cluster with a load balancer. A call does not reach a balanced device whose flow
// leads to a lost gateway, so only the silence of other devices shows that this gateway is deaf.
func (m *Manager) noteCall(e vpn.Event) {
	row := placement.Session{Device: e.Device, Owner: m.self, Endpoint: e.Endpoint, Local: e.Local, Proxy: e.Proxy}
	if len(m.balancers.all()) > 0 && !m.isBalanced(row) {
		m.partition.calledUnbalanced.Store(true)
	}
}

func (m *Manager) repliesOf(members []mesh.Member) (r replies) {
	for _, member := range members {
		if l := m.engine.LivenessOf(member.ID, replyLife); l != vpn.NoReply {
			if r == nil {
				r = replies{}
			}
			r[member.ID] = l
		}
	}
	return r
}

// liveness is this gateway's reply to those that have lost it.
func (m *Manager) liveness(p partition) vpn.Liveness {
	switch {
	case !m.Ready():
		return vpn.NoReply
	case p.reach == connected:
		return vpn.TakingOver
	}
	return vpn.Serving
}

// askIfDue has askLoop send the next requests. w.mu is held.
func (w *partitionWatch) askIfDue(now time.Time) {
	pause := askInterval
	if w.now.asking.IsZero() {
		pause = askRarely
	}
	if len(w.now.toAsk) > 0 && (now.Sub(w.asked) >= pause || w.asked.Before(w.now.asking)) {
		select {
		case w.ask <- w.now.toAsk:
			w.asked = now
		default:
		}
	}
}

// askLoop asks gateways through their trunks whenever assess wants that. Heartbeats must not wait for a socket.
func (m *Manager) askLoop(ctx context.Context) error {
	for gateways := range loop.Receive(ctx, m.partition.ask) {
		for _, id := range gateways {
			m.engine.AskLiveness(id)
		}
	}
	return nil
}

// notePinned tells the next observations whether this gateway owns a pinned device. A device whose proxy is lost does not
// count, because the proxy takes it over. It reads all own rows, which is too slow for assess, and for a failover.
func (m *Manager) notePinned(p partition) {
	pinned := !p.mayClaim() && slices.ContainsFunc(m.table.OwnedBy(m.self), func(s placement.Session) bool {
		return m.Pinned(s) && !p.isLost(m.frontOf(s))
	})
	m.partition.mu.Lock()
	defer m.partition.mu.Unlock()
	m.partition.now.pinned = pinned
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

// Outnumbered reports whether this gateway has just lost more gateways than it hears, itself included. It does not block.
func (m *Manager) Outnumbered() bool {
	s, _ := sidesOf(mesh.GatewayID(m.self), m.mesh.Members(), nil, nil)
	return s.outnumbered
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
	for loop.Wait(ctx, m.partition.probe, nil) {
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
	return nil
}

// sample returns up to sampleSize of the sessions, which it reorders.
func sample(all []placement.Session) []placement.Session {
	rand.Shuffle(len(all), func(i, j int) { all[i], all[j] = all[j], all[i] })
	return all[:min(len(all), sampleSize)]
}

// onReach does what a gateway does once when its reach has changed.
func (m *Manager) onReach(was reach, p partition) {
	switch {
	case p.reach == trying:
		m.callOwnDevices()
	case p.reach == deferring:
		m.log.Warn("other gateways run, but the mesh does not reach them; leaving their devices to them",
			"hint", "check the firewalls for the mesh port")
		m.abandonTakeovers()
		m.planAgain(p)
	case p.reach == connected && was == onTrial: // the plans may still count on successors that were lost a moment later
		m.planAgain(p)
	case p.reach == isolated:
		m.log.Warn("no device and few or no gateways are heard; leaving the devices to the other gateways",
			"hint", "check this host's network and firewall")
		m.abandonTakeovers()
		m.planAgain(p)
	case was == isolated:
		m.log.Info("the network is heard again")
	}
}

// callOwnDevices tests whether this gateway hears devices. Stock clients answer handshakes only.
func (m *Manager) callOwnDevices() {
	for _, s := range sample(m.table.OwnedBy(m.self)) {
		m.engine.Recall(s.Device, m.peers.lead())
	}
}

// planAgain has the takeovers of the devices of all lost gateways planned anew.
func (m *Manager) planAgain(p partition) {
	for _, id := range p.lost {
		m.failover.ownerDown(cluster.GatewayID(id))
	}
}
