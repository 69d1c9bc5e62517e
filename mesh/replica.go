package mesh

import (
	"context"
	"fmt"
	mrand "math/rand/v2"
	"slices"
	"sync/atomic"
	"time"

	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
)

// A change travels once to each member, from its author. Other members compare their replicas only for repair, and only
// repairFanout links at a time, so the work of repair does not grow with the cluster.
//
//	           the author                          the others repair
//	State      sends a delta, and then reports     each peer that no report has named
//	           who has acknowledged the delta
//	Stream     sends the change, and reports       the peers that a report names, or that have other links;
//	           only missing receipts               random peers after a member has fallen silent
//
// Besides, each member compares one link every comparePeriod, which finds any difference that is left.
const (
	reportDelay  = 50 * time.Millisecond  // how long an author waits for answers, beyond a round trip
	repairDelay  = 100 * time.Millisecond // between rounds of repair; longer than reportDelay
	maxRoundTrip = 300 * time.Millisecond // one very distant peer must not delay the repair of all others
	repairFanout = 3
	// Both ends of a comparison learn, so each round multiplies the members that have a change by about seven.
	roundsAfterLoss = 3
	reportCopies    = 2 // number of peers that are told of missing receipts
	comparePeriod   = 5 * time.Second
)

// replica is this gateway's copy of a state.
type replica struct {
	name       string
	state      State
	stream     Stream                    // the same as state; nil if that is not a Stream
	mergeSlots chan struct{}             // semaphore that limits concurrent merges
	readSlot   chan struct{}             // likewise for reading deltas: one for each peer at once would delay the heartbeats
	lastPull   atomic.Pointer[time.Time] // when a delta was last requested, or a part of one merged
	reportDue  chan struct{}             // buffered 1: a peer was sent a local change
	repairDue  chan struct{}             // buffered 1: a peer may lack something
	lossRounds atomic.Int32              // rounds of repair that are left; see repairStreams
}

func newReplica(name string, state State) *replica {
	stream, _ := state.(Stream)
	s := &replica{
		name:       name,
		state:      state,
		stream:     stream,
		mergeSlots: make(chan struct{}, maxMerges),
		readSlot:   make(chan struct{}, backgroundCores()),
		reportDue:  make(chan struct{}, 1),
		repairDue:  make(chan struct{}, 1),
	}
	s.lastPull.Store(new(time.Time))
	return s
}

// isUnsaved returns this gateway's Progress.Unsaved.
func (s *replica) isUnsaved() bool {
	state, ok := s.state.(interface{ Unsaved() bool })
	return ok && state.Unsaved()
}

// syncReport is the body of kindReport, in which the author of a change says how far the change has come. The lists are
// concatenated IDs.
type syncReport struct {
	Name    string     `cbor:"1,keyasint"`
	Hash    digestHash `cbor:"2,keyasint,omitzero"`
	Saved   []byte     `cbor:"3,keyasint,omitempty"` // the members that have saved the digest with that hash
	Lacking []byte     `cbor:"4,keyasint,omitempty"` // at most repairFanout members that may lack the sender's changes
}

// pushChanges sends local changes of a state to all peers.
func (m *Mesh) pushChanges(ctx context.Context, s *replica) error {
	changed := s.state.Changed()
	for loop.Wait(ctx, changed, nil) {
		for _, x := range m.syncConns() {
			x.update(s.name, func(r *stateSync) {
				r.changed = s.stream == nil
				r.push = s.stream != nil
			})
		}
	}
	return ctx.Err()
}

// roundTrip returns the time in which the peers can answer, up to maxRoundTrip.
func (m *Mesh) roundTrip() (longest time.Duration) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, p := range m.peers {
		if p.link != nil {
			longest = max(longest, p.rtt)
		}
	}
	return min(longest, maxRoundTrip)
}

// collect sleeps, and then discards the wake-ups that have arrived meanwhile. It returns false if ctx is done.
func collect(ctx context.Context, wake <-chan struct{}, d time.Duration) bool {
	err := loop.Sleep(ctx, d)
	select {
	case <-wake:
	default:
	}
	return err == nil
}

// connsWhere returns the bulk connections whose exchange of a state satisfies a condition, in random order.
func (m *Mesh) connsWhere(s *replica, holds func(*stateSync) bool) (some []*syncConn) {
	for _, x := range m.syncConns() {
		x.with(s.name, func(r *stateSync) {
			if holds(r) {
				some = append(some, x)
			}
		})
	}
	mrand.Shuffle(len(some), func(i, j int) { some[i], some[j] = some[j], some[i] })
	return some
}

// atMost returns the first n elements of a list, or all if there are fewer.
func atMost[T any](n int, list []T) []T { return list[:min(n, len(list))] }

func peersOf(conns []*syncConn) (ids []gateway.ID) {
	for _, x := range conns {
		ids = append(ids, x.link.id)
	}
	return ids
}

// reportChanges sends a syncReport after local changes, once the peers have had time to answer.
func (m *Mesh) reportChanges(ctx context.Context, s *replica) error {
	for loop.Wait(ctx, s.reportDue, nil) {
		patience := reportDelay + m.roundTrip() + m.health.slack()
		if !collect(ctx, s.reportDue, patience) {
			break
		}
		if s.stream == nil {
			m.reportSaved(s)
		} else {
			m.reportLacking(s, time.Now().Add(-patience))
		}
	}
	return ctx.Err()
}

// reportSaved tells the peers that have saved our digest about each other.
func (m *Mesh) reportSaved(s *replica) {
	ours := s.state.Digest()
	equal := m.connsWhere(s, func(r *stateSync) bool { return r.peerHas(ours) && !r.unsaved })
	ids := peersOf(equal)
	if !s.isUnsaved() {
		ids = append(ids, m.self.id)
	}
	sendReport(equal, &syncReport{Name: s.name, Hash: hashOf(ours), Saved: joinIDs(ids)})
}

// reportLacking asks some peers to repair the peers whose receipts have been outstanding since the given time, and
// the peers to which we cannot send changes yet.
func (m *Mesh) reportLacking(s *replica, since time.Time) {
	isOverdue := func(r *stateSync) bool { return !r.waitingSince.IsZero() && !r.waitingSince.After(since) }
	if recent := m.connsWhere(s, func(r *stateSync) bool { return r.waitingSince.After(since) }); len(recent) > 0 {
		loop.Wake(s.reportDue)
	}
	lacking := atMost(repairFanout, append(peersOf(m.connsWhere(s, isOverdue)), m.unsyncedPeers()...))
	if len(lacking) == 0 {
		return
	}
	others := m.connsWhere(s, func(r *stateSync) bool { return r.synced && !isOverdue(r) })
	sendReport(atMost(reportCopies, others), &syncReport{Name: s.name, Lacking: joinIDs(lacking)})
}

// unsyncedPeers returns the peers that are up, but whose link is being replaced or has not synced yet.
func (m *Mesh) unsyncedPeers() (ids []gateway.ID) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for id, p := range m.peers {
		if p.up && !p.synced {
			ids = append(ids, id)
		}
	}
	return ids
}

func sendReport(to []*syncConn, report *syncReport) {
	for _, x := range to {
		x.update(report.Name, func(r *stateSync) { r.report = report })
	}
}

func parseReport(body []byte) (report syncReport, saved, lacking idSet, err error) {
	if err := decode(body, &report); err != nil {
		return report, nil, nil, err
	}
	if len(report.Lacking) > repairFanout*len(gateway.ID{}) {
		return report, nil, nil, fmt.Errorf("%w: report out of bounds", errFrame)
	}
	if saved, err = splitIDs(report.Saved); err != nil {
		return report, nil, nil, err
	}
	lacking, err = splitIDs(report.Lacking)
	return report, saved, lacking, err
}

// onReport handles a syncReport. What the report says of a peer counts only for a digest that we have ourselves.
func (x *syncConn) onReport(body []byte) error {
	report, saved, lacking, err := parseReport(body)
	if err != nil {
		return err
	}
	s := x.find(report.Name)
	if s == nil {
		return nil
	}
	ours := s.state.Digest()
	isOurs := hashOf(ours) == report.Hash
	for _, other := range x.link.mesh.syncConns() {
		if lacking.has(other.link.id) {
			other.update(s.name, func(r *stateSync) { r.offer = true })
		}
		if isOurs && saved.has(other.link.id) {
			other.with(s.name, func(r *stateSync) { r.onReportedSaved(ours, time.Now()) })
		}
	}
	return nil
}

// repairStreams starts rounds of repair with random peers. It is called when a member may have died or lost a link, so
// that its last changes may have reached only some members. It does not block.
func (m *Mesh) repairStreams() {
	for _, s := range m.replicas {
		if s.stream != nil {
			s.lossRounds.Store(roundsAfterLoss)
			loop.Wake(s.repairDue)
		}
	}
}

// repairPeers offers our digest to the peers that may lack what this gateway has merged.
func (m *Mesh) repairPeers(ctx context.Context, s *replica) error {
	for loop.Wait(ctx, s.repairDue, nil) {
		if s.stream == nil && loop.Sleep(ctx, m.roundTrip()+m.health.slack()) != nil { // lets the author's report arrive
			break
		}
		for more := true; more; more = m.repairSome(s) {
			pause := repairDelay + mrand.N(repairDelay/2)
			if s.lossRounds.Load() > 0 { // on a LAN, these rounds end before the member is declared down
				pause = pause/4 + m.roundTrip()
			}
			if !collect(ctx, s.repairDue, pause+m.health.slack()) {
				return ctx.Err()
			}
		}
	}
	return ctx.Err()
}

// repairSome runs one round of repair, and reports whether another round is needed.
func (m *Mesh) repairSome(s *replica) (more bool) {
	if s.lossRounds.Load() > 0 {
		s.lossRounds.Add(-1)
		for _, x := range atMost(repairFanout, m.connsWhere(s, func(r *stateSync) bool { return r.synced })) {
			x.update(s.name, func(r *stateSync) { r.compare = true })
		}
		return true
	}
	differing := m.differingViews()
	if s.stream != nil && len(differing) == 0 {
		return false
	}
	ours := s.state.Digest()
	due := m.connsWhere(s, func(r *stateSync) bool { return r.known && !r.offer && r.needsOffer(ours) })
	if s.stream != nil {
		due = slices.DeleteFunc(due, func(x *syncConn) bool { return !slices.Contains(differing, x.link.id) })
	}
	for _, x := range atMost(repairFanout, due) {
		x.update(s.name, func(r *stateSync) { r.offer = true })
	}
	return len(due) > repairFanout
}

// compareReplicas periodically compares all states with the next peer in turn, and retries exchanges that have not
// succeeded.
func (m *Mesh) compareReplicas(ctx context.Context) error {
	loop.Wait(ctx, m.SingleGatewayEnded(), nil)
	// while a delta is being merged, our digest is useless to the peer
	compare := func(r *stateSync) { r.compare = !r.merging }
	for loop.Sleep(ctx, comparePeriod/2+mrand.N(comparePeriod)) == nil {
		conns := m.syncConns()
		if len(conns) == 0 {
			continue
		}
		next := slices.MinFunc(conns, func(a, b *syncConn) int { return a.compared.Compare(b.compared) })
		next.compared = time.Now()
		next.update("", compare)
		for _, s := range m.replicas {
			for _, x := range atMost(m.health.concurrency(), m.unsettled(s)) {
				x.update(s.name, compare)
			}
		}
	}
	return ctx.Err()
}

// unsettled returns the bulk connections whose exchange of a state is not known to be complete, in random order.
func (m *Mesh) unsettled(s *replica) []*syncConn {
	if s.stream != nil {
		return m.connsWhere(s, func(r *stateSync) bool { return !r.synced || r.stuck })
	}
	ours := s.state.Digest()
	return m.connsWhere(s, func(r *stateSync) bool { return !r.isSettled(ours) })
}
