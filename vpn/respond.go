package vpn

import (
	"errors"
)

// Reasons to ignore an initiation.
var (
	errStale       = errors.New("timestamp is not newer than the last one")
	errTooFrequent = errors.New("initiations come too fast")
	errDead        = errors.New("session was dropped meanwhile")
)

// handleInitiation answers an initiation or steers it to another gateway. The cheapest checks come first: one X25519 decrypts
// it, and at most one more authenticates the device. Only then come Config.Steer and the three X25519 operations of the
// response.
func (g *Gateway) handleInitiation(d *handshakeMessage) {
	m := d.message()
	id := g.identities.of(m)
	in, err := id.openInitiation(m)
	if err != nil {
		g.count.badHandshake.Add(1)
		return
	}
	generation := g.generation.Load()
	device, ok := g.cfg.Lookup(in.device)
	if !ok {
		g.count.unknownDevice.Add(1)
		return
	}
	p, err := g.authenticate(id, in, device)
	if err != nil {
		g.refreshIfChanged(in.device, generation)
		g.countRefused(err)
		if errors.Is(err, errStale) && g.cfg.Stale != nil {
			g.cfg.Stale(device, TimeOf(in.verified))
		}
		return
	}
	from := newEndpoint(d.from)
	if !d.injected && !g.cfg.Steer(in.device, from.route(), m) {
		g.count.initiationsSteered.Add(1)
		p.mu.Lock()
		g.staticSecrets.put(p)
		p.mu.Unlock()
		if g.staticSecrets.noteSteered(in.device, g.now()) { // at most once a second: steering records no timestamp, so replays get here too
			g.handshakes.authentic()
		}
		g.refreshIfChanged(in.device, generation)
		return
	}
	if !d.injected {
		g.handshakes.authentic()
	}
	if g.fenced() { // an initiation that cannot be answered must not use up its timestamp
		g.count.fenced.Add(1)
		return
	}
	p, response, err := g.acceptInitiation(id, in, p, device, from)
	g.refreshIfChanged(in.device, generation)
	if err != nil {
		g.countRefused(err)
		return
	}
	p.rxBytes.Add(uint64(len(m)))
	g.sendResponse(p, response, from)
	var port uint16
	if d.injected && (from.via == nil || from.direct != nil) {
		port = from.addr.Port()
	}
	g.responded(p, port)
}

// countRefused counts an initiation that is not answered.
func (g *Gateway) countRefused(err error) {
	switch {
	case errors.Is(err, errStale):
		g.count.staleTimestamp.Add(1)
	case errors.Is(err, errTooFrequent):
		g.count.tooFrequent.Add(1)
	case errors.Is(err, errHandshake), errors.Is(err, errLowOrder):
		g.count.badHandshake.Add(1)
	default:
		g.cfg.Log.Debug("answer initiation", "error", err)
	}
}

// authenticate verifies that an initiation comes from the device it names, and refuses replays and floods. It returns the
// device's peer without recording the initiation. If there is no peer, it returns a new, unpublished one, which costs one
// X25519.
func (g *Gateway) authenticate(id *clusterIdentity, in *incoming, d Device) (p *peer, err error) {
	if p = g.peer(d.Key); p == nil {
		if p, err = g.newPeer(d, id); err != nil {
			return nil, err
		}
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.dead.Load() {
		return nil, errDead
	}
	if err = p.ensureSecret(id); err != nil {
		return p, err
	}
	if in.verified, err = in.openTimestamp(&p.secret); err == nil {
		err = p.checkTimestamp(in.verified, d, g.now())
	}
	if err != nil {
		g.staticSecrets.put(p)
	}
	return p, err
}

// acceptInitiation creates the keys and the response for an authenticated device.
func (g *Gateway) acceptInitiation(id *clusterIdentity, in *incoming, p *peer, d Device, from *endpoint) (_ *peer, response []byte, err error) {
	live := g.addPeer(p)
	if live != p { // another worker has answered another initiation of the device
		return nil, nil, errTooFrequent
	}
	psk, err := g.recordTimestamp(p, id, in.verified, d)
	if err != nil {
		return nil, nil, err
	}
	local, err := g.indices.reserve()
	if err != nil {
		return nil, nil, err
	}
	unanswered := *in
	m, k, err := in.respond(p.key, &psk, local)
	clear(psk[:])
	if err != nil {
		g.indices.release(local)
		return nil, nil, err
	}
	if err := g.installNext(p, unanswered, newKeypair(p, id, &k, g.now(), false), m[:], from); err != nil {
		return nil, nil, err
	}
	return p, m[:], nil
}

// sendResponse sends a response unless the session was dropped meanwhile.
func (g *Gateway) sendResponse(p *peer, m []byte, to *endpoint) {
	if p.dead.Load() || !g.sendHandshake(p, m, to) {
		return
	}
	g.count.responsesSent.Add(1)
	p.txBytes.Add(responseSize)
	p.timers.anySent()
}

// recordTimestamp records an initiation's timestamp, so that neither this initiation nor an older one is accepted again.
func (g *Gateway) recordTimestamp(p *peer, id *clusterIdentity, ts Timestamp, d Device) (psk Key, err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.dead.Load() {
		return psk, errDead
	}
	g.applyDevice(p, d)
	now := g.now()
	if err := p.checkTimestamp(ts, d, now); err != nil {
		return psk, err
	}
	if id == g.identities.current() {
		p.noteAnswered(ts)
	} else {
		p.noteUnconfirmed(ts) // see SetClusterKeys
	}
	p.lastInitiation = now
	return p.psk, nil
}

// installNext makes kp the next keypair and completes the response m with its macs.
func (g *Gateway) installNext(p *peer, in incoming, kp *keypair, m []byte, from *endpoint) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.dead.Load() || p.lastAnswered() != in.verified || kp.identity.retired.Load() {
		g.eraseKeypairs(kp)
		return errDead
	}
	g.putMACs(p, m)
	retired := p.install(kp)
	p.nextTimestamp, p.response = in.verified, &unconfirmedResponse{initiation: in}
	g.eraseAlternates(p)
	p.timers.repeat.Store(0)
	g.indices.put(kp)
	g.eraseKeypairs(retired[:]...)
	p.sentHandshake.Store(int64(kp.created))
	p.timers.anyReceived()
	erase := kp.created + eraseAfter
	p.timers.erase.Store(int64(erase))
	g.schedule.at(p, g.eraseAt(kp.created+RejectAfterTime))
	e := p.event(Answered, g.cfg.Now())
	e.setRoute(from)
	e.Initiator = false
	g.events.put(&queuedEvent{Event: e})
	return nil
}

// confirmKeypair makes the next keypair the current one: a packet under it proves that the device has the keys.
func (g *Gateway) confirmKeypair(kp *keypair, from *endpoint) {
	p := kp.peer
	if p.trunk != nil {
		g.confirmTrunk(kp)
		return
	}
	if !kp.imported.Load() {
		g.sendLastKeepalive(p, from)
	}
	p.mu.Lock()
	if !p.dead.Load() && kp.imported.Load() {
		g.confirmTakeover(p, kp, from)
	}
	g.chooseAlternate(p, kp)
	if p.dead.Load() || p.next != kp {
		p.mu.Unlock()
		return
	}
	if p.current.Load() == nil {
		g.confirmed.Add(1)
	}
	g.eraseKeypairs(p.promote(kp))
	p.confirmTimestamp(p.nextTimestamp)
	g.markConfirmed(p, from)
	staged := g.takeStaged(p)
	p.mu.Unlock()
	g.sendStaged(p, staged)
}

// markConfirmed records that the device has the current keys and is at address from, and reports Confirmed. Called with p.mu
// held.
func (g *Gateway) markConfirmed(p *peer, from *endpoint) {
	g.setEndpoint(p, from)
	p.timers.complete()
	p.attempts, p.target, p.candidate = 0, nil, nil
	g.unpausePeer(p)
	p.timers.renew.Store(0)
	g.schedulePersistent(p, g.now())
	p.established = true
	p.handshake = g.cfg.Now()
	if p.since.IsZero() {
		p.since = p.handshake
	}
	g.route(p)
	g.count.confirmed.Add(1)
	current := p.current.Load()
	current.unreported.Store(true)
	g.events.put(&queuedEvent{Event: p.event(Confirmed, p.handshake), keys: current})
	p.roamedEvent = nil // later address changes are reported after this event
}

// endpointChanged handles a message under kp whose source is not the confirmed address. If another gateway received the message
// (injected), a NAT may block this gateway from that source. The address is then kept, and a keepalive brings the device back.
func (g *Gateway) endpointChanged(kp *keypair, from *endpoint, injected bool) {
	p := kp.peer
	at := p.endpoint.Load()
	injected = injected && at != nil
	switch {
	case injected && at.addr == from.addr:
	case kp.imported.Load():
		g.noteCandidate(p, from)
	case !injected:
		g.roam(p, from)
	}
	if injected && at.addr != from.addr {
		g.sendKeepalive(p)
	}
}

// roam sets the device's address to the source of a packet under confirmed keys. If an Initiate handshake is in progress to
// another address, it restarts at the new address.
func (g *Gateway) roam(p *peer, from *endpoint) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if old := p.endpoint.Load(); p.target != nil && old != nil && old.addr != from.addr && !p.target.leadsTo(from.addr) {
		p.target = nil
		p.sentHandshake.Store(0)
		defer g.requestHandshake(p, g.now())
	}
	g.moveEndpoint(p, from)
}

// noteCandidate is like roam, for imported keys. The message may be a replay of one sent to the former gateway, so the new
// address is only a candidate, and a handshake is started that goes there too. A device uses the imported keys until it receives
// a message under the new keys, and may roam just before that.
func (g *Gateway) noteCandidate(p *peer, from *endpoint) {
	p.mu.Lock()
	defer p.mu.Unlock()
	old, current := p.endpoint.Load(), p.current.Load()
	switch {
	case p.dead.Load():
	case old == nil || old.leadsTo(from.addr):
		g.moveEndpoint(p, from)
	case current == nil || !current.imported.Load() && current.opener.hasAccepted(): // a message under older keys is late, or a replay
	default:
		g.initiateToCandidate(p, from)
	}
}
