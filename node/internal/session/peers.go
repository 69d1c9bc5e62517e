package session

import (
	"bytes"
	"context"
	"slices"
	"sync"
	"time"

	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/mesh"
)

// peers is what this gateway knows of the other gateways, from their links and heartbeats.
type peers struct {
	mu          sync.Mutex // guards the fields below
	loads       map[gateway.ID]*peerState
	alive       map[gateway.ID]bool
	down        map[gateway.ID]bool // peers that were alive and no longer are
	unreachable map[gateway.ID]bool // peers that went down without leaving, and have not synced since
	returning   map[gateway.ID]bool // peers that are alive again after being down, and have not synced yet
	synced      map[gateway.ID]bool
	leads       map[gateway.ID]time.Duration      // how far each peer's clock is ahead, as last reported
	overflows   map[gateway.ID]placement.Overflow // as last reported
	fence       fence[gateway.ID]

	suspended time.Duration // total suspended time of the host since boot, as of the last heartbeat

	syncedChanged chan struct{} // closed and replaced when a peer has synced
}

// peerState is the load of one peer.
type peerState struct {
	loadReport
	received time.Time // when the report arrived, by the monotonic clock
	takes    time.Time // when the peer began to accept devices without interruption (monotonic clock); zero if it accepts none
	steered  uint64    // see Manager.SteeredBy
	estimate placement.PeerLoad
	clock    clockSkew
}

// updateEstimate passes the last report to the estimate, as a report that was made at the given time.
func (l *peerState) updateEstimate(at time.Time) {
	l.estimate.Report(at, l.Sessions, l.steered)
	l.estimate.SetTotal(at, l.Sessions+l.Arriving)
}

func newPeers() *peers {
	total, _ := suspended()
	return &peers{
		suspended: total, loads: map[gateway.ID]*peerState{}, syncedChanged: make(chan struct{}),
		alive: map[gateway.ID]bool{}, down: map[gateway.ID]bool{}, unreachable: map[gateway.ID]bool{},
		returning: map[gateway.ID]bool{}, synced: map[gateway.ID]bool{}, leads: map[gateway.ID]time.Duration{},
		overflows: map[gateway.ID]placement.Overflow{},
	}
}

func (p *peers) onMeshEvent(e mesh.Event, now time.Time) {
	id := e.Member.ID
	p.mu.Lock()
	defer p.mu.Unlock()
	switch e.Kind {
	case mesh.Up:
		p.alive[id] = true
		p.returning[id] = p.down[id]
		delete(p.down, id)
	case mesh.Down, mesh.Left:
		delete(p.alive, id)
		p.down[id] = true
		if delete(p.unreachable, id); e.Kind == mesh.Down {
			p.unreachable[id] = true
		}
		delete(p.synced, id)
		delete(p.loads, id)
		p.fence.peerSynced(id)
	case mesh.Synced:
		p.synced[id] = true
		delete(p.unreachable, id)
		p.fence.peerSynced(id)
		close(p.syncedChanged)
		p.syncedChanged = make(chan struct{})
	case mesh.Heartbeat:
		r, err := decodeReport(e.Member.Heartbeat)
		if err != nil {
			return
		}
		l := p.loads[id]
		if l == nil {
			l = &peerState{}
			p.loads[id] = l
		}
		if !r.Serving || r.Draining {
			l.takes = time.Time{}
		} else if l.takes.IsZero() || r.Incarnation != l.Incarnation {
			l.takes = time.Now()
		}
		l.loadReport, l.received, p.overflows[id] = r, time.Now(), r.Overflow
		l.steered = e.Member.Counter
		l.updateEstimate(now.Add(-e.Member.RTT / 2))
		l.clock.observe(r.Clock, now, e.Member.RTT)
		p.leads[id], _ = l.clock.offset()
	case mesh.Stalled: // the fence detects stalls itself, in onHeartbeat
	}
}

// renewUnwatched stands in for the heartbeats that unwatched peers have omitted because their reports have not changed. It is
// called once per heartbeat interval.
func (p *peers) renewUnwatched(members []mesh.Member, now time.Time) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, member := range members {
		if l := p.loads[member.ID]; l != nil && member.Unwatched {
			l.updateEstimate(now.Add(-member.RTT / 2))
			l.clock.skip()
		}
	}
}

// onHeartbeat returns the deadline for sending datagrams (see fence), and how long the host was suspended since the last
// heartbeat.
func (p *peers) onHeartbeat(now time.Time) (until time.Time, asleep time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	asleep = slept(monotonicAndWall(p.fence.last, now))
	if total, known := suspended(); known {
		asleep = 0
		if d := total - p.suspended; d >= fenceLease {
			asleep, p.suspended = d, total
		}
	}
	alive := make([]gateway.ID, 0, len(p.alive))
	for id := range p.alive {
		alive = append(alive, id)
	}
	return p.fence.onHeartbeat(now, alive), asleep
}

// hasSlept reports whether the host was suspended since the last heartbeat.
func (p *peers) hasSlept(now time.Time) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if total, known := suspended(); known {
		return total-p.suspended >= fenceLease
	}
	return slept(monotonicAndWall(p.fence.last, now)) > 0
}

// hasReturned reports whether a peer that has just synced had been down, and clears that flag.
func (p *peers) hasReturned(id gateway.ID) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	was := p.returning[id]
	delete(p.returning, id)
	return was
}

// countSteered counts an initiation that was forwarded to a peer.
func (p *peers) countSteered(id gateway.ID, now time.Time) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if l := p.loads[id]; l != nil {
		l.estimate.Sent(now)
	}
}

// noteLoad records the load that a peer sent with a forwarded initiation. 0 is ignored.
func (p *peers) noteLoad(id gateway.ID, load int, now time.Time) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if l := p.loads[id]; l != nil && load > 0 {
		l.estimate.SetTotal(now, load)
	}
}

// noteStopping records that a peer is stopping, before its next heartbeat says so.
func (p *peers) noteStopping(id gateway.ID) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if l := p.loads[id]; l != nil {
		l.Stopping = true
	}
}

func (p *peers) isAlive(id gateway.ID) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.alive[id]
}

func (p *peers) isDown(id gateway.ID) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.down[id]
}

// partitionSuspected reports whether an unreachable gateway may be alive and serving devices that the table does not show.
func (p *peers) partitionSuspected() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return len(p.unreachable) > 0
}

// accepts reports whether a peer accepts devices.
func (p *peers) accepts(id gateway.ID) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.takesDevices(id)
}

// takesDevices is like the accepts method, but the caller must hold p.mu.
func (p *peers) takesDevices(id gateway.ID) bool {
	l := p.loads[id]
	return p.alive[id] && l != nil && l.Serving && !l.Draining
}

// takesSince returns the time at which a peer began to accept devices without interruption. It returns the zero time if the peer
// does not accept devices.
func (p *peers) takesSince(id gateway.ID) time.Time {
	p.mu.Lock()
	defer p.mu.Unlock()
	if l := p.loads[id]; l != nil {
		return l.takes
	}
	return time.Time{}
}

func (p *peers) overflow(id gateway.ID) placement.Overflow {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.overflows[id]
}

// report returns the last load report of a peer, and false if there is none.
func (p *peers) report(id gateway.ID) (loadReport, bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if l := p.loads[id]; l != nil {
		return l.loadReport, true
	}
	return loadReport{}, false
}

// peerLoads returns the estimated loads of all peers that are alive.
func (p *peers) peerLoads(now time.Time) []placement.Load {
	p.mu.Lock()
	defer p.mu.Unlock()
	out := make([]placement.Load, 0, len(p.loads))
	for id, l := range p.loads {
		if p.alive[id] {
			load := l.estimate.Load(id, l.Capacity, l.Draining || !l.Serving, now)
			load.Standby = l.Standby
			out = append(out, load)
		}
	}
	return out
}

// failoverCandidates returns self, followed by the peers that accept devices.
func (p *peers) failoverCandidates(self placement.Candidate) []placement.Candidate {
	p.mu.Lock()
	defer p.mu.Unlock()
	out := []placement.Candidate{self}
	for id, l := range p.loads {
		if p.takesDevices(id) {
			out = append(out, l.candidate(id))
		}
	}
	return out
}

// successor identifies one engine run of a gateway that can take over sessions.
type successor struct {
	placement.Candidate
	incarnation uint64
}

// successorCandidates returns the peers to which sessions can be copied, ordered by ID.
func (p *peers) successorCandidates() []successor {
	p.mu.Lock()
	defer p.mu.Unlock()
	out := make([]successor, 0, len(p.loads))
	for id, l := range p.loads {
		if p.takesDevices(id) && l.Incarnation != 0 {
			out = append(out, successor{l.candidate(id), l.Incarnation})
		}
	}
	slices.SortFunc(out, func(a, b successor) int { return bytes.Compare(a.Node[:], b.Node[:]) })
	return out
}

func (l *peerState) candidate(id gateway.ID) placement.Candidate {
	return placement.Candidate{Node: id, Capacity: l.Capacity, Standby: l.Standby, Full: l.Full}
}

func (p *peers) isStandby(id gateway.ID) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	l := p.loads[id]
	return l != nil && l.Standby
}

// clock returns how far a peer's wall clock is ahead of ours, and whether that is known.
func (p *peers) clock(id gateway.ID) (time.Duration, bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if l := p.loads[id]; l != nil {
		return l.clock.offset()
	}
	return 0, false
}

// maxLead limits how far one wrong clock can advance the initiation timestamps of all gateways.
const maxLead = 10 * time.Minute

// lead returns how far the most advanced peer clock is ahead of ours, up to maxLead. It includes the clocks of dead peers.
func (p *peers) lead() (lead time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, d := range p.leads {
		lead = max(lead, d)
	}
	return min(lead, maxLead)
}

// waitSynced blocks until a peer has synced, for at most maxWait.
func (p *peers) waitSynced(ctx context.Context, maxWait time.Duration) error {
	t := time.NewTimer(maxWait)
	defer t.Stop()
	for {
		p.mu.Lock()
		n, changed := len(p.synced), p.syncedChanged
		p.mu.Unlock()
		if n > 0 {
			return nil
		}
		select {
		case <-changed:
		case <-t.C:
			return nil
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// WaitSynced waits until a peer has synced with this gateway, for at most maxWait. It fails only if ctx ends.
func (m *Manager) WaitSynced(ctx context.Context, maxWait time.Duration) error {
	return m.peers.waitSynced(ctx, maxWait)
}

// Peer is what another gateway reports of itself.
type Peer struct {
	Alive    bool // linked to this gateway
	Reported bool // the report fields below are valid; for ClockOffset see ClockKnown

	Sessions int
	Serving  bool // see Manager.Ready
	Draining bool
	Full     bool
	ReadOnly bool // its disk is nearly full

	Port        uint16 // the WireGuard port
	Incarnation uint64 // identifies the peer's engine instance

	Exit   []byte // see Config.Exit; read only
	Uplink []byte // see Config.Uplink; read only
	Paths  []byte // see Config.Uplink; read only

	ClockKnown  bool
	ClockOffset time.Duration // how far its wall clock is ahead of ours
}

// Peer returns what is known of another gateway.
func (m *Manager) Peer(id gateway.ID) Peer {
	r, reported := m.peers.report(id)
	offset, known := m.peers.clock(id)
	return Peer{
		Alive: m.peers.isAlive(id), Reported: reported,
		Sessions: r.Sessions, Serving: r.Serving, Draining: r.Draining, Full: r.Full, ReadOnly: r.ReadOnly,
		Port: r.Port, Incarnation: r.Incarnation, Exit: r.Exit, Uplink: r.Uplink, Paths: r.Paths, ClockKnown: known, ClockOffset: offset,
	}
}

// skewWindow is the number of heartbeats over which a peer's clock is observed.
const skewWindow = 32

// clockSkew estimates how far a peer's wall clock is ahead of ours. A delayed heartbeat can only make the clock look behind, so
// the estimate is the maximum over the last two windows.
type clockSkew struct {
	n                int // heartbeats in this window
	newest, previous time.Duration
	known            bool
	settled          bool // previous is valid
}

// observe records the peer's clock from a heartbeat, given the heartbeat's arrival time. The clock value is in Unix
// microseconds, and is ignored if it is 0.
func (s *clockSkew) observe(clock int64, now time.Time, rtt time.Duration) {
	if clock == 0 {
		return
	}
	d := time.UnixMicro(clock).Sub(now) + rtt/2
	if s.n >= skewWindow {
		s.previous, s.settled, s.n = s.newest, true, 0
	}
	if s.n == 0 || d > s.newest {
		s.newest = d
	}
	s.n, s.known = s.n+1, true
}

// skip counts an omitted heartbeat, so that rare heartbeats do not stretch the window.
func (s *clockSkew) skip() {
	if s.known {
		s.n++
	}
}

func (s *clockSkew) offset() (time.Duration, bool) {
	if s.settled {
		return max(s.newest, s.previous), s.known
	}
	return s.newest, s.known
}
