package session

import (
	"net/netip"
	"time"
)

// A client that does not follow still accepts the messages of a gateway that claims it wrongly. Its replay window then
// refuses the lower counters of its owner, who goes on hearing it and so sees no reason to recall it. Two signs tell the
// owner that it needs new keys.

// strayPause after the last sign, the claimant has ended its quick recalls: a client keeps one handshake only.
const strayPause = recallAfter + 2*recallInterval

// OnStrayResponse is the engine's callback. It does not block.
func (m *Manager) OnStrayResponse(from netip.AddrPort) {
	select {
	case m.misrouted.responses <- from:
	default:
	}
}

// afterStrayResponse is the sign during a split: the device answers the claimant's initiation, but here.
func (m *Manager) afterStrayResponse(from netip.AddrPort, now time.Time) {
	m.mu.Lock()
	k, _, ok := m.endpoints.device(from)
	m.mu.Unlock()
	if ok {
		m.failover.recallAt(k, now.Add(strayPause))
	}
}

// recallWithdrawn looks for the sign after it: the claimant's row names the keys that are still in use here.
func (m *Manager) recallWithdrawn() {
	for _, row := range m.table.OwnedBy(m.self) {
		if m.table.ClaimWithdrawn(row) {
			m.failover.recallAt(row.Device, time.Now().Add(strayPause))
		}
	}
}
