package vpn

import (
	"sync"
	"time"
)

// pendingHandshakes maps our receiver index to the peer whose response is awaited.
type pendingHandshakes struct {
	mu    sync.Mutex // guards the field below
	peers map[uint32]*peer
}

func (h *pendingHandshakes) put(index uint32, p *peer) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.peers == nil {
		h.peers = make(map[uint32]*peer)
	}
	h.peers[index] = p
}

func (h *pendingHandshakes) get(index uint32) *peer {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.peers[index]
}

func (h *pendingHandshakes) remove(index uint32) {
	h.mu.Lock()
	defer h.mu.Unlock()
	delete(h.peers, index)
}

// initiate creates and sends an initiation.
func (g *Gateway) initiate(q initiationRequest) {
	if q.peer != nil && q.peer.trunk != nil {
		g.initiateTrunk(q.peer)
		return
	}
	if q.peer != nil && (q.peer.dead.Load() || g.fenced()) {
		g.retrySoon(q.peer)
		return
	}
	generation := g.generation.Load()
	d, ok := g.cfg.Lookup(q.key)
	if !ok {
		g.count.unknownDevice.Add(1)
		g.Drop(q.key)
		return
	}
	p, err := g.peerToInitiate(q, d)
	if err != nil {
		g.initiations.cancel(q.key)
		g.cfg.Log.Debug("initiate", "error", err)
		return
	}
	to, begun := g.beginInitiation(p, q, d)
	g.refreshIfChanged(q.key, generation)
	if !begun {
		return
	}
	if g.fenced() {
		g.retrySoon(p)
		return
	}
	m, e, err := g.makeInitiation(p, to[0])
	if err != nil {
		g.cfg.Log.Debug("make initiation", "error", err)
		g.retrySoon(p)
		return
	}
	g.cfg.Notify(e)
	if p.dead.Load() { // dropped meanwhile
		return
	}
	if !g.sendInitiation(p, m[:], to) {
		g.retrySoon(p)
		return
	}
	p.timers.anySent()
	g.initiateUnderOtherKeys(p, q, to)
}

// sendInitiation sends an initiation to each endpoint, and reports whether any copy was sent.
func (g *Gateway) sendInitiation(p *peer, m []byte, to []*endpoint) (sent bool) {
	for _, e := range to {
		if g.sendHandshake(p, m, e) {
			g.count.initiationsSent.Add(1)
			p.txBytes.Add(initiationSize)
			sent = true
		}
	}
	return sent
}

// peerToInitiate returns the device's peer, and creates it if necessary for an Initiate request.
func (g *Gateway) peerToInitiate(q initiationRequest, d Device) (*peer, error) {
	if q.peer != nil {
		return q.peer, nil
	}
	if p := g.peer(q.key); p != nil && !p.dead.Load() {
		return p, nil
	}
	p, err := g.newPeer(d, g.identities.current())
	if err != nil {
		return nil, err
	}
	return g.addPeer(p), nil
}

// beginInitiation decides whether an initiation is sent now, and where to, and schedules its retransmission. If ok, the
// caller must send it or call retrySoon.
func (g *Gateway) beginInitiation(p *peer, q initiationRequest, d Device) (to []*endpoint, ok bool) {
	now := g.now()
	p.mu.Lock()
	defer p.mu.Unlock()
	if q.peer != nil {
		defer p.queued.Store(false) // after the retransmission was scheduled
	}
	wanted := q.call == nil || g.initiations.begin(q)
	if p.dead.Load() {
		return nil, false
	}
	if !wanted {
		g.schedule.at(p, now) // p may have been created only for this request: let the timer remove it
		return nil, false
	}
	if p.paused.Load() { // Pause was called after Initiate
		return nil, false
	}
	// A device that has received an initiation sends its packets here, but its response may be lost. So a retransmission is sent
	// even when a new handshake is not allowed.
	if q.target == nil && p.target == nil && !q.retry && !g.mayInitiate(p, now) {
		return nil, false
	}
	g.applyDevice(p, d)
	sent := time.Duration(p.sentHandshake.Load())
	recent := sent != 0 && now-sent < RekeyTimeout
	if recent && (q.target == nil || p.target != nil && p.target.route() == q.target.route()) {
		g.retryAfterTimeout(p, q, sent)
		return nil, false
	}
	if q.target != nil {
		p.target, p.established = q.target, true
		g.route(p)
	}
	q.resetAttempts(p)
	if to = p.destinations(); len(to) == 0 {
		return nil, false
	}
	p.sentHandshake.Store(int64(now)) // before sending, so that no other handshake is requested meanwhile
	at := now + RekeyTimeout + jitter()
	p.timers.retransmit.Store(int64(at))
	g.schedule.at(p, at)
	return to, true
}

// resetAttempts resets the retransmission count for a new handshake. Called with p.mu held.
func (q initiationRequest) resetAttempts(p *peer) {
	if q.once {
		p.attempts = maxAttempts
	} else if !q.retry {
		p.attempts = 0
	}
}

// retryAfterTimeout schedules a retransmission if a handshake is needed and none is scheduled. It is due RekeyTimeout after our
// last initiation or response. Called with p.mu held.
func (g *Gateway) retryAfterTimeout(p *peer, q initiationRequest, sent time.Duration) {
	if p.timers.retransmit.Load() != 0 || !q.retry && q.target == nil && len(p.staged) == 0 {
		return
	}
	q.resetAttempts(p)
	at := sent + RekeyTimeout + jitter()
	p.timers.retransmit.Store(int64(at))
	g.schedule.at(p, at)
}

// retrySoon reschedules an initiation that the send deadline blocked, unless p has been paused. This does not count as an
// attempt, because nothing was sent.
func (g *Gateway) retrySoon(p *peer) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.dead.Load() {
		return
	}
	p.queued.Store(false)
	if p.paused.Load() {
		return
	}
	p.attempts = max(p.attempts-1, 0)
	p.sentHandshake.Store(0)
	at := g.now() + fenceRetry
	p.timers.retransmit.Store(int64(at))
	g.schedule.at(p, at)
}

// makeInitiation creates the next initiation to p and registers p for the response. The event reports the timestamp.
func (g *Gateway) makeInitiation(p *peer, to *endpoint) ([initiationSize]byte, Event, error) {
	return g.makeDatedInitiation(p, to, g.cfg.Now())
}

// makeDatedInitiation is like makeInitiation with a given timestamp. If date is not after the last timestamp sent, the next
// possible timestamp is used.
func (g *Gateway) makeDatedInitiation(p *peer, to *endpoint, date time.Time) (m [initiationSize]byte, e Event, err error) {
	local, err := g.indices.reserve()
	if err != nil {
		return m, e, err
	}
	p.mu.Lock()
	ts, ok := nextSent(date, p.sent)
	if !ok || p.dead.Load() {
		p.mu.Unlock()
		g.indices.release(local)
		return m, e, errDead
	}
	id := g.likelyIdentity(p)
	if err := p.ensureSecret(id); err != nil {
		p.mu.Unlock()
		g.indices.release(local)
		return m, e, err
	}
	p.sent = ts
	secret := p.secret
	p.mu.Unlock()

	m, out, err := id.initiate(p.staticKey, &secret, local, ts)
	clear(secret[:])
	if err != nil {
		g.indices.release(local)
		return m, e, err
	}

	p.mu.Lock()
	defer p.mu.Unlock()
	if p.dead.Load() || p.paused.Load() {
		out.erase()
		g.indices.release(local)
		return m, e, errDead
	}
	g.cancelHandshake(p)
	out.created = g.now()
	p.pending = out
	g.pending.put(local, p)
	g.putMACs(p, m[:])
	e = p.event(Initiating, g.cfg.Now())
	e.setRoute(to)
	e.Initiator = true
	return m, e, nil
}

// cancelHandshake discards our pending handshake with p, if any. Called with p.mu held.
func (g *Gateway) cancelHandshake(p *peer) {
	if p.pending != nil {
		g.pending.remove(p.pending.local)
		g.indices.release(p.pending.local)
		p.pending.eraseAll()
		p.pending = nil
	}
}

// handleResponse completes a handshake that we initiated. The response's source becomes the device's address.
func (g *Gateway) handleResponse(m []byte, from *endpoint) {
	p := g.pending.get(le.Uint32(m[8:]))
	if p == nil || p.trunk != nil {
		g.count.badHandshake.Add(1)
		return
	}
	id := g.identities.of(m)
	p.mu.Lock()
	out := p.pending
	if out.under(id) == nil || out.local != le.Uint32(m[8:]) || out.timedOut(g.now()) {
		p.mu.Unlock()
		g.count.badHandshake.Add(1)
		return
	}
	state, psk := *out.under(id), p.psk
	p.mu.Unlock()

	k, err := id.finish(state, &psk, m)
	state.erase()
	clear(psk[:])
	if err != nil {
		g.count.badHandshake.Add(1)
		return
	}
	g.sendLastKeepalive(p, from)
	g.complete(p, out, newKeypair(p, id, &k, g.now(), true), from)
}

// complete installs the keypair of our handshake as the current keypair and sends at once, because the device must not send
// before it has received a message under the new keys (whitepaper §5.4.5).
func (g *Gateway) complete(p *peer, out *outgoing, kp *keypair, from *endpoint) {
	p.mu.Lock()
	if p.dead.Load() || p.pending != out || kp.identity.retired.Load() {
		p.mu.Unlock()
		kp.erase() // its index belongs to out
		return
	}
	g.pending.remove(out.local)
	out.eraseAll()
	p.pending = nil
	if p.current.Load() == nil {
		g.confirmed.Add(1)
	}
	retired := p.install(kp)
	g.indices.put(kp)
	g.eraseKeypairs(retired[:]...)
	p.timers.anyReceived()
	p.heard.Store(int64(kp.created))
	erase := kp.created + eraseAfter
	p.timers.erase.Store(int64(erase))
	g.schedule.at(p, g.eraseAt(kp.created+RejectAfterTime))
	p.rxBytes.Add(responseSize)
	g.count.responsesReceived.Add(1)
	g.markConfirmed(p, from)
	staged := g.takeStaged(p)
	p.mu.Unlock()
	if len(staged) > 0 {
		g.sendStaged(p, staged)
	} else {
		g.sendKeepalive(p)
	}
}
