package cache

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

func TestFrozenPeerDelaysOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var p Polled[int]
		var asked atomic.Int32
		begin := time.Now()
		for range 100 {
			p.Start(t.Context(), func(ctx context.Context) int { asked.Add(1); <-ctx.Done(); return 0 })()
			time.Sleep(100 * time.Millisecond)
		}
		time.Sleep(PollTimeout)
		if waited := time.Since(begin) - 10*time.Second - PollTimeout; waited != PollWait {
			t.Errorf("waited %v, want %v", waited, PollWait)
		}
		if n := asked.Load(); n > 6 {
			t.Errorf("asked %d times, want at most 6", n)
		}
	})
}
