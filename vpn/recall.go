package vpn

import (
	"iter"
	"time"
)

const (
	rehandshakeTimeout = 500 * time.Millisecond // after this, Rehandshake replaces an unanswered initiation
	presentWithin      = 300 * time.Millisecond // a device that was heard within this time still sends here
)

// Silences yields each device to which this gateway sends, with the time since its last message or its takeover.
func (g *Gateway) Silences() iter.Seq2[Key, time.Duration] {
	return func(yield func(Key, time.Duration) bool) {
		now := g.now()
		for _, p := range g.allPeers() {
			if !p.paused.Load() && p.endpoint.Load() != nil && !yield(p.key, now-time.Duration(p.heard.Load())) {
				return
			}
		}
	}
}

// Rehandshake starts a handshake at a device's confirmed address, which brings the device back from any other gateway. Unlike
// Initiate, it ignores paused devices and does not wait for RekeyTimeout: a device keeps only one handshake, so another
// gateway's initiation may have replaced ours. lead is how far that gateway's clock may be ahead; the device ignores an
// initiation with an older timestamp than the last. Rehandshake never blocks.
func (g *Gateway) Rehandshake(k Key, lead time.Duration) {
	p := g.peer(k)
	if p == nil {
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	at := p.endpoint.Load()
	if at == nil || p.paused.Load() || g.now()-time.Duration(p.sentHandshake.Load()) < rehandshakeTimeout {
		return
	}
	p.sentHandshake.Store(0)
	p.attempts, p.sent = 0, later(p.sent, stamp(g.cfg.Now().Add(lead)))
	g.queueInitiation(p, true)
}

// Recheck sends one initiation to a device that has a session, with the smallest timestamp after this gateway's last. A device
// that has since accepted another gateway's initiation ignores it and stays with that gateway. [Gateway.KeyedWithin] reports
// whether the device has answered.
func (g *Gateway) Recheck(k Key) {
	p := g.peer(k)
	if p == nil || p.current.Load() == nil {
		return
	}
	if to := p.endpoint.Load(); to != nil {
		if m, _, err := g.makeDatedInitiation(p, to, time.Unix(0, 0)); err == nil && g.send([][]byte{m[:]}, to) {
			g.count.initiationsSent.Add(1)
		}
	}
}

// InitiateNow is like Initiate, for a device that was just seen on the given route. It does not wait for RekeyTimeout, because
// the last initiation may have been sent while the device was off.
func (g *Gateway) InitiateNow(k Key, to Route) {
	if p := g.peer(k); p != nil {
		p.sentHandshake.Store(0)
	}
	g.Initiate(k, to)
}

// DeferRenewals sets whether this gateway yields to unreachable gateways. While it is set, imported keys are not renewed for a
// device that confirmed the takeover and then fell silent, because the handshake would pull the device away from those gateways.
func (g *Gateway) DeferRenewals(on bool) { g.deferRenewals.Store(on) }

// mayRenew reports whether kp, the keys of a takeover, may be replaced now.
func (g *Gateway) mayRenew(p *peer, kp *keypair, now time.Duration) bool {
	gone := kp.confirmed.Load() && now-time.Duration(p.heard.Load()) > presentWithin
	return g.mayInitiate(p, now) && !(gone && g.deferRenewals.Load())
}
