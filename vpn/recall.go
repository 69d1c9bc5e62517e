package vpn

import (
	"iter"
	"time"
)

const (
	recallTimeout = 500 * time.Millisecond // after which Recall replaces an initiation that has no response
	presentWithin = 300 * time.Millisecond // a device that was heard within this time still sends here
)

// Silences yields each device to which this gateway sends, with the time since it was heard or taken over.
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

// Recall starts a handshake at a device's confirmed address, which brings the device back from any other gateway. Unlike
// Initiate it leaves a paused device alone, and does not wait for RekeyTimeout: a device keeps one handshake only, so the
// initiation of another gateway may have replaced ours. lead is how far that gateway's clock may be ahead: the device
// ignores an initiation that is dated before the last one. Recall never blocks.
func (g *Gateway) Recall(k Key, lead time.Duration) {
	p := g.peer(k)
	if p == nil {
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	at := p.endpoint.Load()
	if at == nil || p.paused.Load() || g.now()-time.Duration(p.sentHandshake.Load()) < recallTimeout {
		return
	}
	p.sentHandshake.Store(0)
	p.attempts, p.sent = 0, later(p.sent, stamp(g.cfg.Now().Add(lead)))
	g.queueInitiation(p, true)
}

// Recheck sends one initiation to a device that has a session, with the least timestamp that follows this gateway's last
// one. A device that has accepted an initiation of another gateway since then ignores it, and stays there.
// [Gateway.KeyedWithin] tells whether the device has answered.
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

// Call is Initiate for a device that has just shown itself on that route. It does not wait for RekeyTimeout: the last
// initiation may have been sent while the device was off.
func (g *Gateway) Call(k Key, to Route) {
	if p := g.peer(k); p != nil {
		p.sentHandshake.Store(0)
	}
	g.Initiate(k, to)
}

// DeferRenewals tells whether unreachable gateways have the better right to the devices. While they do, the keys of a
// takeover are not renewed with a device that has come and gone silent again: the handshake would draw it away from them.
func (g *Gateway) DeferRenewals(on bool) { g.deferRenewals.Store(on) }

// mayRenew reports whether kp, the keys of a takeover, may be replaced now.
func (g *Gateway) mayRenew(p *peer, kp *keypair, now time.Duration) bool {
	gone := kp.confirmed.Load() && now-time.Duration(p.heard.Load()) > presentWithin
	return g.mayInitiate(p, now) && !(gone && g.deferRenewals.Load())
}
