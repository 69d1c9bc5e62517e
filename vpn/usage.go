package vpn

import (
	"net/netip"
	"sync"
	"time"
)

// Usage is what one session has carried since TakeUsage last returned it.
type Usage struct {
	Device           Key
	RxBytes, TxBytes uint64         // of whole messages, including handshakes
	Endpoint         netip.AddrPort // invalid: none was confirmed
	Since, Heard     time.Time      // first confirmation and last message, wall clock; zero: it was never confirmed
}

// endedUsage keeps the last bytes of sessions that have ended.
type endedUsage struct {
	mu     sync.Mutex // guards the fields below
	wanted bool       // TakeUsage was called: without a reader the list would grow for ever
	list   []Usage
}

// TakeUsage returns the sessions that are new, have ended, or have carried at least that many bytes, so that each byte is
// returned once. It reads counters that the packet path keeps anyway. It must be called from one goroutine at a time, and
// regularly after the first call. The slice belongs to the caller.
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

// peersWithUsage returns those that are new or have carried at least that many bytes. Idle ones cost no garbage.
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

// usageOf takes what p has carried. Called with p.mu held.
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

// keepUsage notes the last bytes of a session that ends. Called with p.mu held.
func (g *Gateway) keepUsage(p *peer) {
	g.ended.mu.Lock()
	defer g.ended.mu.Unlock()
	if g.ended.wanted && p.trunk == nil {
		g.ended.list = append(g.ended.list, g.usageOf(p))
	}
}
