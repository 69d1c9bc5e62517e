package session

import (
	"cmp"
	"context"
	"math/rand/v2"
	"net/netip"
	"slices"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/placement"
	"gatemesh/node/loop"
	"gatemesh/vpn"
)

// lateMessageTime is how long a device's messages may still arrive at its former gateway.
const lateMessageTime = time.Second

// entryOf returns the entry gateway of the row's device: the current holder of the address that the device sends to. It does not
// take m.mu.
func (m *Manager) entryOf(row placement.Session) cluster.GatewayID {
	return cmp.Or(m.holderOf(row), row.Entry())
}

// NonRoaming reports whether the row's device is known to accept replies only from the address that it sends to. A device behind
// a NAT stops being non-roaming once a backup peer opens a mapping. Devices on TCP or behind a load balancer are always
// non-roaming: they hear only the gateway that has their connection or flow.
func (m *Manager) NonRoaming(row placement.Session) bool {
	return vpn.IsStream(row.Endpoint) || m.isBalanced(row) || row.Roaming.IgnoresPaths() ||
		row.Roaming == placement.Filtered && len(m.paths.gateways(row.Device)) == 0
}

// latestAt returns the latest row of a device, updated with the route of an initiation: its entry gateway and the local address
// there. That route decides whether the device is non-roaming. The initiation's source replaces the row's endpoint only if TCP
// or loopback is involved.
func (m *Manager) latestAt(k cluster.Key, from netip.AddrPort, entry cluster.GatewayID, local netip.Addr) placement.Session {
	last, _ := m.table.Latest(k)
	last.Proxy, last.Local = entry, local
	if last.Device = k; vpn.IsStream(from) || vpn.IsStream(last.Endpoint) {
		last.Roaming, last.Endpoint = last.RoamingAt(from), from
	} else if len(m.balancers.all()) > 0 && from.Addr().IsLoopback() != last.Endpoint.Addr().IsLoopback() {
		last.Roaming, last.Endpoint = last.RoamingAt(from), from
	}
	return last
}

// Proxied returns the sessions of other gateways for which this gateway is the proxy, unsorted.
func (m *Manager) Proxied() (rows []placement.Session) {
	for _, c := range m.engine.Channels() {
		if row, owned := m.table.Owner(c.Device); owned && c == m.channelOf(row) && c.AtProxy {
			rows = append(rows, row)
		}
	}
	return rows
}

// routeTo returns the route by which this gateway takes over, or initiates a handshake with, the row's device. If a proxy may be
// needed, the route tries both the proxy and the direct path, and the caller must call announceChannels. transferred means that
// the row's owner is alive and is handing the device over.
func (m *Manager) routeTo(row placement.Session, transferred bool) vpn.Route {
	entry := m.entryOf(row)
	if entry == m.self {
		return vpn.Route{Addr: row.Endpoint, Local: row.Local}
	}
	if r := (vpn.Route{Addr: row.Endpoint, Local: row.Local, Proxy: entry}); m.isBalanced(row) && m.openRoute(row.Device, r) {
		return r
	}
	direct := m.addressOf(row.Device, row.Endpoint)
	_, virtual := m.cfg.Virtual.Lookup(row.Local)
	allowed := m.maySendDirectly(m.self, row)
	wanted := transferred || virtual || entry != row.Owner || m.NonRoaming(row) || !allowed
	if wanted && (m.CanProxy(entry) || !m.lives(entry)) { // a dead entry gateway may come back
		r := vpn.Route{Addr: row.Endpoint, Local: row.Local, Proxy: entry}
		if allowed {
			r = m.withDirect(row.Device, r, direct)
		}
		if m.openRoute(row.Device, r) {
			return r
		}
	}
	return m.directTo(row, direct)
}

// initiate starts a handshake with the device of a row.
func (m *Manager) initiate(row placement.Session) {
	route := m.routeTo(row, false)
	m.announceChannels()
	m.engine.Initiate(row.Device, route)
}

// routeThrough returns the route through an entry gateway that has forwarded an authentic message from a device over the mesh.
// That happens when the device has a new port or its proxy has restarted. The zero Route means that the current route is kept.
func (m *Manager) routeThrough(entry cluster.GatewayID, k cluster.Key, d datagram) vpn.Route {
	m.mu.Lock()
	is := m.ownershipOf(k)
	m.mu.Unlock()
	own, _ := m.table.Own(k)
	late := m.entryOf(own) == m.self && !own.Claimed && !own.Released && m.store.Now().Sub(own.Handshake) < lateMessageTime
	r := vpn.Route{Addr: d.From, Local: d.Local, Proxy: entry}
	balanced := m.isBalanced(rowBy(k, r))
	if own.Proxy.IsZero() && !balanced && m.maySendDirectly(m.self, rowBy(k, r)) {
		r = m.withDirect(k, r, own.Endpoint)
	}
	usable := balanced || !late && !m.awaitsHolderLoop(own, entry, d) && m.CanProxy(entry) // a balancer has closed the old route
	if is != active && is != initiating || !usable || !m.openRoute(k, r) {
		return vpn.Route{}
	}
	m.announceChannels()
	return r
}

// hasBackupPeer reports whether a device has a NAT mapping for a gateway, or will open one according to its configuration file.
func (m *Manager) hasBackupPeer(k cluster.Key, gateway cluster.GatewayID) bool {
	_, open := m.paths.address(k, gateway)
	return open || m.fileNames(k, gateway)
}

// fileNames reports whether a device's latest configuration file lists a gateway as a backup gateway.
func (m *Manager) fileNames(k cluster.Key, gateway cluster.GatewayID) bool {
	a, err := m.store.Access(k)
	return err == nil && slices.Contains(a.Backups, gateway)
}

// placeReachably is like place, but keeps the device here if the target may not reach it and proxying is impossible or not
// worthwhile. last is the device's latest row, and from is the source of its initiation.
func (m *Manager) placeReachably(
	last placement.Session, from netip.AddrPort, own placement.Load, now time.Time, r *rand.Rand,
) (target cluster.GatewayID, here bool) {
	target, here = m.place(last.Device, own, now, r)
	if here {
		return target, true
	}
	switch direct := m.mayAnswerDirectly(target, last, from); {
	case (m.NonRoaming(last) || !direct && m.proxiesWell(target)) && m.Ready():
		preferred := m.policies.preferred(last.Device)
		returns := target == m.lastGateway(last.Device, now) && now.Sub(last.Handshake) < proxiedConnectionLife
		wanted := returns || preferred != nil && preferred(target) && !preferred(m.self)
		worth := func(l placement.Load) bool { return l.Node == target && (wanted || placement.WorthProxying(own, l)) }
		here = !m.proxiesWell(target) || !slices.ContainsFunc(m.peers.peerLoads(now), worth)
	case !m.proxiesWell(target) && placement.ActiveHasRoom(own, nil):
		here = !direct || last.RoamingAt(from) != placement.Follows && !m.hasBackupPeer(last.Device, target)
	}
	return target, here
}

// learnRoute handles a Confirmed or Roamed event before its row is written, and returns the device's new Roaming state. m.mu is
// held.
func (m *Manager) learnRoute(e vpn.Event) placement.Roaming {
	last, _ := m.table.Latest(e.Device)
	known, proxy := last.RoamingAt(e.Endpoint), cluster.GatewayID(e.Proxy)
	served := last.Owner == m.self && !last.Released
	_, invited := m.invited[e.Device]
	invited = invited || served && !last.Proxy.IsZero()
	if e.Kind == vpn.Confirmed && !e.Initiator && !e.Imported {
		invited = m.steering.wasSteered(e.Device)
	} else if e.Endpoint != last.Endpoint && !m.hasBackupPeer(e.Device, m.self) {
		invited = false // it responds from another address, so something else, such as a balancer, led it here
	}
	delete(m.invited, e.Device)
	delete(m.searches, e.Device)
	delete(m.directRetries, e.Device)
	if vpn.IsStream(e.Endpoint) { // that says nothing about the device's UDP
		return known
	}
	row := placement.Session{Device: e.Device, Owner: m.self, Endpoint: e.Endpoint, Local: e.Local, Proxy: proxy}
	if m.isBalanced(row) {
		if served && e.Endpoint != last.Endpoint && e.Endpoint.Addr() == last.Endpoint.Addr() {
			m.portChanges.note(e.Device, m.engine.Session(e.Device).RxBytes, time.Now())
		}
		return placement.RoamingUnknown // the balancer chose the gateway, not the device
	}
	if proxy.IsZero() {
		if invited && !(e.Local.IsValid() && e.Local == last.Local) { // otherwise the virtual address moved, not the device
			return known.After(true, m.hasBackupPeer(e.Device, m.self))
		}
		if known == placement.Missed { // without a proxy, confirmMiss cannot test the mapping
			return placement.RoamingUnknown
		}
		return known
	}
	if m.Has(evacuating) && m.holderOf(last) == proxy { // its virtual address moved first, which says nothing about the device
		return known
	}
	if !m.maySendDirectly(m.self, row) { // the direct path is not tried
		return known
	}
	// The device may be proxied only because one datagram was lost. If nothing has changed since the last direct attempt, one
	// keepalive is enough.
	_, open := m.paths.address(e.Device, m.self)
	at, period := e.Endpoint, vpn.DirectTrial
	if served && last.Proxy.IsZero() && !vpn.IsStream(last.Endpoint) {
		at = last.Endpoint
	} else if served && !last.Claimed && last.Endpoint == e.Endpoint && !open {
		period = 0
	}
	m.engine.TryDirect(e.Device, m.directTo(row, m.addressOf(e.Device, at)), period)
	if period > 0 { // a reply still in flight through the proxy would make it roam back
		m.failover.retryKeepalives(time.Now(), e.Device)
	}
	// A mapping outlives its configuration file by minutes. If a device with a renewed file ignores such a mapping, its client
	// may still roam.
	return known.After(false, open && m.fileNames(e.Device, m.self))
}

// confirmMiss handles a backup peer's keepalive from its known address, for a device in the state Missed. A router that
// preserves ports may just have reopened the mapping, so the first keepalive starts another direct attempt. If the device still
// uses its proxy after that, it is marked Fixed.
func (m *Manager) confirmMiss(k cluster.Key) {
	m.mu.Lock()
	defer m.mu.Unlock()
	row, owned := m.table.Owner(k)
	to, usable := m.backupRoute(k)
	if !owned || row.Owner != m.self || row.Roaming != placement.Missed || row.Claimed || row.Proxy.IsZero() || !usable {
		return
	}
	if end, tried := m.directRetries[k]; !tried {
		m.directRetries[k] = time.Now().Add(vpn.DirectTrial)
		m.engine.TryDirect(k, to, vpn.DirectTrial)
		m.failover.retryKeepalives(time.Now(), k)
	} else if m.engine.HeardWithin(k, time.Since(end)) && m.engine.RouteOf(k).Proxy == row.Proxy {
		row.Roaming = placement.Fixed
		m.table.Put(row)
		loop.Wake(m.rowWritten)
	}
}

// hasOtherPath reports whether a proxied device could do without its proxy by moving to a third gateway that accepts devices.
func (m *Manager) hasOtherPath(row placement.Session) bool {
	return !m.NonRoaming(row) && slices.ContainsFunc(m.paths.gateways(row.Device), func(n cluster.GatewayID) bool {
		return n != row.Owner && n != row.Proxy && m.peers.accepts(n) && m.maySendDirectly(n, row)
	})
}

// mustLeaveProxy reports whether a device should be transferred because its proxy drains or is dead.
func (m *Manager) mustLeaveProxy(row placement.Session) bool {
	return !row.Proxy.IsZero() && !row.Claimed && m.entryOf(row) == row.Proxy && !m.peers.accepts(row.Proxy) && m.hasOtherPath(row)
}

// mustJoinEntry reports whether a device should be transferred to its entry gateway, because that gateway cannot proxy it, or
// not with full-size packets.
func (m *Manager) mustJoinEntry(row placement.Session) bool {
	entry := m.entryOf(row)
	return entry != m.self && m.peers.accepts(entry) && !m.proxiesWell(entry)
}

// leaveProxies transfers the devices that must leave their proxy.
func (m *Manager) leaveProxies(ctx context.Context) {
	must := func(row placement.Session) bool { return m.mustLeaveProxy(row) || m.mustJoinEntry(row) }
	m.drainRound(ctx, m.activeDevices(must), m.linkedSuccessors(), nil)
	m.conditions.set(leavingProxies, false)
}

// keepNonRoaming reports whether a device must stay here because the successor can reach it neither directly nor through this
// gateway. If so, it suspends the device's transfers for keepUnreachable.
func (m *Manager) keepNonRoaming(k cluster.Key, successor cluster.GatewayID) bool {
	row, _ := m.table.Own(k)
	follows := (!m.NonRoaming(row) || m.reaches(row)(successor)) && m.maySendDirectly(successor, row)
	if follows || m.entryOf(row) != m.self || m.CanProxy(successor) || m.Has(Stopping) {
		return false
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.keepUntil[k] = time.Now().Add(keepUnreachable)
	return true
}

// becomesProxy reports whether this gateway should proxy a transferred device that still sends here, instead of taking it back.
// Other successors with a NAT mapping are tried first. m.mu is held.
func (m *Manager) becomesProxy(k cluster.Key, successor cluster.GatewayID) bool {
	row, _ := m.table.Owner(k)
	untried := func(n cluster.GatewayID) bool {
		return n != successor && m.peers.accepts(n) && !slices.Contains(m.missed[k], n) && m.maySendDirectly(n, row)
	}
	return row.Proxy == m.self && (m.NonRoaming(row) || !slices.ContainsFunc(m.paths.gateways(k), untried))
}
