package mesh

import (
	"encoding/binary"
	"slices"
	"time"

	"golang.org/x/time/rate"

	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
)

// A gateway watches a peer by asking it for every heartbeat. While all is well, a gateway watches only the ringWatched
// peers that follow it in the order of IDs, and relies on other gateways to watch the rest. So the cost of heartbeats
// does not grow with the cluster. A gateway watches more peers only for a reason:
//
//	reason                                        it also watches
//	a watcher reports a peer as late              that peer
//	a peer's view has differed for viewGrace      that peer
//	gossip reports a peer as failed               that peer, until its next heartbeat
//	ringWatched peers are overdue at one gateway  all peers: some may have lost all their watchers
//
// The view of a gateway is the set of its linked peers and itself. If all peers have the same view as this gateway,
// they all compute the same ring. Then every peer has ringWatched watchers, and each watcher has a link on which to
// report a late heartbeat. The report arrives long before the peer can be declared dead, and every gateway still
// decides that for itself.
const (
	ringWatched  = 3
	lateAfter    = HeartbeatInterval + maxLateness // silence after which a watcher reports a peer as late
	overdueAfter = lateAfter + HeartbeatInterval   // the same outside the ring, where jitter must cause no reports
	// A report costs each gateway a few heartbeats. So a watcher that has made earlyReports lately, as on a lossy line
	// or a busy host, waits for overdueAfter in its ring, too.
	earlyReports     = 2 * ringWatched
	earlyReportEvery = 30 * time.Second

	watchAllFor = time.Second
	reportLife  = MinSuspectAfter       // how long a report has an effect; the watcher repeats the report in each round
	viewGrace   = 3 * HeartbeatInterval // time for all gateways to see a change of the members, and to announce their views

	// The link to an unwatched peer may break although both ends are well. So the peer is watched until its next
	// heartbeat if the link has been silent for pollInterval times the number of peers, or for answerTimeout after it
	// carried data.
	pollInterval  = time.Second
	answerTimeout = time.Second
)

// watchState is the state from which a gateway decides which peers to watch. Mesh.mu guards it.
type watchState struct {
	view      uint32 // see heartbeat.View
	viewSince time.Time
	steadyAt  time.Time     // when the view had last been unchanged for a round
	missing   int           // see heartbeat.Missing
	late      int           // number of watched peers that have been silent for lateAfter
	early     *rate.Limiter // see earlyReports
	allUntil  time.Time     // all peers are watched until this time
	sendAll   bool          // see SendToAll
}

// viewToSend returns heartbeat.View, and whether all peers must have that value. While the view keeps changing, as when
// many gateways start, each announcement would be outdated at once. If that lasts, the value is 0, so that the peers
// whose links are steady watch this gateway.
func (w *watchState) viewToSend(now time.Time, slack time.Duration) (view uint32, announce bool) {
	if now.Sub(w.viewSince) >= HeartbeatInterval+slack {
		w.steadyAt = now
		return w.view, true
	}
	if now.Sub(w.steadyAt) >= viewGrace+slack {
		return 0, true
	}
	return w.view, false
}

// watchAll watches all peers until at least the given time.
func (w *watchState) watchAll(until time.Time) {
	if until.After(w.allUntil) {
		w.allUntil = until
	}
}

// peerWatch is the part of peer that says whether the peer is watched.
type peerWatch struct {
	inRing    bool      // the peer is one of the ringWatched peers that follow this gateway
	reporting bool      // this gateway reports the peer as late
	reported  time.Time // when another gateway last did so
	overdue   bool      // the peer has been silent for overdueAfter
	otherView bool      // the peer's view differs from ours, which has lasted for viewGrace
	unwatched bool      // the peer is linked and was asked not to send every heartbeat
	presumed  bool      // peer.lastHeard is not the time of a heartbeat, but was set by startWatching or onReportedLate
	spared    time.Time // the peer is not suspected before this time; zero once a heartbeat has arrived
}

// SendToAll makes the next heartbeat go to all peers, not only to those that watch this gateway. Config.Heartbeat calls
// it when it returns a payload that all peers must learn. SendToAll does not block.
func (m *Mesh) SendToAll() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.watch.sendAll = true
}

// WatchAll makes this gateway exchange all heartbeats with all peers for the next second. It does not block.
func (m *Mesh) WatchAll() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.watch.watchAll(time.Now().Add(watchAllFor))
}

// differingViews returns the linked peers that have other links than this gateway.
func (m *Mesh) differingViews() (ids []gateway.ID) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for id, p := range m.peers {
		if p.link != nil && p.otherView {
			ids = append(ids, id)
		}
	}
	return ids
}

// plannedHeartbeat is the next heartbeat of a link, without the fields that sendHeartbeats fills in.
type plannedHeartbeat struct {
	heartbeat
	link *link
	due  bool // if false, the peer needs the heartbeat only if its counter or our slack has changed
}

// planHeartbeats decides which peers to watch. It returns a heartbeat for each link, and when to call it again. The
// parameter round is true once every HeartbeatInterval. Between rounds, it returns only the heartbeats that carry news.
func (m *Mesh) planHeartbeats(round bool, now time.Time) (plan []plannedHeartbeat, again time.Duration) {
	m.mu.Lock()
	defer m.mu.Unlock()
	linked := make([]*peer, 0, len(m.peers))
	for _, p := range m.peers {
		if p.link != nil {
			linked = append(linked, p)
		}
	}
	m.updateRing(linked, now)
	m.health.followPeers(ringSlacks(linked))
	late, urgent, again := m.findLate(now)
	w := &m.watch
	news := round && w.sendAll
	toAll := urgent || news || (round && (len(late) > 0 || now.Before(w.allUntil)))
	view, announce := w.viewToSend(now, m.health.slack())
	w.sendAll = w.sendAll && !round
	if round {
		plan = make([]plannedHeartbeat, 0, len(linked))
	}
	for _, p := range linked {
		l := p.link
		m.decideWatching(p, len(linked), now)
		// if the news is lost, the peer must not rely on the previous payload until the next poll
		if news && p.unwatched {
			l.expectAnswer()
		}
		wanted := (round && !l.theirs.unwatched) || l.theirs.waiting || (round && p.needsEcho(now))
		due := toAll || wanted || l.sentUnwatched != p.unwatched || (round && announce && l.sentView != view)
		if due {
			l.theirs.waiting = false
			l.sentUnwatched = p.unwatched
			l.sentView = view
		}
		if round || due {
			b := heartbeat{View: view, Late: late, Missing: uint16(w.missing), Unwatched: p.unwatched}
			plan = append(plan, plannedHeartbeat{b, l, due})
		}
	}
	return plan, again
}

func ringSlacks(linked []*peer) (slacks []time.Duration) {
	for _, p := range linked {
		if p.inRing && p.slack > 0 {
			slacks = append(slacks, p.slack)
		}
	}
	return slacks
}

// decideWatching starts or stops watching a linked peer, given the number of linked peers. The caller holds m.mu.
func (m *Mesh) decideWatching(p *peer, peers int, now time.Time) {
	l := p.link
	earlier := now.Add(-m.health.slack())
	differs := l.heard && l.theirs.view != m.watch.view && earlier.Sub(m.watch.viewSince) >= viewGrace+p.rtt
	if differs && !p.otherView {
		for _, s := range m.replicas {
			loop.Wake(s.repairDue)
		}
	}
	p.otherView = differs
	switch {
	case p.inRing, differs, now.Before(m.watch.allUntil), now.Before(p.reported.Add(reportLife)),
		p.needsPoll(peers, earlier), p.needsEcho(now):
		p.startWatching(now)
	case !p.unwatched && l.heard && !p.presumed && now.Sub(p.lastHeard) < lateAfter:
		p.unwatched = true
	}
}

// updateRing recomputes the view and, if the view has changed, the peers that follow this gateway. The caller holds
// m.mu.
func (m *Mesh) updateRing(linked []*peer, now time.Time) {
	view := binary.BigEndian.Uint32(m.self.id[:])
	for _, p := range linked {
		view ^= binary.BigEndian.Uint32(p.id[:])
	}
	if view == m.watch.view {
		return
	}
	m.watch.view = view
	m.watch.viewSince = now
	for _, p := range m.peers {
		p.inRing = false
	}
	slices.SortFunc(linked, func(a, b *peer) int { return a.id.Compare(b.id) })
	next, _ := slices.BinarySearchFunc(linked, m.self.id, func(p *peer, id gateway.ID) int { return p.id.Compare(id) })
	for i := range min(ringWatched, len(linked)) {
		linked[(next+i)%len(linked)].inRing = true
	}
}

// findLate counts the watched peers that are late. It returns the value of heartbeat.Late, whether all peers must be
// told at once, and how soon another peer may be late. The caller holds m.mu.
func (m *Mesh) findLate(now time.Time) (late []byte, urgent bool, again time.Duration) {
	w := &m.watch
	wasMissing := w.missing
	w.late = 0
	w.missing = 0
	again = HeartbeatInterval
	var reported []gateway.ID
	for _, p := range m.peers {
		var silence time.Duration
		if p.up && !p.unwatched {
			silence = now.Sub(p.lastHeard) - m.slackFor(p)
		}
		if silence >= overdueAfter && !p.overdue {
			m.repairStreams()
		}
		p.overdue = silence >= overdueAfter
		if silence < lateAfter {
			p.reporting = false
			again = min(again, lateAfter-silence)
			continue
		}
		w.late++
		if p.overdue {
			w.missing++
		} else {
			again = min(again, overdueAfter-silence)
		}
		if !p.reporting && w.beginsReport(p, now) {
			p.reporting = true
			urgent = true
		}
		if p.reporting {
			reported = append(reported, p.id)
		}
	}
	if w.missing >= ringWatched {
		urgent = wasMissing < ringWatched // after that, further late peers must not multiply the heartbeats
		w.watchAll(now.Add(reportLife))
	}
	return joinIDs(atMost(ringWatched, reported)), urgent, again
}

// beginsReport decides whether to report a late peer. A peer outside the ring is reported only if no other gateway
// reports that peer, or each report would cause further reports.
func (w *watchState) beginsReport(p *peer, now time.Time) bool {
	if p.inRing && !p.presumed {
		return p.overdue || w.early.AllowN(now, 1)
	}
	return p.overdue && now.Sub(p.reported) > freshHeartbeat
}

// needsPoll reports whether the link to p has been silent for too long, given the number of linked peers.
func (p *peer) needsPoll(peers int, now time.Time) bool {
	sent := p.link.unanswered.Load()
	return now.Sub(p.lastHeard) >= time.Duration(peers)*pollInterval || (sent != nil && now.Sub(*sent) >= answerTimeout)
}

// needsEcho reports whether heartbeats must travel in both directions, whichever gateway watches the other.
func (p *peer) needsEcho(now time.Time) bool {
	return p.link.awaitedEcho != 0 || p.needsRoundTrips(now)
}

// needsRoundTrips reports whether a new link must still exchange heartbeats to measure a distance that may matter.
func (p *peer) needsRoundTrips(now time.Time) bool {
	const near, measureFor = 10 * time.Millisecond, 3 * time.Second
	return p.distance.estimate == 0 && (p.distance.began.IsZero() || p.distance.lowest > near) &&
		now.Sub(p.link.began) < measureFor && p.link.mesh.health.slack() == 0
}

// expectAnswer records that data was sent on the link. Any frame from the peer counts as the answer.
func (l *link) expectAnswer() {
	if l.unanswered.Load() == nil {
		l.unanswered.Store(new(time.Now()))
	}
}

// startWatching begins to watch an unwatched peer. The peer answers at once, so its next heartbeat is due after a round
// trip. The peer may have run until now, so it is spared for the whole of suspectAfter: its fence has closed by then.
func (p *peer) startWatching(now time.Time) {
	if !p.unwatched {
		return
	}
	p.unwatched = false
	p.spared = now.Add(suspectAfter(p.rtt))
	if previous := now.Add(min(p.rtt-HeartbeatInterval, 0)); previous.After(p.lastHeard) {
		p.lastHeard = previous
		p.presumed = true
	}
}

// onReportedLate handles a watcher's report that p has been silent since the given time. If p has not answered this
// gateway either, the silence counts from that time, as if this gateway had watched p all along.
func (p *peer) onReportedLate(since, now time.Time) {
	p.startWatching(now)
	p.reported = now
	if p.presumed && since.Before(p.lastHeard) {
		p.lastHeard = since
	}
	if end := since.Add(suspectAfter(p.rtt)); end.Before(p.spared) {
		p.spared = end
	}
}

// watchRequest is what the last heartbeat on a link said about watching. Mesh.mu guards it.
type watchRequest struct {
	view      uint32
	missing   int  // see heartbeat.Missing
	unwatched bool // the peer does not want every heartbeat
	waiting   bool // the peer has just begun to watch this gateway, and waits for a heartbeat
}

// onWatchFields handles the fields of a heartbeat from p that concern watching. The caller holds m.mu.
func (m *Mesh) onWatchFields(p *peer, b heartbeat, now time.Time) {
	was := p.link.theirs
	p.link.theirs = watchRequest{
		view:      b.View,
		missing:   int(b.Missing),
		unwatched: b.Unwatched,
		waiting:   was.waiting || (was.unwatched && !b.Unwatched),
	}
	wake := p.link.theirs.waiting
	since := now.Add(-lateAfter - min(p.rtt, HeartbeatInterval)/2)
	for id := range slices.Chunk(b.Late, len(gateway.ID{})) {
		if late := m.peers[gateway.ID(id)]; late != nil {
			wake = wake || late.unwatched
			late.onReportedLate(since, now)
			m.observe(Changed, late)
		}
	}
	// An overloaded gateway watches all peers only when it misses that many itself.
	if b.Missing >= ringWatched && m.health.slack() == 0 {
		wake = wake || !now.Before(m.watch.allUntil)
		m.watch.watchAll(now.Add(reportLife))
	}
	if wake {
		loop.Wake(m.witnessed)
	}
}
