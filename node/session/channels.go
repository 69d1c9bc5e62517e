package session

import (
	"context"
	"net/netip"
	"slices"
	"sync"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/placement"
	"gatemesh/mesh"
	"gatemesh/node/loop"
	"gatemesh/vpn"
)

// A proxy opens a proxy channel with each initiation that it forwards. An owner opens one when it takes a device over, or
// receives from the device through another gateway. Both ends keep the channel as long as the session's row refers to it.

// kindChannels carries a list of channelRequest from an owner to a proxy.
const kindChannels mesh.Message[channelBatch] = "channels"

const (
	channelReview      = time.Second
	maxChannelRequests = 256 // in one message
)

// channelRequest asks a proxy to open its end of a channel.
type channelRequest struct {
	Device cluster.Key    `cbor:"1,keyasint"`
	Addr   netip.AddrPort `cbor:"2,keyasint"`
	Local  netip.Addr     `cbor:"3,keyasint"`
	Number uint32         `cbor:"4,keyasint"`
}

type channelBatch []channelRequest

func (b channelBatch) Valid() bool {
	bad := func(r channelRequest) bool { return r.Number == 0 || !r.Addr.IsValid() || !zoneless(r.Addr, r.Local) }
	return len(b) <= maxChannelRequests && !slices.ContainsFunc(b, bad)
}

// zoneless reports whether neither address has an IPv6 zone. Zones are host-specific and cannot be stored in a row.
func zoneless(addr netip.AddrPort, local netip.Addr) bool {
	return addr.Addr().Zone() == "" && local.Zone() == ""
}

// channelRequests batches requests, so that thousands of takeovers need only a few messages.
type channelRequests struct {
	mu      sync.Mutex // guards the field below
	waiting map[cluster.GatewayID][]channelRequest
}

// CanProxy reports whether this gateway and another one reach each other's WireGuard port at their mesh addresses, so that
// either can be the other's proxy.
func (m *Manager) CanProxy(id cluster.GatewayID) bool {
	r, _ := m.peers.report(id)
	return r.Port != 0 && m.engine.Reaches(id)
}

// proxiesWell is like CanProxy, but also requires that the link carries full-size packets. A link with a smaller MTU is a last
// resort.
func (m *Manager) proxiesWell(id cluster.GatewayID) bool {
	return m.CanProxy(id) && m.engine.LinkMTU(id) == 0
}

// probePartner probes another gateway's WireGuard port. It is called with each heartbeat from that gateway.
func (m *Manager) probePartner(member mesh.Member) {
	if r, _ := m.peers.report(cluster.GatewayID(member.ID)); r.Port != 0 {
		m.engine.Probe(member.ID, netip.AddrPortFrom(member.Addr.Addr().Unmap(), r.Port), m.mesh.Addr().Addr().Unmap())
	}
}

// openChannel opens a proxy channel in the engine and returns its number, or 0 on failure.
func (m *Manager) openChannel(c vpn.Channel, number uint32) uint32 {
	if !zoneless(c.Addr, c.Local) {
		return 0
	}
	number, err := m.engine.OpenChannel(c, number)
	if err != nil {
		m.log.Debug("channel not opened", "gateway", cluster.GatewayID(c.Partner), "err", err)
	}
	return number
}

// offerChannel opens the proxy channel through which the target of a forwarded initiation may respond. It returns the channel's
// number, or 0 if there is none.
func (m *Manager) offerChannel(k cluster.Key, from vpn.Route, target cluster.GatewayID) uint32 {
	if !m.CanProxy(target) {
		return 0
	}
	return m.openChannel(vpn.Channel{Device: k, Addr: from.Addr, Local: from.Local, Partner: target, AtProxy: true}, 0)
}

// answerRoute returns the route for the response to an initiation that another gateway has forwarded or returned.
func (m *Manager) answerRoute(i steeredInitiation, from cluster.GatewayID) vpn.Route {
	if i.Returned {
		return vpn.Route{Addr: i.From, Local: i.Local}
	}
	r := vpn.Route{Addr: i.From, Local: i.Local, Proxy: from}
	if i.Channel == 0 || m.openChannel(vpn.Channel{Device: i.Device, Addr: i.From, Local: i.Local, Partner: from}, i.Channel) == 0 {
		return m.directTo(rowBy(i.Device, r), i.From)
	}
	if !m.NonRoaming(m.latestAt(i.Device, i.From, from, i.Local)) && m.maySendDirectly(m.self, rowBy(i.Device, r)) {
		at := i.From
		if !m.allowsDirect(m.self, rowBy(i.Device, r), false) { // the NAT restores the public address only in the backup peer's flow
			at = m.addressOf(i.Device, at)
		}
		r = m.withDirect(i.Device, r, at)
	}
	return r
}

// openRoute opens the owner's end of the route's proxy channel and reports whether that succeeded. The caller must then call
// announceChannels.
func (m *Manager) openRoute(k cluster.Key, r vpn.Route) bool {
	number := m.openChannel(vpn.Channel{Device: k, Addr: r.Addr, Local: r.Local, Partner: r.Proxy}, 0)
	if number == 0 {
		return false
	}
	q := &m.channelRequests
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.waiting == nil {
		q.waiting = map[cluster.GatewayID][]channelRequest{}
	}
	q.waiting[r.Proxy] = append(q.waiting[r.Proxy], channelRequest{k, r.Addr, r.Local, number})
	return true
}

// announceChannels asks the proxies to open their ends. It does not block.
func (m *Manager) announceChannels() {
	q := &m.channelRequests
	q.mu.Lock()
	defer q.mu.Unlock()
	for proxy, requests := range q.waiting {
		for batch := range slices.Chunk(requests, maxChannelRequests) {
			_ = kindChannels.Send(m.mesh, mesh.GatewayID(proxy), batch) // if it is lost, the device's next message comes over the mesh
		}
	}
	q.waiting = nil
}

func (m *Manager) onChannels(from mesh.GatewayID, requests channelBatch) error {
	for _, r := range requests {
		m.openChannel(vpn.Channel{Device: r.Device, Addr: r.Addr, Local: r.Local, Partner: from, AtProxy: true}, r.Number)
	}
	return nil
}

// channelOf returns this gateway's end of the row's proxy channel, or zero if this gateway is neither end.
func (m *Manager) channelOf(row placement.Session) vpn.Channel {
	c := vpn.Channel{Device: row.Device, Addr: row.Endpoint, Local: row.Local, Partner: row.Proxy}
	if row.Proxy == m.self {
		c.Partner, c.AtProxy = row.Owner, true
	} else if row.Owner != m.self || row.Proxy.IsZero() {
		return vpn.Channel{}
	}
	return c
}

// channelInUse reports whether a session uses a channel.
func (m *Manager) channelInUse(c vpn.Channel) bool {
	if c.AtProxy {
		row, owned := m.table.Owner(c.Device)
		return owned && c == m.channelOf(row) && m.lives(row.Owner)
	}
	own, _ := m.table.Own(c.Device)
	return c == m.channelOf(own) && (!own.Released || m.isInitiating(c.Device))
}

func (m *Manager) isInitiating(k cluster.Key) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.ownershipOf(k) == initiating
}

// channelLoop closes unused proxy channels, and reroutes devices whose proxy has restarted or is leaving.
func (m *Manager) channelLoop(ctx context.Context) error {
	tick := time.Tick(channelReview)
	var known []successor
	for loop.Wait(ctx, nil, tick) {
		serving := slices.DeleteFunc(m.peers.successorCandidates(), func(s successor) bool { return !m.CanProxy(s.Node) })
		fresh := map[cluster.GatewayID]bool{}
		for _, s := range serving {
			if fresh[s.Node] = !slices.Contains(known, s); fresh[s.Node] {
				m.dialThrough(s.Node)
			}
		}
		known = serving
		m.engine.ReviewChannels(func(c vpn.Channel) bool {
			used := m.channelInUse(c)
			if used && !c.AtProxy {
				m.reviewProxied(c.Device, fresh[c.Partner])
			}
			return used
		})
		m.announceChannels()
	}
	return nil
}

// reviewProxied repairs the route of a proxied device that this gateway owns. fresh means that the proxy may have lost the
// channel's state.
func (m *Manager) reviewProxied(k cluster.Key, fresh bool) {
	switch own, _ := m.table.Own(k); {
	case own.Proxy.IsZero():
	case fresh && (own.Released || own.Claimed):
		m.redial(own)
	case fresh:
		m.openRoute(k, vpn.Route{Addr: own.Endpoint, Local: own.Local, Proxy: own.Proxy})
	case !m.lives(own.Proxy) && m.losesEntry(own) && !m.awaitsTransfer(own):
		m.dialNextPath(own)
	case m.mustLeaveProxy(own), m.mustJoinEntry(own):
		m.conditions.set(leavingProxies, true)
		loop.Wake(m.drainWakeup)
	case m.lives(own.Proxy) && m.losesEntry(own) && !own.Released && !m.isBalanced(own): // a stopping proxy waits for this attempt
		m.engine.TryDirect(k, m.directTo(own, m.addressOf(k, own.Endpoint)), vpn.DirectTrial)
	}
}

// redial starts another handshake with a device that could not respond to a takeover while its proxy was down.
func (m *Manager) redial(own placement.Session) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if is := m.ownershipOf(own.Device); is == initiating || is == active {
		m.engine.InitiateNow(own.Device, m.routeTo(own, false))
	}
}

// dialThrough starts handshakes, through a gateway that has restarted, with its former devices that have not switched to this
// gateway. Such devices are non-roaming, which was not known at the takeover.
func (m *Manager) dialThrough(entry cluster.GatewayID) {
	var rows []placement.Session
	m.mu.Lock()
	for k, was := range m.invited {
		if own, _ := m.table.Own(k); was.Proxy == entry && own.Proxy.IsZero() && own.Roaming != placement.Follows {
			rows = append(rows, placement.Session{Device: k, Endpoint: was.Endpoint, Local: was.Local, Proxy: entry})
		}
	}
	m.mu.Unlock()
	for _, row := range rows {
		m.redial(row)
	}
}

// onProxyDown tries to reach the devices of a dead proxy directly. The attempts continue until each device is heard.
func (m *Manager) onProxyDown(id cluster.GatewayID) {
	for _, c := range m.engine.Channels() {
		if own, _ := m.table.Own(c.Device); own.Proxy == id && !own.Released && c == m.channelOf(own) && !m.isBalanced(own) {
			if m.maySendDirectly(m.self, own) {
				m.engine.TryDirect(c.Device, m.directTo(own, m.addressOf(c.Device, c.Addr)), vpn.DirectTrial)
			}
			m.reviewProxied(c.Device, false)
		}
	}
}
