package session

import (
	"context"
	"slices"
	"sync"
	"time"

	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/node/internal/peers"
)

// lives reports whether a gateway is this one, or alive.
func (m *Manager) lives(id gateway.ID) bool { return id == m.self || m.peers.Of(id).Alive() }

// canProxy is [peers.Gateway.CanProxy] in the current view.
func (m *Manager) canProxy(id gateway.ID) bool { return m.peers.Of(id).CanProxy(time.Now()) }

// proxiesWell is like canProxy, but also requires that the link carries full-size packets. A link with a smaller MTU is a last
// resort.
func (m *Manager) proxiesWell(id gateway.ID) bool {
	g := m.peers.Of(id)
	return g.CanProxy(time.Now()) && g.Port.MTU == 0
}

// failoverCandidates returns this gateway, followed by the peers that accept devices.
func (m *Manager) failoverCandidates() []placement.Candidate {
	capacity, standby := m.cfg.Offer()
	all := []placement.Candidate{{Node: m.self, Capacity: capacity, Standby: standby, Full: m.Has(full)}}
	for g := range m.peers.View().All() {
		if g.Takes() {
			all = append(all, candidateOf(g))
		}
	}
	return all
}

func candidateOf(g peers.Gateway) placement.Candidate {
	return placement.Candidate{Node: g.ID, Capacity: g.Report.Capacity, Standby: g.Report.Standby, Full: g.Report.Full}
}

// successor identifies one engine run of a gateway that can take over sessions.
type successor struct {
	placement.Candidate
	incarnation uint64
}

// successorCandidates returns the peers to which sessions can be copied, ordered by ID.
func (m *Manager) successorCandidates() (all []successor) {
	for g := range m.peers.View().All() {
		if g.Takes() && g.Report.Incarnation != 0 {
			all = append(all, successor{candidateOf(g), g.Report.Incarnation})
		}
	}
	return all
}

// linkedSuccessors returns the successor candidates that have a mesh link to this gateway now.
func (m *Manager) linkedSuccessors() []successor {
	return slices.DeleteFunc(m.successorCandidates(), func(s successor) bool { return !m.peers.Of(s.Node).Linked() })
}

// maxLead limits how far one wrong clock can advance the initiation timestamps of all gateways.
const maxLead = 10 * time.Minute

// lead returns how far the most advanced peer clock is ahead of ours, up to maxLead. It includes the clocks of dead peers.
func (m *Manager) lead() (lead time.Duration) {
	for g := range m.peers.View().All() {
		lead = max(lead, g.Lead)
	}
	return min(lead, maxLead)
}

// WaitSynced waits until a peer has synced with this gateway, for at most maxWait. It fails only if ctx ends.
func (m *Manager) WaitSynced(ctx context.Context, maxWait time.Duration) error {
	loop.Wait(ctx, m.synced, time.After(maxWait))
	return context.Cause(ctx)
}

// portLoop is the schedule of the messages that test the other gateways' WireGuard ports. The answers go into the view.
//
//   - A probe goes to each live gateway when the engine finds one due. Its answer decides whether the gateway can be a proxy.
//   - A liveness request goes through the trunk to each gateway in m.toAsk. Its reply is authenticated, and can stop a takeover.
//
// Each heartbeat of this gateway wakes the loop, which is a separate goroutine so that heartbeats never block on a socket.
func (m *Manager) portLoop(ctx context.Context) error {
	for loop.Wait(ctx, m.toAsk.C, nil) {
		for _, id := range m.toAsk.Take() {
			m.engine.AskLiveness(id)
		}
		local := m.mesh.Addr().Addr().Unmap()
		for g := range m.peers.View().All() {
			if g.HasReport() && g.Port.Addr.IsValid() {
				m.engine.Probe(g.ID, g.Port.Addr, local)
			}
		}
	}
	return nil
}

// loadEstimates extrapolates the peers' loads from the view, by counting the devices that this gateway has steered to each peer
// since its report.
type loadEstimates struct {
	peers *peers.Tracker
	now   func() time.Time // the wall clock, on which the estimates run

	mu   sync.Mutex // guards the field below
	byID map[gateway.ID]*loadEstimate
}

type loadEstimate struct {
	placement.PeerLoad
	since time.Time  // when the peer came up; the estimate starts over when this changes
	load  peers.Load // the last load that the estimate has been given
}

// report passes a peer's load to the estimate, as a report that was made at the given time.
func (e *loadEstimate) report(g peers.Gateway, at time.Time) {
	e.load = g.Load
	e.Report(at, e.load.Sessions, g.Steered)
	e.SetTotal(at, e.load.Sessions+e.load.Arriving)
}

// current returns the estimate for a peer, brought up to date. It returns nil if the peer has no report. The caller holds l.mu.
func (l *loadEstimates) current(g peers.Gateway) *loadEstimate {
	if !g.HasReport() {
		delete(l.byID, g.ID)
		return nil
	}
	e := l.byID[g.ID]
	if e == nil || !e.since.Equal(g.Since) {
		e = &loadEstimate{since: g.Since}
		l.byID[g.ID] = e
	}
	if e.load != g.Load {
		e.report(g, l.now().Add(-time.Since(g.Load.At)))
	}
	return e
}

// update brings the estimate for a peer up to date, and then calls change, which may be nil.
func (l *loadEstimates) update(id gateway.ID, change func(*loadEstimate)) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if e := l.current(l.peers.Of(id)); e != nil && change != nil {
		change(e)
	}
}

// countSteered counts an initiation that was forwarded to a peer.
func (l *loadEstimates) countSteered(id gateway.ID, now time.Time) {
	l.update(id, func(e *loadEstimate) { e.Sent(now) })
}

// noteLoad records the load that a peer sent with a forwarded initiation. 0 is ignored.
func (l *loadEstimates) noteLoad(id gateway.ID, load int, now time.Time) {
	if load > 0 {
		l.update(id, func(e *loadEstimate) { e.SetTotal(now, load) })
	}
}

// renewUnwatched stands in for the heartbeats that unwatched peers have omitted because their reports have not changed. It is
// called once per heartbeat interval.
func (l *loadEstimates) renewUnwatched() {
	l.mu.Lock()
	defer l.mu.Unlock()
	for g := range l.peers.View().All() {
		if e := l.current(g); e != nil && g.Unwatched {
			e.report(g, l.now().Add(-g.RTT/2))
		}
	}
}

// all returns the estimated loads of all peers that are alive.
func (l *loadEstimates) all(now time.Time) []placement.Load {
	l.mu.Lock()
	defer l.mu.Unlock()
	all := make([]placement.Load, 0, len(l.byID)+1)
	for g := range l.peers.View().All() {
		if e := l.current(g); e != nil {
			load := e.Load(g.ID, g.Load.Capacity, !g.Takes(), now)
			load.Standby = g.Load.Standby
			all = append(all, load)
		}
	}
	return all
}
