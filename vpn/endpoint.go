package vpn

import (
	"errors"
	"net/netip"
	"slices"
	"sync/atomic"
	"syscall"
	"time"

	"golang.zx2c4.com/wireguard/conn"
)

const (
	// headStart is how long a directly sent handshake message may go unanswered before it is also sent through the
	// proxy. The device follows the copy that arrives first.
	headStart = 100 * time.Millisecond
	// DirectTrial is the minimum time for which Route.Direct is tried.
	DirectTrial = time.Second
)

// Route is the network path between this gateway and a device.
type Route struct {
	Addr  netip.AddrPort // the device's address, as its entry gateway sees it
	Local netip.Addr     // the address that the device sends to and replies come from; invalid: the kernel chooses
	Proxy PartnerID      // the entry gateway, or zero for this gateway; if set, a Channel with this route must be open

	// Direct is an address at which the device may be reachable without the proxy. If Direct is valid, a trial begins,
	// during which each message is sent to Direct first and then through the proxy. A device that gets both copies
	// drops the later copy as a replay, and replies on the path of the earlier copy. The trial ends when a message
	// arrives from Direct, or when a message arrives through the proxy after DirectTrial has elapsed.
	Direct netip.AddrPort
	// DirectLocal is the local address to use with Direct.
	DirectLocal netip.Addr
}

var errNoChannel = errors.New("no proxy channel for that route")

// endpointOf returns the endpoint of a route to device k.
func (e *Engine) endpointOf(k Key, r Route) (*endpoint, error) {
	if r.Proxy == (PartnerID{}) {
		return e.directEndpoint(r.Addr, r.Local)
	}
	c := e.channels.find(Channel{Device: k, Addr: r.Addr, Local: r.Local, Partner: r.Proxy})
	if c == nil {
		return nil, errNoChannel
	}
	return e.withTrial(c, Route{Addr: r.Direct, Local: r.DirectLocal}, DirectTrial), nil
}

// directEndpoint returns an endpoint that uses no proxy. It ignores local if the bind cannot choose its source address.
func (e *Engine) directEndpoint(addr netip.AddrPort, local netip.Addr) (*endpoint, error) {
	ep, err := e.parseEndpoint(addr)
	if err != nil {
		return nil, err
	}
	type sourced interface {
		WithSource(netip.Addr) conn.Endpoint
	}
	if s, ok := ep.(sourced); ok && local.BitLen() == addr.Addr().Unmap().BitLen() {
		ep = s.WithSource(local)
	}
	return newEndpoint(ep), nil
}

// withTrial returns an endpoint that sends on the given direct route first, and then through channel c (see
// Route.Direct). It returns the channel's plain endpoint if the direct route is unusable, or if the device is on a TCP
// stream. Such a device may be able to receive UDP but unable to answer over UDP.
func (e *Engine) withTrial(c *channel, to Route, d time.Duration) *endpoint {
	direct, err := e.directEndpoint(to.Addr, to.Local)
	if err != nil || IsStream(c.Addr) || IsStream(to.Addr) {
		return c.device
	}
	return &endpoint{
		Endpoint: c.device.Endpoint, addr: c.Addr, src: c.Local, via: c, direct: direct, trialEnd: e.now() + d,
	}
}

// route returns e as a Route, without Direct.
func (e *endpoint) route() Route {
	r := Route{Addr: e.addr, Local: e.src}
	if e.via != nil {
		r.Proxy = e.via.Partner
	}
	return r
}

// leadsTo reports whether messages to e go to that address of the device.
func (e *endpoint) leadsTo(addr netip.AddrPort) bool {
	return e.addr == addr || (e.direct != nil && e.direct.addr == addr)
}

// answers reports whether e is still the right endpoint for replying to a message from the given source. An endpoint
// whose source was refused is not, because its interface may have been replaced.
func (e *endpoint) answers(from conn.Endpoint, now time.Duration) bool {
	return e.addr == addrPort(from) && e.src == from.SrcIP() && e.via == channelOf(from) &&
		e.bare.Load() == nil && (e.direct == nil || now < e.trialEnd)
}

// TryDirect starts a trial of a direct route (see Route.Direct) for at least d, and sends a keepalive. It does nothing
// unless the device is proxied.
func (e *Engine) TryDirect(k Key, to Route, d time.Duration) {
	p := e.peer(k)
	if p == nil {
		return
	}
	p.mu.Lock()
	at := p.endpoint.Load()
	proxied := at != nil && at.via != nil
	if proxied {
		p.endpoint.Store(e.withTrial(at.via, to, max(d, at.trialEnd-e.now())))
	}
	p.mu.Unlock()
	if proxied {
		e.sendKeepalive(p)
	}
}

// mayHaveHeldBack reports whether our part of a handshake that was answered on the given route may have been delayed by
// headStart. Called with p.mu held.
func (p *peer) mayHaveHeldBack(from *endpoint) bool {
	return from.via != nil && slices.ContainsFunc(p.destinations(), func(e *endpoint) bool { return e.direct != nil })
}

// Reroute switches a device to another route, sends a keepalive on it, and reports Roamed.
func (e *Engine) Reroute(k Key, r Route) {
	to, err := e.endpointOf(k, r)
	p := e.peer(k)
	if err != nil || p == nil {
		return
	}
	p.mu.Lock()
	if p.target != nil {
		p.target = to
	}
	if p.endpoint.Load() != nil {
		e.moveEndpoint(p, to)
	}
	p.mu.Unlock()
	e.sendKeepalive(p)
}

// moveEndpoint calls setEndpoint and reports Roamed if the route changes. Called with p.mu held.
func (e *Engine) moveEndpoint(p *peer, to *endpoint) {
	if p.dead.Load() {
		return
	}
	old := p.endpoint.Load()
	e.setEndpoint(p, to)
	if old != nil && old.route() != to.route() && p.roamedEvent == nil {
		p.roamedEvent = &queuedEvent{Event: p.event(Roamed, e.cfg.Now()), roamer: p}
		e.events.put(p.roamedEvent)
	}
}

// heldHandshake is a handshake whose copy through the proxy is delayed by headStart.
type heldHandshake struct {
	index    uint32   // the sender index
	messages [][]byte // several if the cluster has several keys
	via      *channel
}

// sendHandshake sends an initiation or a response. During a trial it sends directly, and delays the copy through the
// proxy.
func (e *Engine) sendHandshake(p *peer, m []byte, to *endpoint) bool {
	if to.direct == nil {
		return e.send([][]byte{m}, to)
	}
	p.mu.Lock()
	if index := le.Uint32(m[4:]); p.held == nil || p.held.index != index {
		p.held = &heldHandshake{index: index, via: to.via}
	}
	p.held.messages = append(p.held.messages, slices.Clone(m))
	at := e.now() + headStart
	p.timers.held.Store(int64(at))
	e.schedule.at(p, at)
	p.mu.Unlock()
	return e.send([][]byte{m}, to.direct)
}

// sendHeld sends the held handshake through the proxy, unless it was answered or replaced.
func (e *Engine) sendHeld(p *peer) {
	p.mu.Lock()
	h := p.held
	p.held = nil
	awaited := h != nil &&
		((p.next != nil && p.next.local == h.index) || (p.pending != nil && p.pending.Local == h.index))
	p.mu.Unlock()
	switch {
	case !awaited:
	case messageType(h.messages[0]) == typeResponse:
		e.respondAgain(p, h.via.device)
	default:
		e.sendThrough(h.via, h.messages)
	}
}

// endpoint wraps a conn.Endpoint and caches the fields that are compared for each packet. All fields except
// endpoint.bare are immutable.
type endpoint struct {
	conn.Endpoint
	addr netip.AddrPort
	src  netip.Addr                    // our address that the device sends to; invalid: not known
	bare atomic.Pointer[conn.Endpoint] // the endpoint without src, once the kernel has refused src; else nil

	via      *channel      // the proxy channel, or nil; if set, addr and src are as the proxy sees them
	direct   *endpoint     // see Route.Direct; nil: no trial
	trialEnd time.Duration // on the engine's clock
}

// SrcIP implements conn.Endpoint, so that an endpoint can be the sender of proxied or injected messages.
func (e *endpoint) SrcIP() netip.Addr { return e.src }

func newEndpoint(ep conn.Endpoint) *endpoint {
	if e, ok := ep.(*endpoint); ok {
		return e
	}
	return &endpoint{Endpoint: ep, addr: addrPort(ep), src: ep.SrcIP()}
}

// withoutSource returns ep in a form that lets the kernel choose the source address, or nil if ep has no source. It is
// called after sending from ep.src has failed, since the host may have lost that address or its interface. Each send
// tries ep.src first. The address may return, and a device whose firewall admits no other address cannot send until it
// has heard from ep.src again.
func (e *Engine) withoutSource(ep *endpoint) conn.Endpoint {
	if bare := ep.bare.Load(); bare != nil {
		return *bare
	}
	if !ep.src.IsValid() {
		return nil
	}
	bare, err := e.parseEndpoint(ep.addr)
	if err != nil {
		return nil
	}
	ep.bare.Store(&bare)
	return bare
}

// sourceRefused reports whether the kernel may have refused a message because of its source address.
func sourceRefused(err error) bool {
	for _, refusal := range [...]error{
		syscall.EINVAL, syscall.ENODEV, syscall.EADDRNOTAVAIL, syscall.ENETUNREACH, syscall.EHOSTUNREACH,
	} {
		if errors.Is(err, refusal) {
			return true
		}
	}
	return false
}

// addrPort is the destination of an endpoint, with IPv4-mapped addresses as IPv4. It does not allocate for endpoints
// that are based on netip.AddrPort, like those of conn.StdNetBind.
func addrPort(ep conn.Endpoint) netip.AddrPort {
	if e, ok := ep.(*endpoint); ok {
		return e.addr
	}
	if e, ok := ep.(interface {
		Addr() netip.Addr
		Port() uint16
	}); ok {
		return netip.AddrPortFrom(e.Addr().Unmap(), e.Port())
	}
	a, err := netip.ParseAddrPort(ep.DstToString())
	if err != nil {
		return netip.AddrPortFrom(ep.DstIP().Unmap(), 0)
	}
	return netip.AddrPortFrom(a.Addr().Unmap(), a.Port())
}
