package vpn

import (
	"errors"
	"net/netip"
	"slices"
	"time"

	"golang.zx2c4.com/wireguard/conn"
)

const (
	// headStart is how long a handshake message that was sent directly may go unanswered before the proxy gets it, too. The
	// device follows the copy that comes first.
	headStart = 100 * time.Millisecond
	// DirectTrial is for how long Route.Direct is tried at least.
	DirectTrial = time.Second
)

// Route is the way between this gateway and a device.
type Route struct {
	Addr  netip.AddrPort // of the device, as the gateway that it sends to sees it
	Local netip.Addr     // that it sends to, and that answers leave from; invalid: the kernel chooses
	Proxy PartnerID      // that it sends to; zero: this gateway. A Channel with this route must be open

	// Direct, with a Proxy, is where the device may be reached without it; invalid: it is not tried. Each message goes
	// there first. A device that gets both copies drops the second as a replay, and so follows the first. The trial ends
	// with a message from there, or with one through the proxy after DirectTrial.
	Direct netip.AddrPort
	// DirectLocal is to Direct what Local is to Addr.
	DirectLocal netip.Addr
}

var errNoChannel = errors.New("no channel for that route")

// endpointOf returns the endpoint of a route to device k.
func (g *Gateway) endpointOf(k Key, r Route) (*endpoint, error) {
	if r.Proxy == (PartnerID{}) {
		return g.directEndpoint(r.Addr, r.Local)
	}
	c := g.channels.find(Channel{Device: k, Addr: r.Addr, Local: r.Local, Partner: r.Proxy})
	if c == nil {
		return nil, errNoChannel
	}
	return g.withTrial(c, Route{Addr: r.Direct, Local: r.DirectLocal}, DirectTrial), nil
}

// directEndpoint ignores local if the bind cannot choose its source address.
func (g *Gateway) directEndpoint(addr netip.AddrPort, local netip.Addr) (*endpoint, error) {
	ep, err := g.parseEndpoint(addr)
	if err != nil {
		return nil, err
	}
	type sourced interface {
		WithSource(netip.Addr) conn.Endpoint
	}
	if e, ok := ep.(sourced); ok && local.BitLen() == addr.Addr().Unmap().BitLen() {
		ep = e.WithSource(local)
	}
	return newEndpoint(ep), nil
}

// withTrial returns the endpoint of a channel that tries a direct route first, if that is usable. A device that needs a stream
// gets no trial: it may receive UDP that it cannot answer.
func (g *Gateway) withTrial(c *channel, to Route, d time.Duration) *endpoint {
	direct, err := g.directEndpoint(to.Addr, to.Local)
	if err != nil || IsStream(c.Addr) || IsStream(to.Addr) {
		return c.device
	}
	return &endpoint{Endpoint: c.device.Endpoint, addr: c.Addr, src: c.Local, via: c, direct: direct, trialEnd: g.now() + d}
}

// route leaves out Direct.
func (e *endpoint) route() Route {
	r := Route{Addr: e.addr, Local: e.src}
	if e.via != nil {
		r.Proxy = e.via.Partner
	}
	return r
}

// leadsTo reports whether messages to e go to that address of the device.
func (e *endpoint) leadsTo(addr netip.AddrPort) bool {
	return e.addr == addr || e.direct != nil && e.direct.addr == addr
}

// answers reports whether e is still the way to answer a message that came from there.
func (e *endpoint) answers(from conn.Endpoint, now time.Duration) bool {
	return e.addr == addrPort(from) && e.src == from.SrcIP() && e.via == channelOf(from) &&
		e.bare.Load() == nil && (e.direct == nil || now < e.trialEnd)
}

// TryDirect begins a trial (see Route.Direct) of at least d with a keepalive, if a proxy passes the device's messages on.
func (g *Gateway) TryDirect(k Key, to Route, d time.Duration) {
	p := g.peer(k)
	if p == nil {
		return
	}
	p.mu.Lock()
	at := p.endpoint.Load()
	proxied := at != nil && at.via != nil
	if proxied {
		p.endpoint.Store(g.withTrial(at.via, to, max(d, at.trialEnd-g.now())))
	}
	p.mu.Unlock()
	if proxied {
		g.sendKeepalive(p)
	}
}

// Reroute sends to a device by another route from now on, beginning with a keepalive, and reports Roamed.
func (g *Gateway) Reroute(k Key, r Route) {
	to, err := g.endpointOf(k, r)
	p := g.peer(k)
	if err != nil || p == nil {
		return
	}
	p.mu.Lock()
	if p.target != nil {
		p.target = to
	}
	if p.endpoint.Load() != nil {
		g.moveEndpoint(p, to)
	}
	p.mu.Unlock()
	g.sendKeepalive(p)
}

// moveEndpoint is setEndpoint that reports Roamed if the route changes. Called with p.mu held.
func (g *Gateway) moveEndpoint(p *peer, to *endpoint) {
	if p.dead.Load() {
		return
	}
	old := p.endpoint.Load()
	g.setEndpoint(p, to)
	if old != nil && old.route() != to.route() && p.roamedEvent == nil {
		p.roamedEvent = &queuedEvent{Event: p.event(Roamed, g.cfg.Now()), roamer: p}
		g.events.put(p.roamedEvent)
	}
}

// heldHandshake is a handshake whose copy for the proxy waits for headStart.
type heldHandshake struct {
	index    uint32   // of the sender
	messages [][]byte // several if the cluster has several keys
	via      *channel
}

// sendHandshake is send for an initiation or a response.
func (g *Gateway) sendHandshake(p *peer, m []byte, to *endpoint) bool {
	if to.direct == nil {
		return g.send([][]byte{m}, to)
	}
	p.mu.Lock()
	if index := le.Uint32(m[4:]); p.held == nil || p.held.index != index {
		p.held = &heldHandshake{index: index, via: to.via}
	}
	p.held.messages = append(p.held.messages, slices.Clone(m))
	at := g.now() + headStart
	p.timers.held.Store(int64(at))
	g.schedule.at(p, at)
	p.mu.Unlock()
	return g.send([][]byte{m}, to.direct)
}

// sendHeld sends the held handshake through the proxy, unless it was answered or replaced.
func (g *Gateway) sendHeld(p *peer) {
	p.mu.Lock()
	h := p.held
	p.held = nil
	awaited := h != nil && (p.next != nil && p.next.local == h.index || p.pending != nil && p.pending.local == h.index)
	p.mu.Unlock()
	switch {
	case !awaited:
	case messageType(h.messages[0]) == typeResponse:
		g.respondAgain(p, h.via.device)
	default:
		g.sendThrough(h.via, h.messages)
	}
}
