package vpn

import (
	"slices"
	"time"
)

// A NAT may drop a response, so the gateway repeats it on other routes until the device confirms. Each copy has its own
// ephemeral key, and therefore its own alternate keypair. A client that accepts two copies then cannot reuse a counter under one
// key. Copies are spaced out, because each costs three X25519 operations.
const (
	// repeatGap is the delay of the first copy to a port, if the device sent its initiation to another gateway. Behind a
	// symmetric NAT only this copy arrives, and the device is waiting for it.
	repeatGap = 5 * time.Millisecond
	// repeatWait is the delay in all other cases, when an earlier copy has probably arrived.
	repeatWait = 40 * time.Millisecond
	maxCopies  = 4
)

// unconfirmedResponse is the response that created a peer's next keypair.
type unconfirmedResponse struct {
	initiation incoming      // authenticated, as it was before the first copy
	sent       time.Duration // when the last copy was sent, on the engine's clock; 0: none yet
	ports      []uint16      // destination ports of the copies so far
	arrived    bool          // a copy was sent on the initiation's route, so it probably arrived
	repeat     *endpoint     // where the next copy goes; nil: there is none
}

// RepeatResponse resends the response to the device's last initiation on a direct route, because a NAT may have dropped the
// first. The copy is sent within 40 ms, unless the device has confirmed by then. RepeatResponse does not block.
func (g *Gateway) RepeatResponse(k Key, to Route) {
	ep, err := g.directEndpoint(to.Addr, to.Local)
	p := g.peer(k)
	if err != nil || p == nil {
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.response != nil && len(p.response.ports) < maxCopies {
		p.response.repeat = ep
		g.scheduleRepeat(p)
	}
}

// responded records that a copy of the response to p was sent to a port; 0 means the route on which the initiation arrived.
func (g *Gateway) responded(p *peer, port uint16) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if r := p.response; r != nil {
		r.sent, r.ports, r.arrived = g.now(), append(r.ports, port), r.arrived || port == 0
		g.scheduleRepeat(p)
	}
}

// scheduleRepeat is called with p.mu held.
func (g *Gateway) scheduleRepeat(p *peer) {
	r := p.response
	if r.sent == 0 || r.repeat == nil || p.dead.Load() {
		return
	}
	at := g.now() + repeatWait
	if !r.arrived && !slices.Contains(r.ports, r.repeat.addr.Port()) {
		at = r.sent + repeatGap
	}
	p.timers.repeat.Store(int64(at))
	g.schedule.at(p, at)
}

// sendRepeat sends the copy that is due, if the device may still wait for it.
func (g *Gateway) sendRepeat(p *peer, now time.Duration) {
	p.mu.Lock()
	r := p.response
	if r == nil || r.repeat == nil || r.sent == 0 || p.next == nil || now-p.next.created >= RekeyTimeout {
		p.mu.Unlock()
		return
	}
	to := r.repeat
	r.repeat = nil
	if held := p.timers.held.Load(); held != 0 { // keep the copy for the proxy spaced out too
		p.timers.held.Store(max(held, int64(now+repeatWait)))
	}
	p.mu.Unlock()
	g.respondAgain(p, to)
	g.responded(p, to.addr.Port())
}

// respondAgain sends a copy of the response that p has not confirmed.
func (g *Gateway) respondAgain(p *peer, to *endpoint) {
	if m := g.makeAlternate(p); m != nil {
		g.sendResponse(p, m, to)
	}
}

// makeAlternate adds an alternate to p's next keypair and returns its response. It returns nil if none is needed or no index is
// free.
func (g *Gateway) makeAlternate(p *peer) []byte {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.response == nil || p.next == nil {
		return nil
	}
	local, err := g.indices.reserve()
	if err != nil {
		return nil
	}
	in := p.response.initiation
	m, k, err := in.respond(p.key, &p.psk, local)
	if err != nil {
		g.indices.release(local)
		return nil
	}
	alternate := newKeypair(p, p.next.identity, &k, p.next.created, false)
	p.alternates = append(p.alternates, alternate)
	g.indices.put(alternate)
	g.putMACs(p, m[:])
	return m[:]
}

// chooseAlternate handles the first packet under kp if kp is an alternate keypair: kp becomes the next keypair. If the device
// has already confirmed other keys, it has accepted two copies and may use either, so a new handshake is started. Called with
// p.mu held.
func (g *Gateway) chooseAlternate(p *peer, kp *keypair) {
	switch i := slices.Index(p.alternates, kp); {
	case i < 0:
	case p.next != nil:
		p.next, p.alternates[i] = kp, p.next
	case !kp.confirmed.Swap(true):
		p.sentHandshake.Store(0)
		g.requestHandshake(p, g.now())
	}
}

// eraseAlternates erases p's alternate keypairs. Called with p.mu held.
func (g *Gateway) eraseAlternates(p *peer) {
	g.eraseKeypairs(p.alternates...)
	p.alternates = nil
}
