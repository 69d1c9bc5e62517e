package session

import (
	"context"
	"net/netip"
	"time"

	"gatemesh/node/loop"
	"gatemesh/node/session/vip"
)

const (
	reliefTimeout = time.Second // for which a drain waits until other gateways have taken the virtual addresses
	// reliefPoll lets the new holder open its channels before the devices are transferred. Until then their datagrams come
	// over the mesh, and could arrive after their sessions have ended here.
	reliefPoll = 150 * time.Millisecond
)

// Standing is [vip.Config.Standing].
func (m *Manager) Standing() vip.Standing {
	p := m.assess()
	s := vip.Standing{Priority: vip.Active, Split: p.anyLost, Yields: p.yields, Unsure: p.outnumbered || !p.mayClaim(), Isolated: p.muted}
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

// OnOwnClaims is [vip.Config.ClaimsChanged].
func (m *Manager) OnOwnClaims() {
	m.engine.ExpectUnknown(reliefTimeout) // if it has taken an address, all its traffic comes here before channels are open
	m.mesh.HeartbeatNow()
}

// OnHolders is [vip.Config.StatusChanged].
func (m *Manager) OnHolders() {
	loop.Wake(m.copies.wakeup)
	loop.Wake(m.holderWakeup)
	loop.Wake(m.failover.wakeup)
}

// waitRelieved returns when other gateways have taken the virtual addresses of this one, as far as they can.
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
