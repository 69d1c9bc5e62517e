package session

import (
	"context"
	"net/netip"
	"time"

	"gatemesh/node/loop"
	"gatemesh/node/session/vip"
)

const (
	reliefTimeout = time.Second // how long a drain waits for other gateways to take the virtual addresses
	// reliefPoll gives the new holder time to open its proxy channels before the devices are transferred. Until then their
	// datagrams travel over the mesh, and could arrive after their sessions have ended here.
	reliefPoll = 150 * time.Millisecond
)

// Fitness is the callback for [vip.Config.Fitness].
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
