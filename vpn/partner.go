package vpn

import (
	"crypto/rand"
	"crypto/subtle"
	"net/netip"
	"sync/atomic"
	"time"
)

const (
	probeInterval = 3 * time.Second        // while a partner answers
	probeRetry    = 900 * time.Millisecond // while a partner does not answer
	probeTimeout  = 2 * probeInterval      // a partner is unreachable this long after its last answer
	flushTimeout  = 100 * time.Millisecond
)

// A probe has the size of a keepalive: typeProbe or typeProbeAnswer, then a random token that the answer repeats. EchoPartner
// appends the echo's ID and padding, which the answer repeats too.
const (
	typeProbe       = toOwner
	typeProbeAnswer = toProxy
)

// PartnerID names another gateway of the cluster.
type PartnerID = [16]byte

// partner is another gateway, at the far end of proxy channels. Its WireGuard port may be unreachable even if the mesh reaches
// it, so the port is probed.
type partner struct {
	token    [keepaliveSize - 4]byte
	endpoint atomic.Pointer[endpoint]
	probed   atomic.Int64 // on the engine's clock; 0: never
	answered atomic.Int64 // on the engine's clock; 0: never
}

// Probe sends a probe, if one is due, from address local to another gateway's WireGuard port at addr. Call it at least once a
// second. Datagrams from that gateway are accepted from addr only.
func (g *Gateway) Probe(id PartnerID, addr netip.AddrPort, local netip.Addr) {
	p, now := g.channels.partner(id), g.now()
	if p != nil && p.endpoint.Load().addr == addr &&
		(now-time.Duration(p.answered.Load()) < probeInterval || now-time.Duration(p.probed.Load()) < probeRetry) {
		return
	}
	if at, err := g.directEndpoint(addr, local); err == nil {
		p = g.channels.setPartner(id, at)
		p.probed.Store(int64(now))
		g.sendProbe(p, typeProbe, p.token[:])
	}
}

// Reaches reports whether another gateway answers probes, so that a channel with it works.
func (g *Gateway) Reaches(id PartnerID) bool {
	p := g.channels.partner(id)
	return p != nil && g.now()-time.Duration(p.answered.Load()) < probeTimeout
}

// Flush waits up to 100 ms until a proxy has forwarded everything sent to it. It sends a probe, which queues behind the data,
// and waits for the answer.
func (g *Gateway) Flush(proxy PartnerID) {
	if !g.Reaches(proxy) {
		return
	}
	p, begin := g.channels.partner(proxy), g.now()
	g.sendProbe(p, typeProbe, p.token[:])
	for time.Duration(p.answered.Load()) < begin && g.now()-begin < flushTimeout {
		time.Sleep(time.Millisecond)
	}
}

// sendProbe sends a probe or its answer. It ignores the fence, which applies only to messages for devices.
func (g *Gateway) sendProbe(p *partner, kind uint32, body []byte) {
	m, to := [][]byte{append(le.AppendUint32(nil, kind), body...)}, p.endpoint.Load()
	if err := g.cfg.Bind.Send(m, to.form()); sourceRefused(err) && g.unbindSource(to) {
		_ = g.cfg.Bind.Send(m, to.form()) // a failure shows in Reaches
	}
}

// handleProbe handles a probe or its answer, and reports whether it came from a partner.
func (g *Gateway) handleProbe(m []byte, from netip.AddrPort, now time.Duration) bool {
	p := g.channels.partnerAt(from)
	switch {
	case p == nil:
		return false
	case le.Uint32(m) == typeProbe:
		g.sendProbe(p, typeProbeAnswer, m[4:])
		if len(m) == keepaliveSize && now-time.Duration(p.answered.Load()) >= probeTimeout && p.probed.Swap(0) != 0 {
			g.sendProbe(p, typeProbe, p.token[:]) // our last probe may have arrived before the partner knew us
		}
	case subtle.ConstantTimeCompare(m[4:keepaliveSize], p.token[:]) != 1:
		return false
	case len(m) == keepaliveSize:
		p.answered.Store(int64(now))
	default:
		g.echoes.respond(le.Uint32(m[keepaliveSize:]), 0)
	}
	return true
}

func (t *channelTable) partner(id PartnerID) *partner {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.partners[id]
}

func (t *channelTable) partnerAt(addr netip.AddrPort) *partner {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.partnersAt[addr]
}

func (t *channelTable) setPartner(id PartnerID, at *endpoint) *partner {
	t.mu.Lock()
	defer t.mu.Unlock()
	p := t.partners[id]
	if p == nil {
		p = new(partner)
		rand.Read(p.token[:])
		t.partners[id] = p
	}
	if old := p.endpoint.Swap(at); old != nil && old.addr != at.addr {
		p.answered.Store(0)
		if t.partnersAt[old.addr] == p {
			delete(t.partnersAt, old.addr)
		}
	}
	t.partnersAt[at.addr] = p
	return p
}
