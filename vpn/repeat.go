package vpn

import (
	"slices"
	"time"
)

// A NAT may drop a response, so the gateway repeats it by other routes until the device confirms. No two copies are alike:
// each has its own ephemeral key and so its own keypair, a twin of the first. A client that takes two of them then
// cannot use a counter twice under one key. Copies keep their distance, because each costs three X25519.
const (
	// repeatGap applies to the first copy to a port, if the device knocked at another gateway. Behind a symmetric
	// NAT only this copy arrives, and the device waits for it.
	repeatGap = 5 * time.Millisecond
	// repeatWait applies otherwise, when an earlier copy has most likely arrived.
	repeatWait = 40 * time.Millisecond
	maxCopies  = 4
)

// unconfirmedResponse is the response that made a peer's next keypair.
type unconfirmedResponse struct {
	initiation incoming      // authenticated, as it was before the first copy
	sent       time.Duration // the last copy, on the engine's clock; 0: the first is about to leave
	ports      []uint16      // that copies went to
	arrived    bool          // most likely, for a copy went back the way that the initiation came
	repeat     *endpoint     // where the next copy goes; nil: there is none
}

// RepeatResponse sends the response to the device's last initiation once more, by a direct route, because a NAT may have dropped
// the first. The copy leaves within 40 ms, unless the device has confirmed by then. RepeatResponse does not block.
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

// responded notes that a copy of p's response has left for a port; 0: back the way that the initiation came.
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
	if held := p.timers.held.Load(); held != 0 { // the copy for the proxy keeps its distance, too
		p.timers.held.Store(max(held, int64(now+repeatWait)))
	}
	p.mu.Unlock()
	g.respondAgain(p, to)
	g.responded(p, to.addr.Port())
}

// respondAgain sends a copy of the response that p has not confirmed.
func (g *Gateway) respondAgain(p *peer, to *endpoint) {
	if m := g.makeTwin(p); m != nil {
		g.sendResponse(p, m, to)
	}
}

// makeTwin adds a twin of p's next keypair and returns its response; nil: there is no need, or no index.
func (g *Gateway) makeTwin(p *peer) []byte {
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
	twin := newKeypair(p, p.next.identity, &k, p.next.created, false)
	p.twins = append(p.twins, twin)
	g.indices.put(twin)
	g.putMACs(p, m[:])
	return m[:]
}

// chooseTwin handles the first packet under kp if that is a twin: it becomes the next keypair. If the device has confirmed
// other keys already, it has taken two copies and may receive under either, so a handshake settles it. Called with p.mu
// held.
func (g *Gateway) chooseTwin(p *peer, kp *keypair) {
	switch i := slices.Index(p.twins, kp); {
	case i < 0:
	case p.next != nil:
		p.next, p.twins[i] = kp, p.next
	case !kp.confirmed.Swap(true):
		p.sentHandshake.Store(0)
		g.requestHandshake(p, g.now())
	}
}

// eraseTwins is called with p.mu held.
func (g *Gateway) eraseTwins(p *peer) {
	g.eraseKeypairs(p.twins...)
	p.twins = nil
}
