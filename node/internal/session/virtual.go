package session

import (
	"context"
	"net/netip"
	"slices"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/node/internal/session/vip"
	"gatemesh/vpn"
)

const (
	reliefTimeout = time.Second // how long a drain waits for other gateways to take the virtual addresses
	// reliefPoll is the interval at which a drain checks whether its virtual addresses have moved. It is long on purpose, so that
	// the new holder can open its proxy channels before the devices are transferred. Until then, the devices' datagrams travel over
	// the mesh, and could arrive here after their sessions have ended.
	reliefPoll = 150 * time.Millisecond
)

// Fitness returns how fit this gateway is to hold the virtual addresses that devices send to.
func (m *Manager) Fitness() vip.Fitness {
	p := m.assess()
	s := vip.Fitness{Priority: vip.Active, Split: p.anyUnreachable, Yields: p.inMinority, Unsure: p.outnumbered || !p.mayClaim(), Isolated: p.muted}
	switch {
	case m.Has(Starting) || m.cfg.Silenced():
		s.Priority = vip.Unfit
	case m.Has(evacuating):
		s.Priority = vip.Leaving
	case m.isStandby():
		s.Priority = vip.Standby
	}
	return s
}

// OnOwnClaims is the callback for [vip.Config.ClaimsChanged].
func (m *Manager) OnOwnClaims() {
	m.engine.ExpectUnknown(reliefTimeout) // a new holder gets all traffic before its proxy channels are open
	m.mesh.HeartbeatNow()
}

// OnHolders is the callback for [vip.Config.StatusChanged].
func (m *Manager) OnHolders() {
	loop.Wake(m.copies.wakeup)
	loop.Wake(m.holderWakeup)
	loop.Wake(m.failover.wakeup)
}

// waitRelieved waits, for at most reliefTimeout, until this gateway holds no virtual address that another gateway could take.
func (m *Manager) waitRelieved(ctx context.Context) {
	m.cfg.Virtual.Wake()
	for end := time.Now().Add(reliefTimeout); m.cfg.Virtual.Relievable() && time.Now().Before(end); {
		if loop.Sleep(ctx, reliefPoll) != nil {
			return
		}
	}
}

// IsVirtual reports whether an address is a virtual one. It does not block.
func (m *Manager) IsVirtual(addr netip.Addr) bool {
	_, is := m.cfg.Virtual.Lookup(addr)
	return is
}

// A device does not notice when the virtual address that it sends to moves, so its owner must reply through the new holder. A
// draining former holder can still send from the address for a second, so no packets are lost meanwhile.

const (
	channelTime  = 400 * time.Millisecond // time for a new holder to open its channels, and for a drain to move most devices
	holderReview = time.Second            // interval between route checks; a late datagram can switch a route back to a former holder
)

// holderOf returns the holder of the virtual address that the row's device sends to. It returns zero if the address is not
// virtual or has no holder.
func (m *Manager) holderOf(row placement.Session) gateway.ID {
	v, _ := m.cfg.Virtual.Lookup(row.Local)
	return v.Holder
}

// firstSuccessor returns the gateway that the row's device will send to once its owner is gone. For a device that sends to a virtual
// address, this is the holder or the next holder, so the result is the same before and after the address moves. For any other
// device, firstSuccessor returns the current entry gateway, which may be the owner itself.
//
// It also returns the owner for a device that sends to a virtual address at its owner but has NAT mappings for other gateways. Such
// devices can then be spread over those gateways, instead of all going to the next holder.
func (m *Manager) firstSuccessor(row placement.Session) gateway.ID {
	v, virtual := m.cfg.Virtual.Lookup(row.Local)
	other := func(n gateway.ID) bool { return !n.IsZero() && n != row.Owner }
	switch {
	case !virtual:
	case row.Proxy.IsZero() && !row.Roaming.IgnoresPaths() && slices.ContainsFunc(m.NATMappings(row.Device), other):
	case other(v.Holder):
		return v.Holder
	case len(v.Next) > 0:
		return v.Next[0]
	}
	return row.Entry()
}

// awaitsHolder reports whether the takeover of an unreachable gateway's device must wait until the device's virtual address has
// moved. As long as the address has not moved, only the mesh may be cut, and the owner may still be serving the device. A claim
// would then interrupt that working session when the partition heals.
func (m *Manager) awaitsHolder(row placement.Session, p partition) bool {
	v, _ := m.cfg.Virtual.Lookup(row.Local)
	if !v.Holder.IsZero() || len(v.Next) == 0 || p.outnumbered || !slices.Contains(p.unreachable, row.Owner) {
		return false
	}
	return row.Roaming.IgnoresPaths() || !slices.ContainsFunc(m.NATMappings(row.Device), m.lives)
}

// routesViaFormerHolder reports whether the row's route leads through a former holder of its virtual address.
func (m *Manager) routesViaFormerHolder(row placement.Session) bool {
	return m.entryOf(row) != row.Entry()
}

// awaitsHolderLoop reports whether rerouting should be left to holderLoop. That is the case if the datagram reached another
// gateway only because a virtual address moved there, and the old route still works. Rerouting now would send replies along the
// new route before its proxy channel is open.
func (m *Manager) awaitsHolderLoop(own placement.Session, entry gateway.ID, d datagram) bool {
	return m.IsVirtual(own.Local) && d.Local == own.Local && d.From == own.Endpoint && entry != own.Entry() && m.lives(own.Entry())
}

// holderLoop reroutes this gateway's devices when virtual addresses move.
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
				m.redialViaHolders()
			}
			review, fresh = time.After(holderReview), false
		}
	}
}

// followHolders changes the routes that lead through former holders. If early is true and the old route still works, it only
// opens the new proxy channel. The route then changes with the device's first datagram through that channel.
func (m *Manager) followHolders(early bool) {
	routes := map[cluster.Key]vpn.Route{}
	for _, row := range m.table.OwnedBy(m.self) {
		switch {
		case m.holderOf(row).IsZero() || !m.isActive(row.Device):
		case m.mustJoinEntry(row):
			m.conditions.set(leavingProxies, true)
			loop.Wake(m.drainWakeup)
		case m.routesViaFormerHolder(row):
			r := m.routeTo(row, false)
			if !early || m.entryOf(row) == m.self || !m.lives(row.Entry()) {
				routes[row.Device] = r
			}
		}
	}
	if early {
		for _, row := range m.dialedViaFormerHolder() {
			m.routeTo(row, false) // opens the channel
		}
	}
	m.announceChannels()
	for k, r := range routes {
		m.engine.Reroute(k, r)
	}
}

// redialViaHolders repeats the handshakes that may have gone through a former holder.
func (m *Manager) redialViaHolders() {
	for _, row := range m.dialedViaFormerHolder() {
		m.redial(row)
	}
	m.announceChannels()
}

// dialedViaFormerHolder returns the rows of devices that were taken over without keys before their virtual address moved.
func (m *Manager) dialedViaFormerHolder() (rows []placement.Session) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for k, o := range m.ownership {
		if row, _ := m.table.Latest(k); o == initiating && m.routesViaFormerHolder(row) {
			rows = append(rows, row)
		}
	}
	return rows
}
