package vpn

import (
	"net/netip"
	"slices"
	"time"
)

// Two copies of a response must not reach a device together. wireguard-go would consume both, in two workers, derive the
// same keys twice, and use its first counters twice. So a copy keeps its distance from the last one, and is not sent if
// the device confirms meanwhile.
const (
	// repeatGap applies if another gateway got the initiation and the copy is the first to its port. Behind a symmetric
	// NAT only this one arrives, and the device waits for it.
	repeatGap = 5 * time.Millisecond
	// repeatWait applies otherwise, when an earlier copy has most likely arrived.
	repeatWait = 40 * time.Millisecond
	maxCopies  = 4
)

// unconfirmedResponse is the response that made a peer's next keypair.
type unconfirmedResponse struct {
	message []byte
	sent    time.Duration // the last copy, on the engine's clock; 0: the first is about to leave
	ports   []uint16      // that copies went to
	arrived bool          // most likely, for a copy went back the way that the initiation came
	repeat  *endpoint     // where the next copy goes; nil: there is none
}

// RepeatResponse sends the response to the device's last initiation once more, to addr, because a NAT may have dropped
// the first. The copy leaves within 40 ms, unless the device has confirmed by then. RepeatResponse does not block.
func (g *Gateway) RepeatResponse(k Key, addr netip.AddrPort) {
	ep, err := g.parseEndpoint(addr)
	p := g.peer(k)
	if err != nil || p == nil {
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.response != nil && len(p.response.ports) < maxCopies {
		p.response.repeat = newEndpoint(ep)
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
	g.sendResponse(p, r.message, to)
	g.responded(p, to.addr.Port())
}
