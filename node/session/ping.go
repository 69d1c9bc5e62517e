package session

import (
	"context"
	"time"

	"gatemesh/cluster"
	"gatemesh/node/loop"
)

const (
	pingFresh = time.Second // maximum age of the last heartbeat
	pingPoll  = 100 * time.Millisecond
)

// Ping is a liveness check. It returns once heartbeats are being sent, m.mu can be acquired and the failover loop is responsive,
// or when ctx ends. None of these waits for the disk or the network. Run must have been called.
func (m *Manager) Ping(ctx context.Context) {
	fresh := pingFresh
	if m.singleGateway() {
		fresh += loop.Period
	}
	for time.Since(m.peers.lastHeartbeat()) > fresh {
		if loop.Sleep(ctx, pingPoll) != nil {
			return
		}
	}
	m.isActive(cluster.Key{})              // takes m.mu
	for range 1 + cap(m.failover.wakeup) { // the last send completes only after the loop has received one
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
