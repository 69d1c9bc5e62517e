package session

import (
	"context"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/placement"
	"gatemesh/node/loop"
)

// The transfer of a proxied session can overtake the datagrams between proxy and owner, in both directions.

// transferLinger is how long a session outlasts its transfer to its proxy.
const transferLinger = 100 * time.Millisecond

// flushProxies waits until the last messages to paused devices have passed their proxies. A device refuses them once it
// has seen the higher counters of the successor.
func (m *Manager) flushProxies(routes []rowRoute) {
	flushed := map[cluster.GatewayID]bool{}
	for _, r := range routes {
		if !flushed[r.Proxy] && m.peers.isAlive(r.Proxy) {
			flushed[r.Proxy] = true
			m.engine.Flush(r.Proxy)
		}
	}
}

// drainLingering is a drainRound that may have proxied devices. A proxy that takes one over hears it at once, while what
// it has passed on is still under way. So those sessions end only after transferLinger.
func (m *Manager) drainLingering(ctx context.Context, devices []cluster.Key, candidates []successor) {
	proxied := m.activeDevices(func(row placement.Session) bool { return m.frontOf(row) != m.self })
	m.mu.Lock()
	for _, k := range proxied {
		m.lingering[k] = true
	}
	m.mu.Unlock()
	m.drainRound(ctx, devices, candidates, nil)
	if len(proxied) == 0 {
		return
	}
	_ = loop.Sleep(ctx, transferLinger)
	m.mu.Lock()
	defer m.mu.Unlock()
	for k := range m.lingering {
		delete(m.lingering, k)
		if row, _ := m.table.Latest(k); row.Owner != m.self { // else the claim is still to come
			m.applyTableRow(k)
		}
	}
}
