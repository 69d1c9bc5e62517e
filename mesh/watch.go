package mesh

import (
	"encoding/binary"
	"slices"
	"time"

	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
)

// A gateway watches a peer by asking it for every heartbeat. While all is well, a gateway watches only the ringWatched
// peers that follow it in the order of IDs, and relies on other gateways to watch the rest. So the cost of heartbeats
// does not grow with the cluster. At the first sign of a fault, a gateway watches all peers and sends its heartbeats to
// all peers.
//
//	       a heartbeat is late, here or at a peer;
//	       the view has changed, or differs from a peer's view
//	ring ─────────────────────────────────────────────────────► all
//	     ◄─────────────────────────────────────────────────────
//	                  none of these for watchAllFor
//
// The view of a gateway is the set of its linked peers and itself. If all peers have the same view as this gateway,
// they all compute the same ring. Then every peer has ringWatched watchers, and each watcher has a link on which to
// report a late heartbeat. The report arrives long before the peer can be declared dead, and every gateway still
// decides that for itself.
const (
	ringWatched = 3
	lateAfter   = HeartbeatInterval + maxLateness // silence after which a watcher reports a peer as late
	watchAllFor = time.Second

	// The link to an unwatched peer may break although both ends are well. So the peer is watched until its next
	// heartbeat if the link has been silent for pollInterval times the number of peers, or for answerTimeout after it
	// carried data.
	pollInterval  = time.Second
	answerTimeout = time.Second
)

// watchState is the state from which a gateway decides which peers to watch. Mesh.mu guards it.
type watchState struct {
	view     uint32    // see heartbeat.View
	allUntil time.Time // all peers are watched until this time
	sendAll  bool      // see SendToAll

	firstReport, lastReport time.Time // bounds of the current series of reports of late peers
}

// noteReport records that peers are reported as late, and returns whether a new report must be sent at once. It need
// not, if earlier reports have already made all peers watch each other. Otherwise an overload would multiply the
// heartbeats.
func (w *watchState) noteReport(now time.Time) (urgent bool) {
	if now.Sub(w.lastReport) > watchAllFor/2 {
		w.firstReport = now
	}
	w.lastReport, w.allUntil = now, now.Add(watchAllFor)
	return now.Sub(w.firstReport) <= lateAfter
}

// peerWatch is the part of peer that says whether the peer is watched.
type peerWatch struct {
	inRing    bool      // the peer is one of the ringWatched peers that follow this gateway
	late      bool      // the peer is watched and its heartbeat is late, see findLate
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
	m.watch.allUntil = time.Now().Add(watchAllFor)
}

// IsLarge reports whether there are too many linked peers to watch all of them all the time.
func (m *Mesh) IsLarge() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.watch.view != 0
}

// plannedHeartbeat is the next heartbeat of a link, without the fields that sendHeartbeats fills in.
type plannedHeartbeat struct {
	heartbeat
	link *link
	due  bool // if false, the peer needs the heartbeat only if its counter has changed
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
	late, newlyLate, again := m.findLate(linked, now)
	view := m.watch.view
	anyLate := slices.ContainsFunc(linked, func(p *peer) bool { return p.late })
	urgent := anyLate && m.watch.noteReport(now) && newlyLate
	if slices.ContainsFunc(linked, func(p *peer) bool { return p.link.theirs.view != view }) {
		m.watch.allUntil = now.Add(watchAllFor)
	}
	all := view == 0 || now.Before(m.watch.allUntil)
	if now.Sub(m.watch.lastReport) <= HeartbeatInterval { // a peer that is late only between two rounds counts too
		view = 0 // differs from the peers' views, so they watch all peers and can act as witnesses
	}
	toAll := urgent || (round && (all || m.watch.sendAll))
	news := round && m.watch.sendAll
	m.watch.sendAll = m.watch.sendAll && !round
	if round {
		plan = make([]plannedHeartbeat, 0, len(linked))
	}
	for _, p := range linked {
		l := p.link
		if all || p.inRing || p.needsPoll(len(linked), now) {
			p.startWatching(now)
		} else if l.heard && !p.presumed && now.Sub(p.lastHeard) < lateAfter {
			p.unwatched = true
		}
		// if the news is lost, the peer must not rely on the previous payload until the next poll
		if news && p.unwatched {
			l.expectAnswer()
		}
		due := toAll || (round && !l.theirs.unwatched) || l.theirs.waiting || l.sentUnwatched != p.unwatched
		l.theirs.waiting, l.sentUnwatched = false, p.unwatched
		if round || due {
			plan = append(plan, plannedHeartbeat{heartbeat{View: view, Late: late, Unwatched: p.unwatched}, l, due})
		}
	}
	return plan, again
}

// updateRing recomputes the view and, if the view has changed, the peers that follow this gateway. The caller holds
// m.mu.
func (m *Mesh) updateRing(linked []*peer, now time.Time) {
	var view uint32
	if len(linked) > ringWatched {
		view = binary.BigEndian.Uint32(m.self.id[:])
		for _, p := range linked {
			view ^= binary.BigEndian.Uint32(p.id[:])
		}
		view = max(view, 1)
	}
	if view == m.watch.view {
		return
	}
	m.watch.view, m.watch.allUntil = view, now.Add(watchAllFor)
	for _, p := range m.peers {
		p.inRing = false
	}
	if view == 0 {
		return
	}
	slices.SortFunc(linked, func(a, b *peer) int { return a.id.Compare(b.id) })
	next, _ := slices.BinarySearchFunc(linked, m.self.id, func(p *peer, id gateway.ID) int { return p.id.Compare(id) })
	for i := range ringWatched {
		linked[(next+i)%len(linked)].inRing = true
	}
}

// findLate returns the value of heartbeat.Late, whether a peer has become late, and how soon another peer may be late.
// Only ring peers are late after lateAfter and listed in heartbeat.Late. Other watched peers get more time, or jitter
// on any link would keep a large cluster watching all peers. The caller holds m.mu.
func (m *Mesh) findLate(linked []*peer, now time.Time) (late []byte, added bool, again time.Duration) {
	again = HeartbeatInterval
	for _, p := range linked {
		listed, limit := p.inRing && !p.presumed, freshHeartbeat
		if listed {
			limit = lateAfter
		}
		was, left := p.late, limit-now.Sub(p.lastHeard)
		expected := m.watch.view != 0 && !p.unwatched
		if p.late = expected && left <= 0; p.late {
			added = added || !was
		} else if expected {
			again = min(again, left)
		}
		if p.late && listed {
			late = append(late, p.id[:]...)
		}
	}
	return late, added, again
}

// needsPoll reports whether the link to p has been silent for too long, given the number of linked peers.
func (p *peer) needsPoll(peers int, now time.Time) bool {
	sent := p.link.unanswered.Load()
	return now.Sub(p.lastHeard) >= time.Duration(peers)*pollInterval || (sent != nil && now.Sub(*sent) >= answerTimeout)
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
	p.unwatched, p.spared = false, now.Add(suspectAfter(p.rtt))
	if previous := now.Add(min(p.rtt-HeartbeatInterval, 0)); previous.After(p.lastHeard) {
		p.lastHeard, p.presumed = previous, true
	}
}

// onReportedLate handles a watcher's report that p has been silent since the given time. If p has not answered this
// gateway either, the silence counts from that time, as if this gateway had watched p all along.
func (p *peer) onReportedLate(since, now time.Time) {
	p.startWatching(now)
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
	unwatched bool // the peer does not want every heartbeat
	waiting   bool // the peer has just begun to watch this gateway, and waits for a heartbeat
}

// onWatchFields handles the fields of a heartbeat from p that concern watching. The caller holds m.mu.
func (m *Mesh) onWatchFields(p *peer, b heartbeat, now time.Time) {
	was := p.link.theirs
	p.link.theirs = watchRequest{b.View, b.Unwatched, was.waiting || (was.unwatched && !b.Unwatched)}
	since := now.Add(-lateAfter - min(p.rtt, HeartbeatInterval)/2)
	wake := p.link.theirs.waiting || (b.View != m.watch.view && !now.Before(m.watch.allUntil))
	for id := range slices.Chunk(b.Late, len(gateway.ID{})) {
		if late := m.peers[gateway.ID(id)]; late != nil {
			late.onReportedLate(since, now)
			m.observe(Changed, late)
		}
		m.watch.allUntil = now.Add(watchAllFor)
	}
	if wake {
		loop.Wake(m.witnessed)
	}
}
