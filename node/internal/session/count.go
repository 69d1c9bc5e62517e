package session

import (
	"time"

	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/node/internal/peers"
	"gatemesh/vpn"
)

// MayHaveLeft reports whether the row's device may be served on the other side of a split, although its serving gateway
// on this side still has keys. No gateway can say so while the split lasts. The sign is that this side does not expect
// to keep the devices, and that the device has fallen silent or its serving gateway carries no packets. MayHaveLeft
// does not block.
func (m *Manager) MayHaveLeft(row placement.Session) bool {
	return m.partition.Load().Doubts && (!row.Silent.IsZero() || m.isMuted(row.Gateway))
}

// isMuted reports whether a live gateway carries no packets, as while it is isolated.
func (m *Manager) isMuted(id gateway.ID) bool {
	if id == m.self {
		return m.Has(Isolated)
	}
	g := m.peers.Of(id)
	return g.HasReport() && g.Report.Fitness == peers.Unfit
}

// IsConnected reports whether the device of a serving gateway's row has usable keys at the given time of the store's
// clock, and a route that works. A takeover proves neither: until the new gateway has heard the device, the answer is
// that for the gateway which heard it last. In a split, a device that may have left is not connected.
func (m *Manager) IsConnected(row placement.Session, now time.Time) bool {
	if row.Claimed {
		heard, known := m.table.Confirmed(row.Device)
		if !known || heard.Released {
			return false
		}
		row = heard
	}
	return HasKeys(row, now) && m.RouteLives(row) && !m.MayHaveLeft(row)
}

// HasKeys reports whether the keys of a row's last handshake can still be used.
func HasKeys(row placement.Session, now time.Time) bool {
	return now.Sub(row.Handshake) <= vpn.RejectAfterTime
}

// RouteLives reports whether both the serving gateway and the entry gateway of a row are alive.
func (m *Manager) RouteLives(row placement.Session) bool {
	lives := func(id gateway.ID) bool { return id == m.self || m.peers.Of(id).Alive() }
	return lives(row.Gateway) && (row.Proxy.IsZero() || lives(m.EntryOf(row)))
}

// Count returns the number of connected devices that a gateway was the last to hear; see [Manager.IsConnected]. So a
// device counts once while it moves, although two gateways have its keys.
func (m *Manager) Count(id gateway.ID) (n int) {
	for _, g := range m.routeGroups() {
		if row := g.Example; row.Gateway == id && m.RouteLives(row) && !m.MayHaveLeft(row) {
			n += g.Devices
		}
	}
	return n
}

// cachedGroups is a result of [Manager.routeGroups].
type cachedGroups struct {
	groups  []placement.RouteGroup
	expires time.Time
}

// routeGroups groups the devices whose keys are usable. That reads every row, so the result is cached, and must not be
// modified.
func (m *Manager) routeGroups() []placement.RouteGroup {
	began := time.Now()
	if last := m.groups.Load(); last != nil && began.Before(last.expires) {
		return last.groups
	}
	groups := m.table.RouteGroups(m.store.Now().Add(-vpn.RejectAfterTime))
	m.groups.Store(&cachedGroups{groups, began.Add(loop.CacheTTL(time.Since(began)))})
	return groups
}
