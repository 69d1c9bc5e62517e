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

// strayTime is how long a device's messages may still arrive at its former gateway.
const strayTime = time.Second

// frontOf returns the gateway that has the address to which the device of a row sends. It does not take m.mu.
func (m *Manager) frontOf(row placement.Session) cluster.GatewayID {
	return cmp.Or(m.holderOf(row), row.Front())
}

// Pinned reports whether the device of a row is known to answer only to the address that it knocked at. One behind a NAT
// ceases to be as soon as a new file opens a pinhole. A device on TCP hears only the gateway that has its connection,
// and a device behind a load balancer only the gateway that has its flow.
func (m *Manager) Pinned(row placement.Session) bool {
	return vpn.IsStream(row.Endpoint) || m.isBalanced(row) || row.Roaming.IgnoresPaths() ||
		row.Roaming == placement.Filtered && len(m.paths.gateways(row.Device)) == 0
}

// latestAt returns the latest row of a device whose initiation comes from an address to the gateway front, at its
// address local. The way of the initiation decides whether the device is pinned. So the row names that gateway and
// local, and its endpoint is the source if TCP or loopback is involved.
func (m *Manager) latestAt(k cluster.Key, from netip.AddrPort, front cluster.GatewayID, local netip.Addr) placement.Session {
	last, _ := m.table.Latest(k)
	last.Proxy, last.Local = front, local
	if last.Device = k; vpn.IsStream(from) || vpn.IsStream(last.Endpoint) {
		last.Roaming, last.Endpoint = last.RoamingAt(from), from
	} else if len(m.balancers.all()) > 0 && from.Addr().IsLoopback() != last.Endpoint.Addr().IsLoopback() {
		last.Roaming, last.Endpoint = last.RoamingAt(from), from
	}
	return last
}

// Proxied returns the sessions of other gateways whose datagrams this one passes on, unsorted.
func (m *Manager) Proxied() (rows []placement.Session) {
	for _, c := range m.engine.Channels() {
		if row, owned := m.table.Owner(c.Device); owned && c == m.channelOf(row) && c.AtProxy {
			rows = append(rows, row)
		}
	}
	return rows
}

// routeTo returns the route by which this gateway takes over or calls the device of a row. If another gateway may have to
// pass its datagrams on, the route tries both ways; announceChannels must follow. transferred means that the row's owner
// is alive and gives the device away.
func (m *Manager) routeTo(row placement.Session, transferred bool) vpn.Route {
	front := m.frontOf(row)
	if front == m.self {
		return vpn.Route{Addr: row.Endpoint, Local: row.Local}
	}
	if r := (vpn.Route{Addr: row.Endpoint, Local: row.Local, Proxy: front}); m.isBalanced(row) && m.openRoute(row.Device, r) {
		return r
	}
	direct := m.addressOf(row.Device, row.Endpoint)
	_, virtual := m.cfg.Virtual.Lookup(row.Local)
	allowed := m.maySendDirectly(m.self, row)
	wanted := transferred || virtual || front != row.Owner || m.Pinned(row) || !allowed
	if wanted && (m.CanProxy(front) || !m.lives(front)) { // a dead one may come back
		r := vpn.Route{Addr: row.Endpoint, Local: row.Local, Proxy: front}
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

// routeThrough returns the route through front, which has passed an authentic message of a device here over the mesh. That
// happens when the device has a new port, or its proxy has restarted. The zero Route leaves the device where it is.
func (m *Manager) routeThrough(front cluster.GatewayID, k cluster.Key, d datagram) vpn.Route {
	m.mu.Lock()
	is := m.ownershipOf(k)
	m.mu.Unlock()
	own, _ := m.table.Own(k)
	stray := m.frontOf(own) == m.self && !own.Claimed && !own.Released && m.store.Now().Sub(own.Handshake) < strayTime
	r := vpn.Route{Addr: d.From, Local: d.Local, Proxy: front}
	balanced := m.isBalanced(rowBy(k, r))
	if own.Proxy.IsZero() && !balanced && m.maySendDirectly(m.self, rowBy(k, r)) {
		r = m.withDirect(k, r, own.Endpoint)
	}
	usable := balanced || !stray && !m.awaitsHolderLoop(own, front, d) && m.CanProxy(front) // a balancer has closed the old route
	if is != active && is != initiating || !usable || !m.openRoute(k, r) {
		return vpn.Route{}
	}
	m.announceChannels()
	return r
}

// hasPinhole reports whether a device holds a path open to a gateway, or is about to by its file.
func (m *Manager) hasPinhole(k cluster.Key, gateway cluster.GatewayID) bool {
	_, open := m.paths.address(k, gateway)
	return open || m.fileNames(k, gateway)
}

// fileNames reports whether the last file of a device has a gateway as a backup gateway.
func (m *Manager) fileNames(k cluster.Key, gateway cluster.GatewayID) bool {
	a, err := m.store.Access(k)
	return err == nil && slices.Contains(a.Backups, gateway)
}

// placeReachably is place, but keeps a device here that might not hear the target, or is not worth passing on. last is its
// latest row, from the source of its initiation.
func (m *Manager) placeReachably(
	last placement.Session, from netip.AddrPort, own placement.Load, now time.Time, r *rand.Rand,
) (target cluster.GatewayID, here bool) {
	target, here = m.place(last.Device, own, now, r)
	if here {
		return target, true
	}
	switch direct := m.mayAnswerDirectly(target, last, from); {
	case (m.Pinned(last) || !direct && m.proxiesWell(target)) && m.Ready():
		preferred := m.policies.preferred(last.Device)
		returns := target == m.lastGateway(last.Device, now) && now.Sub(last.Handshake) < proxiedConnectionLife
		wanted := returns || preferred != nil && preferred(target) && !preferred(m.self)
		worth := func(l placement.Load) bool { return l.Node == target && (wanted || placement.WorthProxying(own, l)) }
		here = !m.proxiesWell(target) || !slices.ContainsFunc(m.peers.peerLoads(now), worth)
	case !m.proxiesWell(target) && placement.ActiveHasRoom(own, nil):
		here = !direct || last.RoamingAt(from) != placement.Follows && !m.hasPinhole(last.Device, target)
	}
	return target, here
}

// learnRoute follows a Confirmed or Roamed event before its row is written, and returns what is known of the device now.
// m.mu is held.
func (m *Manager) learnRoute(e vpn.Event) placement.Roaming {
	last, _ := m.table.Latest(e.Device)
	known, proxy := last.RoamingAt(e.Endpoint), cluster.GatewayID(e.Proxy)
	served := last.Owner == m.self && !last.Released
	_, invited := m.invited[e.Device]
	invited = invited || served && !last.Proxy.IsZero()
	if e.Kind == vpn.Confirmed && !e.Initiator && !e.Imported {
		invited = m.steering.wasSteered(e.Device)
	} else if e.Endpoint != last.Endpoint && !m.hasPinhole(e.Device, m.self) {
		invited = false // it does not answer from where it was invited: something else led it here, such as a load balancer
	}
	delete(m.invited, e.Device)
	delete(m.searches, e.Device)
	delete(m.retrials, e.Device)
	if vpn.IsStream(e.Endpoint) { // that says nothing about the device's UDP
		return known
	}
	row := placement.Session{Device: e.Device, Owner: m.self, Endpoint: e.Endpoint, Local: e.Local, Proxy: proxy}
	if m.isBalanced(row) {
		if served && e.Endpoint != last.Endpoint && e.Endpoint.Addr() == last.Endpoint.Addr() {
			m.portChanges.note(e.Device, m.engine.Session(e.Device).RxBytes, time.Now())
		}
		return placement.RoamingUnknown // the balancer has chosen the way, not the device
	}
	if proxy.IsZero() {
		if invited && !(e.Local.IsValid() && e.Local == last.Local) { // else the address came here, not the device
			return known.After(true, m.hasPinhole(e.Device, m.self))
		}
		if known == placement.Missed { // without a proxy, no keepalive can show whether the pinhole was out of date
			return placement.RoamingUnknown
		}
		return known
	}
	if m.Has(evacuating) && m.holderOf(last) == proxy { // its virtual address has gone ahead, which says nothing about it
		return known
	}
	if !m.maySendDirectly(m.self, row) { // the direct way is not tried
		return known
	}
	// It may be proxied only because one datagram was lost. If nothing has changed since the last trial, one keepalive will do.
	_, open := m.paths.address(e.Device, m.self)
	at, trial := e.Endpoint, vpn.DirectTrial
	if served && last.Proxy.IsZero() && !vpn.IsStream(last.Endpoint) {
		at = last.Endpoint
	} else if served && !last.Claimed && last.Endpoint == e.Endpoint && !open {
		trial = 0
	}
	m.engine.TryDirect(e.Device, m.directTo(row, m.addressOf(e.Device, at)), trial)
	if trial > 0 { // an answer that is on its way through the proxy leads the device back there
		m.failover.retryKeepalives(time.Now(), e.Device)
	}
	// A path outlives the file that opened it by minutes. That a device with a renewed file ignores it says nothing about its client.
	return known.After(false, open && m.fileNames(e.Device, m.self))
}

// confirmMiss follows a keepalive of a device's spare peer from its known address. The keepalive may have opened the path
// again, at a router that keeps ports, so the first one starts another trial. A device that is heard through its proxy
// after that trial has a client that does not roam.
func (m *Manager) confirmMiss(k cluster.Key) {
	m.mu.Lock()
	defer m.mu.Unlock()
	row, owned := m.table.Owner(k)
	to, usable := m.pinholeRoute(k)
	if !owned || row.Owner != m.self || row.Roaming != placement.Missed || row.Claimed || row.Proxy.IsZero() || !usable {
		return
	}
	if end, tried := m.retrials[k]; !tried {
		m.retrials[k] = time.Now().Add(vpn.DirectTrial)
		m.engine.TryDirect(k, to, vpn.DirectTrial)
		m.failover.retryKeepalives(time.Now(), k)
	} else if m.engine.HeardWithin(k, time.Since(end)) && m.engine.RouteOf(k).Proxy == row.Proxy {
		row.Roaming = placement.Fixed
		m.table.Put(row)
		loop.Wake(m.rowWritten)
	}
}

// hasOtherPath reports whether a proxied device can do without its proxy, at another owner that takes devices.
func (m *Manager) hasOtherPath(row placement.Session) bool {
	return !m.Pinned(row) && slices.ContainsFunc(m.paths.gateways(row.Device), func(n cluster.GatewayID) bool {
		return n != row.Owner && n != row.Proxy && m.peers.accepts(n) && m.maySendDirectly(n, row)
	})
}

// mustLeaveProxy reports whether a device should be transferred because its proxy drains or is dead.
func (m *Manager) mustLeaveProxy(row placement.Session) bool {
	return !row.Proxy.IsZero() && !row.Claimed && m.frontOf(row) == row.Proxy && !m.peers.accepts(row.Proxy) && m.hasOtherPath(row)
}

// mustJoinFront reports whether a device should be transferred to the gateway that it sends to, because that one cannot
// be its proxy, or not for full-size packets.
func (m *Manager) mustJoinFront(row placement.Session) bool {
	front := m.frontOf(row)
	return front != m.self && m.peers.accepts(front) && !m.proxiesWell(front)
}

// leaveProxies transfers the devices that must leave their proxy.
func (m *Manager) leaveProxies(ctx context.Context) {
	must := func(row placement.Session) bool { return m.mustLeaveProxy(row) || m.mustJoinFront(row) }
	m.drainRound(ctx, m.activeDevices(must), m.linkedSuccessors(), nil)
	m.conditions.set(leavingProxies, false)
}

// keepPinned keeps a pinned device here, and reports so, if a successor cannot reach it even through this gateway.
func (m *Manager) keepPinned(k cluster.Key, successor cluster.GatewayID) bool {
	row, _ := m.table.Own(k)
	follows := (!m.Pinned(row) || m.reaches(row)(successor)) && m.maySendDirectly(successor, row)
	if follows || m.frontOf(row) != m.self || m.CanProxy(successor) || m.Has(Stopping) {
		return false
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.keepUntil[k] = time.Now().Add(keepUnreachable)
	return true
}

// becomesProxy reports whether this gateway becomes the proxy of a transferred device that still sends here, instead of
// taking it back. Other successors with an open path are tried first. m.mu is held.
func (m *Manager) becomesProxy(k cluster.Key, successor cluster.GatewayID) bool {
	row, _ := m.table.Owner(k)
	untried := func(n cluster.GatewayID) bool {
		return n != successor && m.peers.accepts(n) && !slices.Contains(m.missed[k], n) && m.maySendDirectly(n, row)
	}
	return row.Proxy == m.self && (m.Pinned(row) || !slices.ContainsFunc(m.paths.gateways(k), untried))
}
