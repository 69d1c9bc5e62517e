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
		frozen := func(ctx context.Context) int {
			asked.Add(1)
			<-ctx.Done()
			return 0
		}
		const requests, pause = 100, 100 * time.Millisecond
		begin := time.Now()
		for range requests {
			wait := p.Start(t.Context(), frozen)
			wait()
			time.Sleep(pause)
		}
		time.Sleep(PollTimeout) // until the last poll has ended
		if waited := time.Since(begin) - requests*pause - PollTimeout; waited != PollWait {
			t.Errorf("waited %v, want %v", waited, PollWait)
		}
		if n := asked.Load(); n > 6 {
			t.Errorf("asked %d times, want at most 6", n)
		}
	})
}
