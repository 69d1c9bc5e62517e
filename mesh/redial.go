package mesh

import (
	"cmp"
	"context"
	"errors"
	mrand "math/rand/v2"
	"net/netip"
	"slices"
	"time"

	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
)

const (
	dialTimeout        = time.Second            // TCP connect timeout
	probeTimeout       = 250 * time.Millisecond // TCP connect timeout after a link broke
	addrStagger        = 100 * time.Millisecond // delay between dials to two addresses of the same peer
	redialSpread       = 100 * time.Millisecond // jitter, so that many gateways do not dial the same peer at once
	redialSoonInterval = time.Second            // minimum time between two redialSoon dials of one peer
	higherIDDelay      = time.Second            // lets the gateway with the lower ID dial first
	rejoinMin          = 2 * time.Second
	rejoinMax          = 5 * time.Second
	singleModeRejoin   = 10 * loop.Period
	maxDials           = 32 // at once
	maxSeeds           = 64
	maxAddrs           = 4096 // size limit of the maps keyed by address
)

// dialBackoff is the pause before a peer is dialed again.
var dialBackoff = loop.Backoff{Min: 500 * time.Millisecond, Max: 5 * time.Second}

// Connect dials addrs now and keeps redialing them, like the addresses of Config.KnownAddrs. It does not block and may
// be called before Run. If many calls are pending, further calls are dropped.
func (m *Mesh) Connect(addrs []netip.AddrPort) {
	select {
	case m.connects <- slices.Clone(addrs):
	default:
	}
}

// SeenAt tells the mesh that gateway id may be listening at the given address. The mesh dials the address once, unless
// it already has a direct link to that gateway. A wrong address is harmless, because links are authenticated. SeenAt
// does not block.
func (m *Mesh) SeenAt(id gateway.ID, a netip.AddrPort) {
	if id == m.self.id || m.isBlocked(id) || m.linkTo(id).isDirect() {
		return
	}
	m.mu.Lock()
	if m.idAt[a] != id {
		delete(m.idAt, a) // the address may have passed from one member to another
	}
	m.mu.Unlock()
	select {
	case m.sightings <- a:
	default:
	}
}

// redial keeps trying to link all members. It redials known peers with backoff, and periodically dials one random known
// address that belongs to no linked peer.
func (m *Mesh) redial(ctx context.Context) error {
	rejoin := time.Now() // when to dial the next known address
	first := true
	dialed := map[netip.AddrPort]int{} // dials so far, by address
	var seeds []netip.AddrPort
	timer := time.NewTimer(0)
	defer timer.Stop()
	var singleEnded <-chan struct{} // nil outside single-gateway mode
	if m.IsSingleGateway() {
		singleEnded = m.SingleGatewayEnded()
	}
	for {
		select {
		case addrs := <-m.connects:
			if len(addrs) > 0 {
				m.EndSingleGateway()
			}
			for _, a := range addrs {
				if len(seeds) < maxSeeds && !slices.Contains(seeds, a) {
					seeds = append(seeds, a)
				}
				m.dialAddr(ctx, a)
			}
			continue
		case a := <-m.sightings:
			m.dialAddr(ctx, a)
			continue
		case <-singleEnded:
			singleEnded = nil
			rejoin = time.Now().Add(rejoinMin)
		case <-m.dialDue:
		case <-timer.C:
		case <-ctx.Done():
			return ctx.Err()
		}
		now := time.Now()
		if !now.Before(rejoin) {
			m.dialKnownAddrs(ctx, seeds, dialed, first || m.isCopy.Load())
			first = false
			m.joinMissing()
			rejoin = now.Add(rejoinMin + mrand.N(rejoinMax-rejoinMin))
			if m.IsSingleGateway() {
				rejoin = now.Add(loop.Until(singleModeRejoin))
			}
		}
		next := m.dialPeers(ctx, now)
		if next.IsZero() || rejoin.Before(next) {
			next = rejoin
		}
		timer.Reset(max(next.Sub(now), time.Millisecond))
	}
}

// dialPeers dials the peers that are due, the earliest first, and returns when the next peer is due. Peers that have just
// lost their links have a limit of their own, because the failure detector and the fence wait for those dials.
func (m *Mesh) dialPeers(ctx context.Context, now time.Time) (next time.Time) {
	var due []*peer
	free := map[bool]int{true: maxDials, false: m.health.concurrency()} // by peer.hasLostLink
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, p := range m.peers {
		free[p.hasLostLink()] -= p.dials
		mayDial := p.dials == 0 || (p.dials == 1 && p.redialNow)
		if m.leaving || !p.wantsLink() || !mayDial {
			continue
		}
		if p.nextDial.IsZero() {
			p.nextDial = now
			if m.self.id.Compare(p.id) > 0 {
				p.nextDial = now.Add(higherIDDelay + m.health.slack())
			}
		}
		if !p.nextDial.After(now) {
			due = append(due, p)
		} else if next.IsZero() || p.nextDial.Before(next) {
			next = p.nextDial
		}
	}
	slices.SortFunc(due, func(a, b *peer) int { return a.nextDial.Compare(b.nextDial) })
	for _, p := range due {
		if free[p.hasLostLink()] <= 0 {
			continue
		}
		free[p.hasLostLink()]--
		p.dials++
		p.redialNow = false
		m.spawn(func() { m.dialPeer(ctx, p) })
	}
	return next
}

func (p *peer) hasLostLink() bool { return p.up && p.link == nil }

// wantsLink reports whether p needs a direct link but has none. A peer that went down is redialed forever. The caller
// holds Mesh.mu.
func (p *peer) wantsLink() bool {
	return !p.link.isDirect() && !p.left && len(p.addrs) > 0 && (p.up || p.down || p.gossip == gossipAlive)
}

// redialSchedule returns the TCP timeout and the mean pause between dials, given how long a peer has been down. At
// first the peer is dialed often. After a short network partition, that restores the links before each side has taken
// over the other side's devices.
func redialSchedule(absent, rtt time.Duration) (timeout, pause time.Duration) {
	switch {
	case absent < 30*time.Second:
		return max(2*probeTimeout, suspectRTTs*rtt), 150 * time.Millisecond
	case absent < time.Hour:
		return dialTimeout, 750 * time.Millisecond
	case absent < 24*time.Hour:
		return dialTimeout, 1500 * time.Millisecond
	}
	return dialTimeout, dialBackoff.Max
}

// dialPeer dials the addresses of p, staggered, until p answers or all dials have failed. If p was up, the dial tests
// whether p is still alive after its link broke.
func (m *Mesh) dialPeer(ctx context.Context, p *peer) {
	now := time.Now()
	m.mu.Lock()
	addrs := slices.Clone(p.addrs)
	listens := p.listenAddr
	probe := p.hasLostLink()
	checks := m.rechecks
	timeout := dialTimeout
	var pause time.Duration
	switch {
	case probe:
		timeout = probeTimeout
	case p.down:
		timeout, pause = redialSchedule(now.Sub(p.downSince), p.rtt)
	}
	m.mu.Unlock()
	results, stop := m.dialStaggered(ctx, addrs, timeout, m.dialLink)
	for range addrs {
		r := <-results
		if r.err == nil && r.id == p.id {
			break
		}
		var refused *RefusedError
		if errors.As(r.err, &refused) { // the peer is alive and will probably refuse again
			m.mu.Lock()
			if checks == m.rechecks {
				pause = dialBackoff.Max
				p.refusedAt = time.Now()
			}
			m.mu.Unlock()
		}
		// A ReverseListener has the port only while no mesh runs there.
		if r.addr == listens && (isConnRefused(r.err, time.Since(now)) || errors.Is(r.err, errAwaitsCopy)) {
			m.onHostRefused(p)
			if probe {
				break
			}
		}
	}
	stop()
	m.mu.Lock()
	p.dials--
	p.scheduleDial(pause)
	m.mu.Unlock()
	loop.Wake(m.dialDue)
}

// scheduleDial schedules the next dial of p after about pause, or with exponential backoff if pause is 0. The caller
// holds Mesh.mu.
func (p *peer) scheduleDial(pause time.Duration) {
	if p.link.isDirect() || p.redialNow {
		return
	}
	if pause == 0 {
		p.backoff = dialBackoff.Next(p.backoff)
		pause = p.backoff
	}
	if next := time.Now().Add(pause/2 + mrand.N(pause)); next.After(p.nextDial) {
		p.nextDial = next
	}
}

type dialResult struct {
	addr netip.AddrPort
	id   gateway.ID // the ID of the gateway that answered
	err  error
}

// dialFunc dials an address with a TCP connect timeout, and returns the ID of the gateway that answered.
type dialFunc func(ctx context.Context, a netip.AddrPort, timeout time.Duration) (gateway.ID, error)

// dialStaggered starts a dial to each address, addrStagger apart, without waiting for earlier dials to finish. It
// delivers one result per address. Calling stop prevents further dials from starting.
func (m *Mesh) dialStaggered(ctx context.Context, addrs []netip.AddrPort, timeout time.Duration, dial dialFunc) (
	results <-chan dialResult, stop context.CancelFunc,
) {
	all := make(chan dialResult, len(addrs))
	staggered, stop := context.WithCancel(ctx)
	for i, a := range addrs {
		m.spawn(func() {
			if err := loop.Sleep(staggered, time.Duration(i)*addrStagger); err != nil {
				all <- dialResult{a, gateway.ID{}, err}
				return
			}
			id, err := dial(ctx, a, timeout)
			all <- dialResult{a, id, err}
		})
	}
	return all, stop
}

// redialSoon is called after a sign of life from p. It schedules a prompt dial, even if another dial is in progress.
// The caller holds m.mu.
func (m *Mesh) redialSoon(p *peer, now time.Time) {
	if !p.down || !p.wantsLink() || now.Sub(p.redialNowAt) < redialSoonInterval ||
		now.Sub(p.refusedAt) < dialBackoff.Max {
		return
	}
	p.redialNow = true
	p.redialNowAt = now
	p.nextDial = now.Add(mrand.N(redialSpread))
	if m.self.id.Compare(p.id) > 0 {
		p.nextDial = p.nextDial.Add(redialSpread)
	}
	loop.Wake(m.dialDue)
}

// onDatagram is called with the source address of each datagram of the cluster. The address is not authenticated, so it
// is used only to trigger a dial.
func (m *Mesh) onDatagram(a netip.AddrPort) {
	m.EndSingleGateway()
	m.mu.Lock()
	defer m.mu.Unlock()
	if p := m.peers[m.idAt[a]]; p != nil {
		m.redialSoon(p, time.Now())
	}
}

// readKnownAddrs returns Config.KnownAddrs and remembers them for isPeerAddr.
func (m *Mesh) readKnownAddrs() []netip.AddrPort {
	if m.cfg.KnownAddrs == nil {
		return nil
	}
	list := m.cfg.KnownAddrs()
	hosts := map[netip.Addr]bool{}
	for _, a := range list {
		hosts[a.Addr().Unmap().WithZone("")] = true
	}
	m.mu.Lock()
	m.knownAddrs = hosts
	m.mu.Unlock()
	return list
}

// dialKnownAddrs dials known addresses that belong to no linked peer. If the parameter all is true, it dials every such
// address. Otherwise it picks one at random from the addresses that were dialed least often.
func (m *Mesh) dialKnownAddrs(ctx context.Context, seeds []netip.AddrPort, dialed map[netip.AddrPort]int, all bool) {
	addrs := append(slices.Clone(seeds), m.readKnownAddrs()...)
	m.mu.Lock()
	for _, p := range m.peers {
		if p.link == nil && !p.left {
			addrs = append(addrs, p.addrs...)
		}
	}
	addrs = slices.DeleteFunc(addrs, func(a netip.AddrPort) bool { return !m.isWorthDialing(a) })
	m.mu.Unlock()
	if len(addrs) == 0 {
		return
	}
	if !all {
		mrand.Shuffle(len(addrs), func(i, j int) { addrs[i], addrs[j] = addrs[j], addrs[i] })
		addrs = []netip.AddrPort{slices.MinFunc(addrs, func(a, b netip.AddrPort) int {
			return cmp.Compare(dialed[a], dialed[b])
		})}
	}
	if len(dialed) > maxAddrs {
		clear(dialed)
	}
	for _, a := range addrs {
		dialed[a]++
		m.dialAddr(ctx, a)
	}
}

// isWorthDialing reports whether dialing the address may lead to a new link. The caller holds m.mu.
func (m *Mesh) isWorthDialing(a netip.AddrPort) bool {
	if a == m.addr || !a.IsValid() || m.leaving {
		return false
	}
	id, known := m.idAt[a]
	if !known {
		return true
	}
	p := m.peers[id]
	return id != m.self.id && (p == nil || !p.link.isDirect())
}

// dialAddr dials the address in a goroutine, unless the dial cannot lead to a new link or is already in progress.
func (m *Mesh) dialAddr(ctx context.Context, a netip.AddrPort) {
	a = netip.AddrPortFrom(a.Addr().Unmap(), a.Port())
	m.mu.Lock()
	free := m.isWorthDialing(a) && m.dialing[a] == 0 && len(m.dialing) < m.health.concurrency()
	m.mu.Unlock()
	if free {
		m.spawn(func() { _, _ = m.dialLink(ctx, a, dialTimeout) })
	}
}
