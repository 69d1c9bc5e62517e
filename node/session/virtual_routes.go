package session

import (
	"context"
	"slices"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/placement"
	"gatemesh/mesh"
	"gatemesh/node/loop"
	"gatemesh/vpn"
)

// A device that sends to a virtual address notices nothing when that moves. Its owner has to answer through the new
// holder. A former holder that drains can still send from the address for a second, so nothing is lost meanwhile.

const (
	channelTime  = 400 * time.Millisecond // for a new holder to open its channels, and for a drain to move most devices
	holderReview = time.Second            // between checks: a late datagram can lead a route back to a former holder
)

// holderOf returns who holds the virtual address to which the device of a row sends; zero: nobody, or it is none.
func (m *Manager) holderOf(row placement.Session) cluster.GatewayID {
	v, _ := m.cfg.Virtual.Lookup(row.Local)
	return v.Holder
}

// firstSuccessor returns the gateway to which the device of a row sends once its owner is gone. The answer is the same
// before and after a virtual address moves. It returns the owner if no gateway comes first. That includes a holder's
// devices with other open paths, which spread over all gateways.
func (m *Manager) firstSuccessor(row placement.Session) cluster.GatewayID {
	v, virtual := m.cfg.Virtual.Lookup(row.Local)
	other := func(n cluster.GatewayID) bool { return !n.IsZero() && n != row.Owner }
	switch {
	case !virtual:
	case row.Proxy.IsZero() && !row.Roaming.IgnoresPaths() && slices.ContainsFunc(m.OpenPaths(row.Device), other):
	case other(v.Holder):
		return v.Holder
	case len(v.Next) > 0:
		return v.Next[0]
	}
	return row.Front()
}

// awaitsHolder reports whether the takeover of a lost gateway's device waits until its virtual address has moved. If only
// the mesh is cut it never does, and a claim would interrupt a working session when the cut heals.
func (m *Manager) awaitsHolder(row placement.Session, p partition) bool {
	v, _ := m.cfg.Virtual.Lookup(row.Local)
	if !v.Holder.IsZero() || len(v.Next) == 0 || p.outnumbered || !slices.Contains(p.lost, mesh.GatewayID(row.Owner)) {
		return false
	}
	return row.Roaming.IgnoresPaths() || !slices.ContainsFunc(m.OpenPaths(row.Device), m.lives)
}

// leftByAddress reports whether the route of a row leads through a former holder.
func (m *Manager) leftByAddress(row placement.Session) bool { return m.frontOf(row) != row.Front() }

// awaitsHolderLoop reports whether a datagram came to another gateway only because a virtual address has moved there,
// while the old route still works. Answers by the new one would arrive before its channel is open.
func (m *Manager) awaitsHolderLoop(own placement.Session, front cluster.GatewayID, d datagram) bool {
	return m.IsVirtual(own.Local) && d.Local == own.Local && d.From == own.Endpoint && front != own.Front() && m.lives(own.Front())
}

// holderLoop has the routes of this gateway's devices follow the virtual addresses.
func (m *Manager) holderLoop(ctx context.Context) error {
	var review <-chan time.Time
	for fresh := false; ; {
		select {
		case <-ctx.Done():
			return nil
		case <-m.holderWakeup:
			if len(m.cfg.Virtual.All()) > 0 {
				m.followHolders(true)
				review, fresh = time.After(channelTime), true
			}
		case <-review:
			m.followHolders(false)
			if fresh {
				m.callByHolders()
			}
			review, fresh = time.After(holderReview), false
		}
	}
}

// followHolders changes the routes that lead through former holders. If early, it only opens the channel for one that
// still works; the device's first datagram through it changes the route.
func (m *Manager) followHolders(early bool) {
	routes := map[cluster.Key]vpn.Route{}
	for _, row := range m.table.OwnedBy(m.self) {
		switch {
		case m.holderOf(row).IsZero() || !m.isActive(row.Device):
		case m.mustJoinFront(row):
			m.conditions.set(leavingProxies, true)
			loop.Wake(m.drainWakeup)
		case m.leftByAddress(row):
			if r := m.routeTo(row, false); !early || m.frontOf(row) == m.self || !m.lives(row.Front()) {
				routes[row.Device] = r
			}
		}
	}
	if early {
		for _, row := range m.calledByFormerHolder() {
			m.routeTo(row, false) // opens the channel
		}
	}
	m.announceChannels()
	for k, r := range routes {
		m.engine.Reroute(k, r)
	}
}

// callByHolders repeats the handshakes that may have gone through a former holder.
func (m *Manager) callByHolders() {
	for _, row := range m.calledByFormerHolder() {
		m.callAgain(row)
	}
	m.announceChannels()
}

// calledByFormerHolder returns the rows of devices that were taken over without keys before their address had moved.
func (m *Manager) calledByFormerHolder() (rows []placement.Session) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for k, o := range m.ownership {
		if row, _ := m.table.Latest(k); o == initiating && m.leftByAddress(row) {
			rows = append(rows, row)
		}
	}
	return rows
}
