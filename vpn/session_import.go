package vpn

import (
	"math/rand/v2"
	"time"
)

// New keys are made 1 to 3 s after a takeover, or later if there were too many takeovers at once.
const (
	minRenewal    = time.Second
	renewalJitter = 2 * time.Second
	renewalRate   = 500 // per second
)

// TakeOver activates a device's imported session: from now on this gateway encrypts and decrypts under its keys. Call it after
// the cluster has recorded this gateway as the owner. The device is sent an empty message under each key, which makes it send
// its packets here. New keys follow within seconds.
//
// to is the route to the device; if it has no address, the export's address is used. If a session already exists, the newest
// keys are used for sending. TakeOver calls Lookup but does not block otherwise. It returns ErrNoSession if there is no usable
// import or the device is no longer enrolled; the caller must then fall back to Initiate. The first message from the device is
// reported as Confirmed with Imported set.
func (g *Gateway) TakeOver(k Key, to Route) error {
	h := g.imports.take(k)
	if h == nil {
		return ErrNoSession
	}
	defer h.erase()
	generation := g.generation.Load()
	d, ok := g.cfg.Lookup(k)
	if !ok {
		return ErrNoSession
	}
	p := g.peer(k)
	if p == nil {
		p = g.addPeer(g.newTakenOverPeer(d))
	}
	if !g.useImport(p, d, h, to) {
		return ErrNoSession
	}
	g.count.takenOver.Add(1)
	g.refreshIfChanged(k, generation)
	g.announceTakeover(p)
	return nil
}

// newTakenOverPeer creates a peer, and defers the X25519 for the static shared secret to its first handshake.
func (g *Gateway) newTakenOverPeer(d Device) *peer {
	p := &peer{staticKey: newStaticKey(d.Key)}
	p.setDevice(d)
	return p
}

// useImport adds the keys of an import to p and reports whether one of them can be used now.
func (g *Gateway) useImport(p *peer, d Device, h *importedSession, to Route) bool {
	now := g.now()
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.dead.Load() || h.identity.retired.Load() {
		return false
	}
	g.applyDevice(p, d)
	p.mergeReceived(0, h.received) // an export may be older than any reset
	p.sent = later(p.sent, h.sent)
	had := p.current.Load() != nil
	usable := false
	for i := range h.pairs[:h.n] {
		usable = g.useImportedKeypair(p, h.identity, &h.pairs[i], h.created[i], now) || usable
	}
	current := p.current.Load()
	if !had && current != nil {
		g.confirmed.Add(1)
	}
	if !usable || current.expired(now) {
		g.schedule.at(p, now) // p may have been created only for this takeover: let the timer remove it
		return false
	}
	g.setTakenOverEndpoint(p, h, to)
	g.unpausePeer(p)
	p.established = true
	p.heard.Store(int64(now))
	g.schedulePersistent(p, now)
	p.timers.erase.Store(max(p.timers.erase.Load(), int64(current.created+eraseAfter)))
	g.route(p)
	if current.imported.Load() {
		p.handshake = g.cfg.Now().Add(current.created - now)
		g.scheduleRenewal(p, now)
	}
	g.schedule.at(p, earliest(p.timers.next(), p.nextExpiry()))
	return true
}

// useImportedKeypair adds an imported keypair to p, or continues in the new counter range if p has the keypair already.
// It reports whether p uses it. Called with p.mu held.
func (g *Gateway) useImportedKeypair(p *peer, id *clusterIdentity, from *exportedKeypair, created, now time.Duration) bool {
	if now-created >= RejectAfterTime {
		return false
	}
	start := from.counters.first + rand.Uint64N(maxStartOffset)
	kp := p.keypairByID(from.id)
	if kp == nil {
		kp = newImportedKeypair(p, id, from, created, start)
		retired := p.addKeypair(kp)
		g.eraseKeypairs(retired)
		if retired == kp { // p has two newer keypairs
			return false
		}
		g.imports.trackKeypair(kp, from.id)
		g.indices.put(kp) // last, so that the minimum counter applies to all received messages
		return true
	}
	kp.opener.raiseMinCounter(from.minCounter)
	if !kp.sealer.advance(from.counters, start) {
		return false
	}
	kp.imported.Store(true)
	kp.confirmed.Store(false)
	g.imports.trackKeypair(kp, from.id)
	return true
}

// newImportedKeypair makes a keypair from an import, which the caller must publish.
func newImportedKeypair(p *peer, id *clusterIdentity, from *exportedKeypair, created time.Duration, start uint64) *keypair {
	kp := newKeypair(p, id, &keys{send: from.send, receive: from.receive, local: from.local, remote: from.remote}, created, from.initiator)
	kp.foreignIndex = true
	kp.imported.Store(true)
	kp.confirmed.Store(false)
	kp.opener.minCounter = from.minCounter
	kp.sealer.counters = from.counters
	kp.sealer.next.Store(start)
	kp.sealer.limit.Store(from.counters.end())
	kp.lastExport.Store(&keyExport{id: from.id})
	return kp
}

// keypairByID returns p's current or previous keypair if it has that ID, else nil. Called with mu held.
func (p *peer) keypairByID(id keyID) *keypair {
	for _, kp := range [...]*keypair{p.current.Load(), p.previous} {
		if kp == nil {
			continue
		}
		if s := kp.lastExport.Load(); s != nil && s.id == id {
			return kp
		}
	}
	return nil
}

// addKeypair installs kp as the current or previous keypair, depending on its age. It returns the keypair to erase, which may be
// kp. Called with mu held.
func (p *peer) addKeypair(kp *keypair) (retired *keypair) {
	current, previous := p.current.Load(), p.previous
	switch {
	case current == nil || kp.created > current.created:
		p.previous = current
		p.current.Store(kp)
		p.rekeyRequested.Store(false)
		if current == nil {
			p.previous = previous
			return nil
		}
		return previous
	case previous == nil || kp.created > previous.created:
		p.previous = kp
		return previous
	}
	return kp
}

// setTakenOverEndpoint sets a device's address after a takeover, unless an address was confirmed here under newer keys. It stops
// the retransmissions of an earlier Initiate; a response in flight is still accepted. Called with p.mu held.
func (g *Gateway) setTakenOverEndpoint(p *peer, h *importedSession, to Route) {
	if p.endpoint.Load() != nil && !p.current.Load().imported.Load() {
		return
	}
	if !to.Addr.IsValid() {
		to.Addr = h.address
	}
	if ep, err := g.endpointOf(p.key, to); err == nil {
		g.setEndpoint(p, ep)
	}
	p.target, p.candidate = nil, nil
	p.timers.retransmit.Store(0)
}

// scheduleRenewal schedules a handshake after a takeover, at a pace that the handshake workers can keep up with. Called
// with p.mu held.
func (g *Gateway) scheduleRenewal(p *peer, now time.Duration) {
	var at time.Duration
	for taken := false; !taken; {
		last := g.lastRenewal.Load()
		at = max(time.Duration(last)+time.Second/renewalRate, now+minRenewal)
		taken = g.lastRenewal.CompareAndSwap(last, int64(at))
	}
	at += rand.N(renewalJitter)
	p.timers.renew.Store(int64(at))
	g.schedule.at(p, at)
}

// renew requests a handshake if p still uses imported keys.
func (g *Gateway) renew(p *peer, now time.Duration) {
	kp := p.current.Load()
	if kp == nil || !kp.imported.Load() || p.timers.retransmit.Load() != 0 {
		return
	}
	sent := p.sentHandshake.Load()
	if g.mayRenew(p, kp, now) && (sent == 0 || now-time.Duration(sent) >= RekeyTimeout) {
		g.requestHandshake(p, now)
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if !p.dead.Load() {
		g.scheduleRenewal(p, now)
	}
}

// announceTakeover sends an empty message under each imported keypair, the previous keypair first. After that, the device
// rejects its former gateway's packets under those keys, because their counters are lower.
func (g *Gateway) announceTakeover(p *peer) {
	now := g.now()
	var messages [][]byte
	p.mu.Lock()
	to, current := p.endpoint.Load(), p.current.Load()
	for _, kp := range [...]*keypair{p.previous, current} {
		if kp == nil || !kp.usable(now) || !kp.imported.Load() && kp != current {
			continue
		}
		if m, ok := kp.sealer.seal(make([]byte, keepaliveSize), 0); ok {
			messages = append(messages, m)
		}
	}
	dead := p.dead.Load()
	p.mu.Unlock()
	if dead || to == nil || len(messages) == 0 {
		return
	}
	if !g.send(messages, to) {
		g.retryKeepalive(p, now)
		return
	}
	g.count.txPackets.Add(uint64(len(messages)))
	g.count.txBytes.Add(uint64(keepaliveSize * len(messages)))
	p.txBytes.Add(uint64(keepaliveSize * len(messages)))
	p.timers.anySent()
}

// sendLastKeepalive sends an empty message under imported keys that are about to be replaced, to the device's latest source
// address. Otherwise late packets from the former gateway under those keys could still make the device roam back.
func (g *Gateway) sendLastKeepalive(p *peer, to *endpoint) {
	p.mu.Lock()
	kp := p.current.Load()
	if p.dead.Load() || kp == nil || !kp.imported.Load() || !kp.usable(g.now()) {
		p.mu.Unlock()
		return
	}
	m, ok := kp.sealer.seal(make([]byte, keepaliveSize), 0)
	p.mu.Unlock()
	if !ok || !g.send([][]byte{m}, to) {
		return
	}
	g.count.txPackets.Add(1)
	g.count.txBytes.Add(keepaliveSize)
	p.txBytes.Add(keepaliveSize)
}

// confirmTakeover handles a message under the imported keypair kp, and reports the takeover as confirmed on the first such
// message. Only messages from the device's known address count: others may be delayed messages to the former gateway, which may
// still be running. From other addresses, only new keys confirm the takeover. An attacker who forges the known address can still
// deceive this gateway with a message that the former gateway did not receive, or received within the last second. Called with
// p.mu held.
func (g *Gateway) confirmTakeover(p *peer, kp *keypair, from *endpoint) {
	current := p.current.Load()
	if at := p.endpoint.Load(); at != nil && !at.leadsTo(from.addr) {
		return
	}
	if kp != current && kp != p.previous || kp.confirmed.Swap(true) || !current.imported.Load() {
		return
	}
	for _, kp := range [...]*keypair{current, p.previous} { // the device uses only one of the two
		if kp != nil && kp.imported.Load() {
			kp.confirmed.Store(true)
		}
	}
	g.setEndpoint(p, from)
	at := g.cfg.Now()
	if p.since.IsZero() {
		p.since = at
	}
	e := p.event(Confirmed, at)
	e.Imported = true
	g.events.put(&queuedEvent{Event: e})
}
