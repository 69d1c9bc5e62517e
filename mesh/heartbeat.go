package mesh

import (
	"cmp"
	"context"
	"math"
	mrand "math/rand/v2"
	"slices"
	"time"

	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
)

// heartbeat is the body of kindHeartbeat.
type heartbeat struct {
	Seq     uint64 `cbor:"1,keyasint"`
	Payload []byte `cbor:"2,keyasint,omitempty"`
	Echo    uint64 `cbor:"3,keyasint,omitempty"` // last Seq received from the peer; 0 if none
	Held    int64  `cbor:"4,keyasint,omitempty"` // microseconds between receiving that Seq and sending this heartbeat
	Counter uint64 `cbor:"5,keyasint,omitempty"` // see Config.Counter
	// highest Seq that came from the peer's process on earlier links; only in the first heartbeat
	Earlier uint64 `cbor:"9,keyasint,omitempty"`
	Slack   uint8  `cbor:"11,keyasint,omitempty"` // in seconds; see localHealth.ownSlack

	// For the following fields, see watch.go.
	View      uint32 `cbor:"6,keyasint,omitempty"`  // hash of the IDs of the sender and its linked peers
	Late      []byte `cbor:"7,keyasint,omitempty"`  // concatenated IDs of the peers that the sender reports as late
	Missing   uint16 `cbor:"10,keyasint,omitempty"` // number of all peers that are overdue at the sender
	Unwatched bool   `cbor:"8,keyasint,omitempty"`  // the sender does not need every heartbeat of the receiver
}

// witnessQuery is the body of kindWitnessQuery. It asks the receiver, the witness, whether it still gets heartbeats
// from a peer.
type witnessQuery struct {
	ID []byte `cbor:"1,keyasint"`
}

// witnessReply is the body of kindWitnessReply.
type witnessReply struct {
	ID   []byte `cbor:"1,keyasint"`
	Hear bool   `cbor:"2,keyasint,omitempty"`
}

// maxLateness is how late the heartbeat loop may run before discountDelay compensates for the delay.
const maxLateness = 50 * time.Millisecond

// runHeartbeats sends heartbeats and runs the failure detector. The goroutine never blocks on anything else, so a gap
// in the loop means that this process was suspended, and says nothing about the peers.
func (m *Mesh) runHeartbeats(ctx context.Context) error {
	var payload []byte
	var wait time.Duration
	last := time.Now()
	due := last
	interval := HeartbeatInterval
	singleEnded := m.SingleGatewayEnded()
	timer := time.NewTimer(0)
	defer timer.Stop()
	defer m.singleMode.beat() // if the loop returns early, unblock installLink, which waits for the first heartbeat
	for {
		select {
		case <-timer.C:
		case <-m.witnessed:
		case <-m.beatNow:
			due = time.Time{}
		case <-singleEnded:
			singleEnded = nil
			due = time.Time{}
		case <-ctx.Done():
			return ctx.Err()
		}
		now := time.Now()
		// discount the longer interval of single-gateway mode
		switch gap := now.Sub(last) - (interval - HeartbeatInterval); {
		case gap > StallGap+m.health.slack():
			m.onStall(gap)
		case gap > StallGap:
			m.discountDelay(gap, now)
			m.confirmLinks()
			m.limitedLog.Warn("process is short of CPU time", "gap", gap)
		case gap > HeartbeatInterval+maxLateness:
			m.discountDelay(gap, now)
		}
		m.health.record(wait, now.Sub(last))
		last = now
		m.mu.Lock()
		m.lastTick = now
		m.mu.Unlock()
		if m.IsSingleGateway() {
			m.nextPayload() // there are no links, but Config.Heartbeat must still be called
			interval = loop.Until(loop.Period)
			wait = interval
			timer.Reset(wait)
			continue
		}
		round := !now.Before(due)
		interval = HeartbeatInterval
		if round {
			payload = m.nextPayload()
			m.singleMode.beat()
			due = now.Add(HeartbeatInterval)
		}
		plan, again := m.planHeartbeats(round, now)
		if m.sendHeartbeats(plan, m.heartbeatSeq.Load()+1, payload) {
			m.heartbeatSeq.Add(1)
		}
		wait = min(m.checkPeers(now), m.checkTrunks(ctx, now), again, due.Sub(now))
		m.checkUnlinked(ctx, now)
		m.observeAll()
		timer.Reset(max(wait, time.Millisecond))
	}
}

// HeartbeatNow sends the next heartbeat early, for use when its payload has changed. It does not block.
func (m *Mesh) HeartbeatNow() {
	loop.Wake(m.beatNow)
}

// nextPayload calls Config.Heartbeat.
func (m *Mesh) nextPayload() []byte {
	if m.cfg.Heartbeat == nil {
		return nil
	}
	payload := m.cfg.Heartbeat()
	if len(payload) > maxHeartbeat {
		m.log.Error("heartbeat payload is too long", "bytes", len(payload))
		return nil
	}
	return payload
}

// sendHeartbeats queues the planned heartbeats that are due, and reports whether there were any.
func (m *Mesh) sendHeartbeats(plan []plannedHeartbeat, seq uint64, payload []byte) (sent bool) {
	for _, b := range plan {
		l := b.link
		b.Seq = seq
		b.Payload = payload
		b.Counter = l.sentCounter
		b.Slack = m.health.announcedSlack()
		if m.cfg.Counter != nil {
			b.Counter = m.cfg.Counter(l.id)
		}
		if b.due || b.Counter != l.sentCounter || b.Slack != l.sentSlack {
			l.putHeartbeat(b.heartbeat)
			l.sentCounter = b.Counter
			l.sentSlack = b.Slack
			sent = true
		}
	}
	return sent
}

// links returns the links of all linked peers.
func (m *Mesh) links() []*link {
	m.mu.Lock()
	defer m.mu.Unlock()
	list := make([]*link, 0, len(m.peers))
	for _, p := range m.peers {
		if p.link != nil {
			list = append(list, p.link)
		}
	}
	return list
}

// linkTo returns the link to id, or nil if there is none.
func (m *Mesh) linkTo(id gateway.ID) *link {
	m.mu.Lock()
	defer m.mu.Unlock()
	if p := m.peers[id]; p != nil {
		return p.link
	}
	return nil
}

// onStall closes all links after a gap in the heartbeat loop, because the peers may have declared this gateway down
// meanwhile.
func (m *Mesh) onStall(gap time.Duration) {
	m.mu.Lock()
	m.queueOwnEvent(Event{Kind: Stalled, Gap: gap})
	m.mu.Unlock()
	m.log.Warn("process was suspended", "gap", gap)
	m.Relink()
}

// confirmLinks is onStall for a gap that exceeds StallGap by no more than the slack. The peers have probably waited,
// and new links would cost the handshakes that cause the next gap. So each link stays, but refuses calls until the
// peer has echoed a heartbeat from after the gap. The echo follows all calls that were made during the gap. It also
// proves that the peer has not declared this gateway down, which would have closed the link.
func (m *Mesh) confirmLinks() {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, p := range m.peers {
		if p.link != nil {
			p.link.awaitedEcho = m.heartbeatSeq.Load() + 1
			m.observe(Changed, p)
		}
	}
}

// Relink closes all links, which are then established again with new keys. So every peer gets another Synced event, or
// a Down event. Relink does not block.
func (m *Mesh) Relink() {
	m.mu.Lock()
	var links []*link
	for _, p := range m.peers {
		p.lastHeard = time.Now()
		p.askedAt = time.Time{}
		if p.link != nil {
			links = append(links, p.link)
		}
	}
	m.mu.Unlock()
	closeLinks(links, errStalled)
}

// queueOwnEvent queues an event about this gateway. The caller holds m.mu.
func (m *Mesh) queueOwnEvent(e Event) {
	if m.cfg.Events != nil {
		m.events = append(m.events, e)
		loop.Wake(m.eventsReady)
	}
}

// maxSeq bounds heartbeat.Earlier, so that Seq never wraps around.
const maxSeq = 1 << 62

// checkEarlier reports Restored if a peer has received a heartbeat that this process has not sent yet. The caller holds
// m.mu.
func (m *Mesh) checkEarlier(seq uint64) {
	if seq > m.heartbeatSeq.Load()+1 && seq < maxSeq {
		m.heartbeatSeq.Store(seq + 1) // so that the other peers cause no further event
		m.queueOwnEvent(Event{Kind: Restored})
	}
}

// discountDelay advances lastHeard of all peers, so that a delay of this process is not mistaken for silence of the
// peers.
func (m *Mesh) discountDelay(late time.Duration, now time.Time) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, p := range m.peers {
		p.lastHeard = p.lastHeard.Add(late)
		if p.lastHeard.After(now) {
			p.lastHeard = now
		}
		m.observe(Changed, p) // before Config.Heartbeat runs
	}
}

// checkPeers runs the failure detector on all peers that are up, and returns when to run it again.
func (m *Mesh) checkPeers(now time.Time) time.Duration {
	wait := HeartbeatInterval
	var gone []gateway.ID
	var dead []*link
	m.mu.Lock()
	for _, p := range m.peers {
		if !p.up || p.unwatched || m.leaving { // after our goodbye, even live peers stop sending heartbeats
			continue
		}
		silence := min(now.Sub(p.lastHeard), now.Sub(p.trunkAnswered))
		if left := max(suspectAfter(p.rtt)-silence, p.spared.Sub(now)) + m.slackFor(p); left > 0 {
			p.askedAt = time.Time{}
			wait = min(wait, left)
			continue
		}
		f, again := evaluatePeer(m.gatherEvidence(p, now))
		switch f {
		case peerAlive:
		case peerSuspected:
			m.askWitnesses(p, now)
		case peerDisputed:
			m.askFurtherWitnesses(p, now)
		case peerLinkBroken:
			if l := p.link; l != nil {
				dead = append(dead, l)
			}
		case peerDead:
			gone = append(gone, p.id)
			if l := m.setGone(p, Down); l != nil {
				dead = append(dead, l)
			}
		}
		wait = min(wait, again)
	}
	m.mu.Unlock()
	closeLinks(dead, errPeerGone)
	for _, id := range gone {
		m.log.Info("peer gone", "peer", id, "state", Down, "why", "silent")
	}
	return wait
}

// slackFor returns the slack of this gateway or of the peer, whichever is greater. A refused connection is no effect of
// load, so it leaves the peer none. The caller holds m.mu.
func (m *Mesh) slackFor(p *peer) time.Duration {
	if p.hostRefused {
		return 0
	}
	return max(m.health.slack(), p.slack)
}

// askWitnesses asks up to maxWitnesses peers whether they still receive the heartbeats of a suspected peer. The caller
// holds m.mu.
func (m *Mesh) askWitnesses(suspect *peer, now time.Time) {
	var witnesses []*peer
	for _, p := range m.peers {
		if p != suspect && p.canWitness(now) {
			witnesses = append(witnesses, p)
		}
	}
	// The suspect's watchers precede it in the ring. They know best when it last ran, which the fence relies on.
	slices.SortFunc(witnesses, func(a, b *peer) int { return b.id.Compare(a.id) })
	first := max(0, slices.IndexFunc(witnesses, func(p *peer) bool { return p.id.Compare(suspect.id) < 0 }))
	witnesses = slices.Concat(witnesses[first:], witnesses[:first])
	others := witnesses[min(ringWatched, len(witnesses)):]
	mrand.Shuffle(len(others), func(i, j int) { others[i], others[j] = others[j], others[i] })
	slices.SortStableFunc(others, func(a, b *peer) int {
		return cmp.Compare(a.witnessRank(suspect, now), b.witnessRank(suspect, now))
	})
	suspect.askedAt = now
	suspect.asked = nil
	suspect.replies = map[gateway.ID]bool{}
	suspect.ask(witnesses)
}

// askFurtherWitnesses asks the nearest peers that may still hear a suspected peer. The caller holds m.mu.
func (m *Mesh) askFurtherWitnesses(suspect *peer, now time.Time) {
	var witnesses []*peer
	for _, p := range m.peers {
		if p.mayStillHear(suspect, now) {
			witnesses = append(witnesses, p)
		}
	}
	slices.SortFunc(witnesses, func(a, b *peer) int { return cmp.Or(cmp.Compare(a.rtt, b.rtt), a.id.Compare(b.id)) })
	suspect.ask(witnesses)
}

// ask sends a query about p to the first maxWitnesses witnesses, except those that have already been asked.
func (p *peer) ask(witnesses []*peer) {
	for _, w := range atMost(maxWitnesses, witnesses) {
		if !slices.Contains(p.asked, w.id) {
			p.asked = append(p.asked, w.id)
			_ = w.link.put(encode(kindWitnessQuery, witnessQuery{p.id[:]})) // a full queue means no answer
		}
	}
}

// mayStillHear reports whether p lists a suspected peer as its neighbor, has not answered, and can answer in time.
// After a death, all gateways remove that neighbor at about the time at which they ask their first witnesses.
func (p *peer) mayStillHear(suspect *peer, now time.Time) bool {
	if _, answered := suspect.replies[p.id]; answered || p.link == nil {
		return false
	}
	return p.link.neighbors.has(suspect.id) && p.rtt < witnessTimeout && (p.unwatched || p.isFresh(now))
}

// witnessRank orders witnesses. The more likely p is to hear a suspected peer and to say so in time, the lower its rank.
func (p *peer) witnessRank(suspect *peer, now time.Time) int {
	switch {
	case suspect.replies[p.id]:
		return -1
	case p.rtt >= witnessTimeout:
		return math.MaxInt
	case p.isFresh(now):
		return 2 * p.link.theirs.missing
	case p.unwatched: // its count is unknown, so it ranks between those that miss no peer and those that miss one
		return 1
	}
	return math.MaxInt
}

// canWitness reports whether p is linked and not suspected.
func (p *peer) canWitness(now time.Time) bool {
	return p.link != nil && (p.unwatched || now.Sub(p.lastHeard) < suspectAfter(p.rtt)+p.link.mesh.slackFor(p))
}

// isFresh reports whether p is linked and has sent a heartbeat recently.
func (p *peer) isFresh(now time.Time) bool {
	return p.link != nil && !p.presumed && now.Sub(p.lastHeard) < freshHeartbeat+p.rtt
}

// gatherEvidence collects the input of evaluatePeer. The caller holds m.mu.
func (m *Mesh) gatherEvidence(p *peer, now time.Time) evidence {
	e := evidence{
		silence: now.Sub(p.lastHeard) - m.slackFor(p),
		rtt:     p.rtt,
		linked:  p.link != nil,
		late:    m.watch.late,
		asked:   !p.askedAt.IsZero(),
	}
	if e.asked {
		e.waited = now.Sub(p.askedAt)
	}
	for _, w := range m.peers {
		if w == p || !w.canWitness(now) {
			if w != p && w.up {
				e.othersSilent++
			}
			continue
		}
		e.witnesses++
		if w.mayStillHear(p, now) {
			e.mayHear++
		}
		if hear, ok := p.replies[w.id]; ok && e.asked {
			if hear {
				e.heardBy++
			} else {
				e.missedBy++
			}
		}
	}
	return e
}

// onWitnessQuery answers whether this gateway receives heartbeats from the queried peer.
func (m *Mesh) onWitnessQuery(l *link, body []byte) error {
	var q witnessQuery
	if err := decode(body, &q); err != nil {
		return err
	}
	if len(q.ID) != len(gateway.ID{}) {
		return errFrame
	}
	m.mu.Lock()
	p := m.peers[gateway.ID(q.ID)]
	hear := p != nil && p.isFresh(time.Now())
	m.mu.Unlock()
	_ = l.put(encode(kindWitnessReply, witnessReply{q.ID, hear}))
	return nil
}

// onWitnessReply records the answer of a witness.
func (m *Mesh) onWitnessReply(l *link, body []byte) error {
	var t witnessReply
	if err := decode(body, &t); err != nil {
		return err
	}
	if len(t.ID) != len(gateway.ID{}) {
		return errFrame
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if p := m.peers[gateway.ID(t.ID)]; p != nil && !p.askedAt.IsZero() {
		p.replies[l.id] = t.Hear
		loop.Wake(m.witnessed)
	}
	return nil
}

// onHeartbeat records a heartbeat of a peer.
func (m *Mesh) onHeartbeat(l *link, body []byte) error {
	var b heartbeat
	if err := decode(body, &b); err != nil {
		return err
	}
	if len(b.Payload) > maxHeartbeat || len(b.Late) > ringWatched*len(gateway.ID{}) ||
		len(b.Late)%len(gateway.ID{}) != 0 {
		return errFrame
	}
	now := time.Now()
	m.mu.Lock()
	defer m.mu.Unlock()
	p := m.peers[l.id]
	if p == nil || p.link != l {
		return nil // once the peer is declared down, the link must echo no further heartbeat; see confirmLinks
	}
	rtt, measured := l.onHeartbeat(b, now)
	p.lastHeard = now
	p.heartbeatAt = now
	p.heartbeat = b.Payload
	p.counter = b.Counter
	p.presumed = false
	p.spared = time.Time{}
	l.heard = true
	p.heartbeatSeq = max(p.heartbeatSeq, b.Seq)
	p.slack = min(time.Duration(b.Slack)*time.Second, MaxSlack)
	m.checkEarlier(b.Earlier)
	if l.awaitedEcho != 0 && b.Echo >= l.awaitedEcho {
		l.awaitedEcho = 0
		m.queueEvent(Confirmed, p)
	}
	m.onWatchFields(p, b, now)
	if measured {
		p.rtt = smooth(p.rtt, rtt)
		p.distance.add(rtt, now)
	}
	if len(b.Payload) > 0 {
		m.queueEvent(Heartbeat, p)
	}
	return nil
}

// smooth updates a smoothed round-trip time with weight 1/8 (RFC 6298 section 2).
func smooth(old, sample time.Duration) time.Duration {
	if old == 0 {
		return sample
	}
	return old + (sample-old)/8
}

// Timing of the failure detector.
const (
	HeartbeatInterval = 200 * time.Millisecond
	MinSuspectAfter   = 600 * time.Millisecond // three heartbeats
	suspectRTTs       = 4
	freshHeartbeat    = 2 * HeartbeatInterval // a peer with a heartbeat this recent is certainly alive
	manySilentGrace   = 2 * HeartbeatInterval // extra wait when many or all peers are silent: the fault may be local
	maxWitnesses      = 2 * ringWatched
	witnessTimeout    = 200 * time.Millisecond
	witnessRetry      = 500 * time.Millisecond
	relinkAfter       = 2 * time.Second // redial if our link is silent but witnesses still reach the peer
	StallGap          = time.Second     // a longer gap in the heartbeat loop means suspension or severe overload
)

// suspectAfter returns the time without heartbeats after which a peer is suspected.
func suspectAfter(rtt time.Duration) time.Duration { return max(MinSuspectAfter, suspectRTTs*rtt) }

// evidence is the failure detector's input for one peer that is up.
type evidence struct {
	silence      time.Duration // time since the peer's last heartbeat, less Mesh.slackFor
	late         int           // number of all peers whose heartbeats are late
	rtt          time.Duration
	linked       bool
	asked        bool          // witnesses were asked
	waited       time.Duration // time since the witnesses were asked
	witnesses    int           // number of other peers that are linked and not suspected
	othersSilent int           // number of other peers that are up and suspected
	heardBy      int           // number of witnesses that receive the peer's heartbeats
	missedBy     int           // number of witnesses that do not receive the peer's heartbeats
	mayHear      int           // number of witnesses that have not answered, and list the peer as a neighbor
}

// peerState is the result of evaluatePeer.
type peerState uint8

const (
	peerAlive      peerState = iota
	peerSuspected            // silent: ask the witnesses
	peerDisputed             // the witnesses do not hear it, but other peers may: ask those peers
	peerLinkBroken           // alive, but our link to it is dead
	peerDead
)

// evaluatePeer returns the state of a peer and when to evaluate it again. Like SWIM (Das et al., 2002), it queries
// other members, the witnesses, before it declares a peer dead.
func evaluatePeer(e evidence) (peerState, time.Duration) {
	window := suspectAfter(e.rtt)
	if (e.witnesses == 0 && e.othersSilent > 0) || e.late >= ringWatched {
		window += manySilentGrace
	}
	switch {
	case e.silence < window:
		return peerAlive, window - e.silence
	case e.witnesses == 0:
		return peerDead, 0
	case !e.asked:
		return peerSuspected, witnessTimeout
	case e.heardBy > 0:
		switch {
		case e.linked && e.silence >= relinkAfter:
			return peerLinkBroken, witnessRetry
		case e.waited >= witnessRetry:
			return peerSuspected, witnessTimeout
		}
		return peerAlive, witnessRetry - e.waited
	case e.waited >= witnessTimeout:
		return peerDead, 0
	case e.missedBy < min(e.witnesses, maxWitnesses):
		return peerAlive, witnessTimeout - e.waited
	case e.mayHear > 0:
		return peerDisputed, witnessTimeout - e.waited
	}
	return peerDead, 0
}
