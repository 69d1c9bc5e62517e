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

// OnBackupPeer is the engine's callback for messages from backup peers. It does not block.
func (m *Manager) OnBackupPeer(e vpn.BackupPeerEvent) {
	if e.Endpoint.Addr().Zone() != "" {
		return // a path cannot store a zone, and a link-local device is not behind a router
	}
	m.ownPaths.Lock()
	was, _ := m.paths.address(e.Device, m.self)
	changed := m.setPath(e.Device, m.self, e.Endpoint)
	m.ownPaths.Unlock()
	if !e.Endpoint.IsValid() {
		return
	}
	booted := e.NewKeys && !e.Rekey
	m.heardBackupPeer(booted)
	if changed || booted { // the response may have gone to another port, or arrived before the mapping opened
		if to, ok := m.backupRoute(e.Device); ok {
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
		m.presences.put(e.Device, presence{at: time.Now(), boot: e.Initiated.UnixMilli()})
	case !owned, !m.lives(row.Owner), changed && row.Claimed:
		m.presences.put(e.Device, presence{at: time.Now()})
	case row.Owner == m.self && hasMoved(was.Addr(), e.Endpoint.Addr(), row.Endpoint.Addr(), !m.engine.HeardWithin(e.Device, silentAfter)):
		m.presences.put(e.Device, presence{at: time.Now(), moved: true})
	}
}

// hasMoved reports whether a device has changed networks while its session still has the old address. That is so if the backup
// peer's IP address has changed, or if it had no mapping and the session is silent. A mere difference between the two addresses
// proves nothing: it also occurs with two IP versions or behind a balancer.
func hasMoved(was, is, session netip.Addr, silent bool) bool {
	return (was.IsValid() || silent) && was != is && is != session && is.BitLen() == session.BitLen()
}

// backupRoute returns the route through this gateway's NAT mapping for a device, and whether this gateway may use it.
func (m *Manager) backupRoute(k cluster.Key) (to vpn.Route, ok bool) {
	at, open := m.paths.address(k, m.self)
	row, known := m.table.Latest(k)
	if !known || row.Released && !m.lives(row.Entry()) { // the device is reconnecting, and any gateway may respond
		row = placement.Session{Device: k, Owner: m.self}
	}
	row.Endpoint = at
	return m.directTo(row, at), open && m.maySendDirectly(m.self, row)
}

// maxGuesses bounds the initiations triggered by one keepalive with an unknown index.
const maxGuesses = 4

// OnUnknownBackupPeers is the engine's callback for backup peer keepalives with an unknown index. It finds devices that moved
// while this gateway restarted. The candidates are devices without a NAT mapping here whose owner sees them at the same IP
// address; only the right one can respond.
func (m *Manager) OnUnknownBackupPeers(from []netip.AddrPort) {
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
		if _, open := m.engine.BackupPeer(row.Device); !open && guesses[at] < maxGuesses && m.hasBackupPeer(row.Device, m.self) {
			guesses[at]++
			m.engine.ResumeBackupPeer(row.Device, at)
		}
	}
}

// setPath records the address at which a gateway sees a device, and reports whether it changed. An invalid address removes the
// mapping.
func (m *Manager) setPath(k cluster.Key, gateway cluster.GatewayID, at netip.AddrPort) (changed bool) {
	if !m.paths.set(k, gateway, at, time.Now()) {
		return false
	}
	if gateway == m.self {
		m.reports.changed(k, 0)
	}
	row, owned := m.table.Owner(k)
	if owned {
		m.paths.begin(k, row.Entry(), row.Endpoint)
	}
	if owned && row.Owner == m.self {
		m.copies.review(k)
		if at.IsValid() && gateway != m.self {
			m.retryTransfer(k)
		}
	}
	return true
}

// closeLeftPath removes this gateway's NAT mapping for a device if the owner's row shows that the device has moved. The backup
// peer reveals its new address only with its next keepalive; until then the row's endpoint is the better guess.
func (m *Manager) closeLeftPath(row placement.Session) {
	was, _ := m.paths.address(row.Device, m.self)
	if m.paths.follow(row.Device, row.Entry(), row.Endpoint, m.self) {
		m.engine.CloseBackupPeer(row.Device, was) // or a late event for its last keepalive would reopen it
		m.reports.changed(row.Device, 0)
	}
}

// answerAtBackupPeer repeats a handshake response to the backup peer's NAT mapping, if it was sent to another address. Either
// address may fail: the one that another gateway saw is closed behind a symmetric NAT, and the mapping is stale after a reboot.
func (m *Manager) answerAtBackupPeer(k cluster.Key, answered netip.AddrPort) {
	if m.addressOf(k, answered) == answered || vpn.IsStream(answered) {
		return
	}
	if to, ok := m.backupRoute(k); ok {
		m.engine.RepeatResponse(k, to)
	}
}

// place chooses the gateway for a new device by the policy, preferring gateways for which it has a NAT mapping. On a first
// connection the mappings are still opening, so the backup gateways in its configuration file stand in for them. m.steering.mu
// is held.
func (m *Manager) place(k cluster.Key, own placement.Load, now time.Time, r *rand.Rand) (target cluster.GatewayID, here bool) {
	open := m.OpenPaths(k)
	if len(open) == 0 || !m.paths.settled(k, time.Now()) {
		a, _ := m.store.Access(k) // it may just have been removed
		if len(a.Backups) == 0 {
			open = nil // the first mappings do not predict the rest
		}
		open = append(open, a.Backups...)
	}
	reaches := func(n cluster.GatewayID) bool { return len(open) == 0 || slices.Contains(open, n) }
	criteria := m.policies.criteria(k, m.self, func(n cluster.GatewayID) bool { return n == m.self || reaches(n) || m.proxiesWell(n) })
	criteria.Last = m.lastGateway(k, now)
	if len(open) > 0 {
		criteria.Reaches = reaches
	}
	return m.steering.placer.Place(criteria, own, m.peers.peerLoads(now), r)
}

// A device without a session returns to its last gateway for this long after its last handshake.
const (
	connectionLife        = 24 * time.Hour // covers a night's sleep
	proxiedConnectionLife = 2 * time.Hour  // if it would need a proxy; TCP's default keepalive time
)

// lastGateway returns the gateway at which the session of a device has ended; zero: none, or connectionLife has passed.
func (m *Manager) lastGateway(k cluster.Key, now time.Time) cluster.GatewayID {
	if row, _ := m.table.Latest(k); row.Released && row.Endpoint.IsValid() && now.Sub(row.Handshake) < connectionLife {
		return row.Owner
	}
	return cluster.GatewayID{}
}

// lives reports whether n is this gateway or a live peer.
func (m *Manager) lives(n cluster.GatewayID) bool { return n == m.self || m.peers.isAlive(n) }
