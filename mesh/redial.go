package mesh

import (
	"cmp"
	"context"
	"errors"
	mrand "math/rand/v2"
	"net/netip"
	"slices"
	"time"

	"gatemesh/node/loop"
)

const (
	dialTimeout        = time.Second            // for TCP to connect
	probeTimeout       = 250 * time.Millisecond // for TCP to connect, after a link broke
	retryMin           = 500 * time.Millisecond // for a peer that should be linked
	retryMax           = 5 * time.Second
	addrStagger        = 100 * time.Millisecond // between two addresses of the same peer
	redialSpread       = 100 * time.Millisecond // spreads the dials of many gateways to one
	redialSoonInterval = time.Second            // minimum time between two redialSoon dials of one peer
	higherIDDelay      = time.Second            // lets the gateway with the lower ID dial first
	rejoinMin          = 2 * time.Second
	rejoinMax          = 5 * time.Second
	singleModeRejoin   = 10 * loop.Period
	maxDials           = 32
	maxSeeds           = 64
	maxAddrs           = 4096 // size limit of the maps keyed by address
)

// Connect dials addrs now and keeps redialing them, like the addresses of Config.KnownAddrs. It does not block and may be called
// before Run. If many calls are pending, further calls are dropped.
func (m *Mesh) Connect(addrs []netip.AddrPort) {
	select {
	case m.connects <- slices.Clone(addrs):
	default:
	}
}

// SeenAt reports that id may be listening at a, and dials a once unless id is linked directly. A false report is harmless,
// because links are authenticated. SeenAt does not block.
func (m *Mesh) SeenAt(id GatewayID, a netip.AddrPort) {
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

// redial keeps trying to link all members. It redials known peers with backoff, and periodically dials one random known address
// that belongs to no linked peer.
func (m *Mesh) redial(ctx context.Context) error {
	rejoin, first := time.Now(), true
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
			singleEnded, rejoin = nil, time.Now().Add(rejoinMin)
		case <-m.dialDue:
		case <-timer.C:
		case <-ctx.Done():
			return ctx.Err()
		}
		now := time.Now()
		if !now.Before(rejoin) {
			m.dialKnownAddrs(ctx, seeds, dialed, first)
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

// dialPeers dials all peers that are due and returns when the next peer is due.
func (m *Mesh) dialPeers(ctx context.Context, now time.Time) time.Time {
	var next time.Time
	var due []*peer
	m.mu.Lock()
	for _, p := range m.peers {
		if m.leaving || !p.wantsLink() || p.dials > 0 && (!p.redialNow || p.dials > 1) {
			continue
		}
		if p.nextDial.IsZero() {
			p.nextDial = now
			if m.self.id.Compare(p.id) > 0 {
				p.nextDial = now.Add(higherIDDelay)
			}
		}
		if p.nextDial.After(now) {
			if next.IsZero() || p.nextDial.Before(next) {
				next = p.nextDial
			}
			continue
		}
		p.dials++
		p.redialNow = false
		due = append(due, p)
	}
	m.mu.Unlock()
	for _, p := range due {
		m.spawn(func() { m.dialPeer(ctx, p) })
	}
	return next
}

// wantsLink reports whether p should be linked directly and is not. A peer that went down is dialed
// forever. The caller holds Mesh.mu.
func (p *peer) wantsLink() bool {
	return !p.link.isDirect() && !p.left && len(p.addrs) > 0 && (p.up || p.down || p.gossip == gossipAlive)
}

// redialSchedule returns the TCP timeout and the mean pause between dials, given how long a peer has been down. At first the
// peer is dialed often: after a short network partition the links must be back before both sides have taken over each other's
// devices.
func redialSchedule(absent, rtt time.Duration) (timeout, pause time.Duration) {
	switch {
	case absent < 30*time.Second:
		return max(2*probeTimeout, suspectRTTs*rtt), 150 * time.Millisecond
	case absent < time.Hour:
		return dialTimeout, 750 * time.Millisecond
	case absent < 24*time.Hour:
		return dialTimeout, 1500 * time.Millisecond
	}
	return dialTimeout, retryMax
}

// dialPeer dials the addresses of p, staggered, until p answers or all dials have failed. If p was up, the dial tests whether p
// is still alive after its link broke.
func (m *Mesh) dialPeer(ctx context.Context, p *peer) {
	now := time.Now()
	m.mu.Lock()
	addrs, listens, probe, checks := slices.Clone(p.addrs), p.listenAddr, p.up && p.link == nil, m.rechecks
	timeout, pause := dialTimeout, time.Duration(0)
	switch {
	case probe:
		timeout = probeTimeout
	case p.down:
		timeout, pause = redialSchedule(now.Sub(p.downSince), p.rtt)
	}
	m.mu.Unlock()
	results, stop := m.dialStaggered(ctx, addrs, timeout)
	for range addrs {
		r := <-results
		if r.err == nil && r.id == p.id {
			break
		}
		var no *RefusedError
		if errors.As(r.err, &no) { // alive, and likely to refuse again
			m.mu.Lock()
			if checks == m.rechecks {
				pause, p.refusedAt = retryMax, time.Now()
			}
			m.mu.Unlock()
		}
		if isConnRefused(r.err) && r.addr == listens {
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

// scheduleDial schedules the next dial of p after about pause, or with exponential backoff if pause is 0. The caller holds
// Mesh.mu.
func (p *peer) scheduleDial(pause time.Duration) {
	if p.link.isDirect() || p.redialNow {
		return
	}
	if pause == 0 {
		p.backoff = min(max(2*p.backoff, retryMin), retryMax)
		pause = p.backoff
	}
	if next := time.Now().Add(pause/2 + mrand.N(pause)); next.After(p.nextDial) {
		p.nextDial = next
	}
}

type dialResult struct {
	addr netip.AddrPort
	id   GatewayID // of the gateway that answered
	err  error
}

// dialStaggered dials addrs one after the other, without waiting for answers, and returns one
// result for each. After stop no further dial begins.
func (m *Mesh) dialStaggered(ctx context.Context, addrs []netip.AddrPort, timeout time.Duration) (
	results <-chan dialResult, stop context.CancelFunc,
) {
	all := make(chan dialResult, len(addrs))
	staggered, stop := context.WithCancel(ctx)
	for i, a := range addrs {
		m.spawn(func() {
			if err := loop.Sleep(staggered, time.Duration(i)*addrStagger); err != nil {
				all <- dialResult{a, GatewayID{}, err}
				return
			}
			id, err := m.dialLink(ctx, a, timeout)
			all <- dialResult{a, id, err}
		})
	}
	return all, stop
}

// redialSoon is called after a sign of life from p. It schedules a prompt dial, even if another dial is in progress. The caller
// holds m.mu.
func (m *Mesh) redialSoon(p *peer, now time.Time) {
	if !p.down || !p.wantsLink() || now.Sub(p.redialNowAt) < redialSoonInterval || now.Sub(p.refusedAt) < retryMax {
		return
	}
	p.redialNow, p.redialNowAt, p.nextDial = true, now, now.Add(mrand.N(redialSpread))
	if m.self.id.Compare(p.id) > 0 {
		p.nextDial = p.nextDial.Add(redialSpread)
	}
	loop.Wake(m.dialDue)
}

// onDatagram is called for each datagram of the cluster. Its source is not authenticated, so it
// only triggers a dial.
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
	list, hosts := m.cfg.KnownAddrs(), map[netip.Addr]bool{}
	for _, a := range list {
		hosts[a.Addr().Unmap().WithZone("")] = true
	}
	m.mu.Lock()
	m.knownAddrs = hosts
	m.mu.Unlock()
	return list
}

// dialKnownAddrs dials one known address that belongs to no linked peer, chosen at random among those dialed least often. If all
// is set, it dials all such addresses.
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

// isWorthDialing reports whether a dial to a may lead to a new link. The caller holds m.mu.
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

// dialAddr dials a in a goroutine, unless that is useless or in progress.
func (m *Mesh) dialAddr(ctx context.Context, a netip.AddrPort) {
	a = netip.AddrPortFrom(a.Addr().Unmap(), a.Port())
	m.mu.Lock()
	free := m.isWorthDialing(a) && m.dialing[a] == 0 && len(m.dialing) < maxDials
	m.mu.Unlock()
	if free {
		m.spawn(func() { _, _ = m.dialLink(ctx, a, dialTimeout) })
	}
}
