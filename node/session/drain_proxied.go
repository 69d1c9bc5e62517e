package session

import (
	"context"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/placement"
	"gatemesh/node/loop"
)

// The transfer of a proxied session can overtake datagrams that are in flight between proxy and owner, in either direction.

// transferLinger is how long the old owner keeps a session after transferring it to its proxy.
const transferLinger = 100 * time.Millisecond

// flushProxies waits until the last messages to paused devices have passed through their proxies. A device would reject them
// after seeing the successor's higher counters.
func (m *Manager) flushProxies(routes []rowRoute) {
	flushed := map[cluster.GatewayID]bool{}
	for _, r := range routes {
		if !flushed[r.Proxy] && m.peers.isAlive(r.Proxy) {
			flushed[r.Proxy] = true
			m.engine.Flush(r.Proxy)
		}
	}
}

// drainLingering is like drainRound, but keeps the sessions of proxied devices for transferLinger. A proxy that takes a device
// over confirms it at once, while datagrams that it forwarded earlier are still in flight.
func (m *Manager) drainLingering(ctx context.Context, devices []cluster.Key, candidates []successor) {
	proxied := m.activeDevices(func(row placement.Session) bool { return m.entryOf(row) != m.self })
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
		if row, _ := m.table.Latest(k); row.Owner != m.self { // otherwise the claim has not arrived yet
			m.applyTableRow(k)
		}
	}
}
