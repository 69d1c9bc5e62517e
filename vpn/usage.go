package vpn

import (
	"net/netip"
	"sync"
	"time"
)

// Usage is the traffic of one session since TakeUsage last returned it.
type Usage struct {
	Device           Key
	RxBytes, TxBytes uint64         // of whole messages, including handshakes
	Endpoint         netip.AddrPort // invalid: none was confirmed
	Since, Heard     time.Time      // first confirmation and last message, wall clock; zero: it was never confirmed
}

// endedUsage holds the unreported traffic of ended sessions.
type endedUsage struct {
	mu     sync.Mutex // guards the fields below
	wanted bool       // TakeUsage has been called; without a reader the list would grow forever
	list   []Usage
}

// TakeUsage returns the usage of sessions that are new, have ended, or have carried at least the given number of bytes. Each
// byte is returned once. It adds no cost to the packet path. It must be called from one goroutine at a time, and regularly after
// the first call. The slice belongs to the caller.
func (g *Gateway) TakeUsage(least uint64) []Usage {
	var live []Usage
	for _, p := range g.peersWithUsage(least) {
		p.mu.Lock()
		if !p.since.IsZero() && !p.dead.Load() {
			live = append(live, g.usageOf(p))
		}
		p.mu.Unlock()
	}
	g.ended.mu.Lock()
	defer g.ended.mu.Unlock()
	ended := g.ended.list
	g.ended.list, g.ended.wanted = nil, true
	return append(ended, live...)
}

// peersWithUsage returns the peers that are new or have carried at least the given number of bytes. Idle peers cause no
// allocation.
func (g *Gateway) peersWithUsage(least uint64) (peers []*peer) {
	g.mu.Lock()
	defer g.mu.Unlock()
	for _, p := range g.peers {
		if taken := p.takenRx.Load() + p.takenTx.Load(); taken == 0 || p.rxBytes.Load()+p.txBytes.Load()-taken >= least {
			peers = append(peers, p)
		}
	}
	return peers
}

// usageOf returns p's traffic since the last call and marks it as reported. Called with p.mu held.
func (g *Gateway) usageOf(p *peer) Usage {
	rx, tx := p.rxBytes.Load(), p.txBytes.Load()
	u := Usage{Device: p.key, RxBytes: rx - p.takenRx.Swap(rx), TxBytes: tx - p.takenTx.Swap(tx), Since: p.since, Heard: p.handshake}
	if ep := p.endpoint.Load(); ep != nil {
		u.Endpoint = ep.addr
	}
	if heard := p.heard.Load(); heard != 0 && !p.since.IsZero() {
		u.Heard = g.cfg.Now().Add(time.Duration(heard) - g.now())
	}
	return u
}

// keepUsage saves the unreported traffic of an ending session. Called with p.mu held.
func (g *Gateway) keepUsage(p *peer) {
	g.ended.mu.Lock()
	defer g.ended.mu.Unlock()
	if g.ended.wanted && p.trunk == nil {
		g.ended.list = append(g.ended.list, g.usageOf(p))
	}
}
