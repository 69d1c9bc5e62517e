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

// Count returns the number of sessions of this gateway or of a live peer, without the devices that
// [Manager.MayHaveLeft].
func (m *Manager) Count(id gateway.ID) int {
	n := m.peers.Of(id).Load.Sessions
	if id == m.self {
		n = m.engine.Count()
	}
	if !m.partition.Load().Doubts {
		return n
	}
	if m.isMuted(id) {
		return 0
	}
	return max(0, n-m.silentCounts()[id])
}

// silentCounts holds, for each gateway, the number of silent devices whose keys are still usable.
type silentCounts struct {
	byGateway map[gateway.ID]int
	expires   time.Time
}

// silentCounts returns a map that must not be modified. Counting reads every row, so the result is cached.
func (m *Manager) silentCounts() map[gateway.ID]int {
	began := time.Now()
	if last := m.silent.Load(); last != nil && began.Before(last.expires) {
		return last.byGateway
	}
	byGateway := map[gateway.ID]int{}
	now := m.store.Now()
	for row := range m.table.Served() {
		if !row.Silent.IsZero() && now.Sub(row.Handshake) <= vpn.RejectAfterTime {
			byGateway[row.Gateway]++
		}
	}
	m.silent.Store(&silentCounts{byGateway, began.Add(loop.CacheTTL(time.Since(began)))})
	return byGateway
}
