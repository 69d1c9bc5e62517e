package session

import (
	"context"
	"time"

	"gatemesh/cluster"
	"gatemesh/node/loop"
)

const (
	pingFresh = time.Second // age of a heartbeat that shows that they are being sent
	pingPoll  = 100 * time.Millisecond
)

// Ping returns once the gateway has shown that it sends heartbeats, can change who owns a device, and would take over those
// of a dead gateway; or when ctx ends. None of that waits for the disk or the network. Run must have been called.
func (m *Manager) Ping(ctx context.Context) {
	fresh := pingFresh
	if m.resting() {
		fresh += loop.Period
	}
	for time.Since(m.peers.lastHeartbeat()) > fresh {
		if loop.Sleep(ctx, pingPoll) != nil {
			return
		}
	}
	m.isActive(cluster.Key{})              // takes m.mu
	for range 1 + cap(m.failover.wakeup) { // the last fits only when the loop has taken one
		select {
		case <-ctx.Done():
		case m.failover.wakeup <- struct{}{}:
		}
	}
}

func (p *peers) lastHeartbeat() time.Time {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.fence.last
}
