package session

import (
	"math/rand/v2"
	"net/netip"
	"slices"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/placement"
	"gatemesh/vpn"
)

// OnPinhole is the engine's callback for what spare peers send. It does not block.
func (m *Manager) OnPinhole(e vpn.PinholeEvent) {
	if e.Endpoint.Addr().Zone() != "" {
		return // a path has no room for a zone, and a link-local device is behind no router
	}
	m.ownPaths.Lock()
	was, _ := m.paths.address(e.Device, m.self)
	changed := m.setPath(e.Device, m.self, e.Endpoint)
	m.ownPaths.Unlock()
	if !e.Endpoint.IsValid() {
		return
	}
	booted := e.Knock && !e.Rekey
	m.heardPinhole(booted)
	if changed || booted { // the response may have gone to another port, or come before the router was open
		if to, ok := m.pinholeRoute(e.Device); ok {
			m.engine.RepeatResponse(e.Device, to)
			m.engine.TryDirect(e.Device, to, vpn.DirectTrial)
		}
	}
	row, owned := m.table.Owner(e.Device)
	if !changed && !booted && row.Roaming == placement.Missed {
		m.confirmMiss(e.Device)
	}
	switch {
	case booted:
		m.reports.changed(e.Device, e.Initiated.UnixMilli())
		m.knocks.put(e.Device, knock{at: time.Now(), boot: e.Initiated.UnixMilli()})
	case !owned, !m.lives(row.Owner), changed && row.Claimed:
		m.knocks.put(e.Device, knock{at: time.Now()})
	case row.Owner == m.self && hasMoved(was.Addr(), e.Endpoint.Addr(), row.Endpoint.Addr(), !m.engine.HeardWithin(e.Device, silentAfter)):
		m.knocks.put(e.Device, knock{at: time.Now(), moved: true})
	}
}

// hasMoved reports whether a device has changed networks without its session: the IP address of its pinhole was one and is
// another, or the pinhole was closed and the session is silent. That the session has another address alone says nothing, as
// with two IP versions or behind a balancer.
func hasMoved(was, is, session netip.Addr, silent bool) bool {
	return (was.IsValid() || silent) && was != is && is != session && is.BitLen() == session.BitLen()
}

// pinholeRoute returns the route through this gateway's open path to a device, and whether this gateway may use it.
func (m *Manager) pinholeRoute(k cluster.Key) (to vpn.Route, ok bool) {
	at, open := m.paths.address(k, m.self)
	row, known := m.table.Latest(k)
	if !known || row.Released && !m.lives(row.Front()) { // the device reconnects, at any gateway
		row = placement.Session{Device: k, Owner: m.self}
	}
	row.Endpoint = at
	return m.directTo(row, at), open && m.maySendDirectly(m.self, row)
}

// maxGuesses bounds the initiations that one stray keepalive causes.
const maxGuesses = 4

// OnStrayPinholes is the engine's [vpn.StrayPinholesFunc]. It finds devices that moved while this gateway restarted: those
// whose owner sees them at the same IP address, and whose pinhole is missing. Only the right one can respond.
func (m *Manager) OnStrayPinholes(from []netip.AddrPort) {
	byHost, guesses := map[netip.Addr][]netip.AddrPort{}, map[netip.AddrPort]int{}
	for _, at := range from {
		byHost[at.Addr()] = append(byHost[at.Addr()], at)
	}
	var rows []placement.Session
	for row := range m.table.Owned() {
		if byHost[row.Endpoint.Addr()] != nil {
			rows = append(rows, row)
		}
	}
	for _, row := range rows {
		near := byHost[row.Endpoint.Addr()]
		at := near[max(0, slices.Index(near, row.Endpoint))]
		if _, open := m.engine.Pinhole(row.Device); !open && guesses[at] < maxGuesses && m.hasPinhole(row.Device, m.self) {
			guesses[at]++
			m.engine.ResumePinhole(row.Device, at)
		}
	}
}

// setPath records where a gateway sees a device, and reports whether that is news. An invalid address closes the path.
func (m *Manager) setPath(k cluster.Key, gateway cluster.GatewayID, at netip.AddrPort) (changed bool) {
	if !m.paths.set(k, gateway, at, time.Now()) {
		return false
	}
	if gateway == m.self {
		m.reports.changed(k, 0)
	}
	row, owned := m.table.Owner(k)
	if owned {
		m.paths.begin(k, row.Front(), row.Endpoint)
	}
	if owned && row.Owner == m.self {
		m.copies.review(k)
		if at.IsValid() && gateway != m.self {
			m.retryTransfer(k)
		}
	}
	return true
}

// closeLeftPath closes this gateway's path to a device that has moved, as a row of its owner shows. The spare peer tells
// the new address only with its next keepalive, and until then the owner's is the better guess.
func (m *Manager) closeLeftPath(row placement.Session) {
	was, _ := m.paths.address(row.Device, m.self)
	if m.paths.follow(row.Device, row.Front(), row.Endpoint, m.self) {
		m.engine.ClosePinhole(row.Device, was) // or the late event of its last keepalive would open it again
		m.reports.changed(row.Device, 0)
	}
}

// answerAtPinhole sends a response to the device's pinhole, too, if it went elsewhere. Neither address is sure: the one
// that another gateway saw is closed behind a symmetric NAT, and the pinhole is out of date after a reboot.
func (m *Manager) answerAtPinhole(k cluster.Key, answered netip.AddrPort) {
	if m.addressOf(k, answered) == answered || vpn.IsStream(answered) {
		return
	}
	if to, ok := m.pinholeRoute(k); ok {
		m.engine.RepeatResponse(k, to)
	}
}

// place chooses the gateway for a new device, by the policy among those that it holds a path open to. At a first connect
// the paths open only while the answer is under way, so its file has to tell which they will be. m.steering.mu is held.
func (m *Manager) place(k cluster.Key, own placement.Load, now time.Time, r *rand.Rand) (target cluster.GatewayID, here bool) {
	open := m.OpenPaths(k)
	if len(open) == 0 || !m.paths.settled(k, time.Now()) {
		a, _ := m.store.Access(k) // it may just have been removed
		if len(a.Backups) == 0 {
			open = nil // the first few paths say nothing about the rest
		}
		open = append(open, a.Backups...)
	}
	reaches := func(n cluster.GatewayID) bool { return len(open) == 0 || slices.Contains(open, n) }
	wish := m.policies.wish(k, m.self, func(n cluster.GatewayID) bool { return n == m.self || reaches(n) || m.proxiesWell(n) })
	wish.Last = m.lastGateway(k, now)
	if len(open) > 0 {
		wish.Reaches = reaches
	}
	return m.steering.placer.Place(wish, own, m.peers.peerLoads(now), r)
}

// For so long after its last handshake a device without a session returns to its last gateway.
const (
	connectionLife        = 24 * time.Hour // covers a night's sleep
	proxiedConnectionLife = 2 * time.Hour  // if the return costs every packet a second hop; TCP's default keepalive time
)

// lastGateway returns the gateway at which the session of a device has ended; zero: none, or connectionLife has passed.
func (m *Manager) lastGateway(k cluster.Key, now time.Time) cluster.GatewayID {
	if row, _ := m.table.Latest(k); row.Released && row.Endpoint.IsValid() && now.Sub(row.Handshake) < connectionLife {
		return row.Owner
	}
	return cluster.GatewayID{}
}

// lives reports whether a gateway is this one or is alive.
func (m *Manager) lives(n cluster.GatewayID) bool { return n == m.self || m.peers.isAlive(n) }
