package session

import (
	"net/netip"
	"time"
)

// A non-roaming client still accepts messages from a gateway that claims it wrongly. Its replay window then rejects the owner's
// lower counters. The owner keeps hearing the device, so no re-handshake is triggered by silence. It detects the need for new
// keys in afterUnknownResponse and rehandshakeWithdrawn instead.

// rehandshakeDelay outlasts the other gateway's quick re-handshakes. A client keeps only one handshake in progress.
const rehandshakeDelay = rehandshakeSilence + 2*rehandshakeInterval

// OnUnknownResponse is the engine's callback for a handshake response with an unknown index. It does not block.
func (m *Manager) OnUnknownResponse(from netip.AddrPort) {
	select {
	case m.misrouted.responses <- from:
	default:
	}
}

// afterUnknownResponse schedules a re-handshake with the device at from. During a partition, a non-roaming device sends its
// response to the claimant's initiation here.
func (m *Manager) afterUnknownResponse(from netip.AddrPort, now time.Time) {
	m.mu.Lock()
	k, _, ok := m.endpoints.device(from)
	m.mu.Unlock()
	if ok {
		m.failover.rehandshakeAfter(k, now.Add(rehandshakeDelay))
	}
}

// rehandshakeWithdrawn runs after a partition. It schedules a re-handshake with each device whose current keys appear in another
// gateway's withdrawn claim.
func (m *Manager) rehandshakeWithdrawn() {
	for _, row := range m.table.OwnedBy(m.self) {
		if m.table.ClaimWithdrawn(row) {
			m.failover.rehandshakeAfter(row.Device, time.Now().Add(rehandshakeDelay))
		}
	}
}
