package replication

import (
	"context"
	"time"

	"gatemesh/internal/loop"
)

const (
	awaitPoll = 5 * time.Millisecond
	// appliedWait limits AwaitApplied, so that a gateway that has just failed does not delay a login.
	appliedWait = time.Second
)

// AwaitApplied waits up to a second until all linked gateways have applied this gateway's writes.
func (m *Monitor) AwaitApplied(ctx context.Context) {
	mark := m.cfg.Store.Mark()
	ctx, cancel := context.WithTimeout(ctx, appliedWait)
	defer cancel()
	for !m.Applied(mark) {
		if loop.Sleep(ctx, awaitPoll) != nil {
			return
		}
	}
}

// AwaitCopies waits up to limit until the wanted number of other gateways have stored this gateway's writes. It returns
// the number of other gateways that have the writes.
func (m *Monitor) AwaitCopies(ctx context.Context, want int, limit time.Duration) int {
	mark := m.cfg.Store.Mark()
	for end := time.Now().Add(limit); ; {
		copies := m.Copies(mark)
		if copies >= want || !time.Now().Before(end) || loop.Sleep(ctx, awaitPoll) != nil {
			return copies
		}
	}
}
