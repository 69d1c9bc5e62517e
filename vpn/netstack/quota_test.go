package netstack

import (
	"context"
	"net/netip"
	"slices"
	"testing"
	"testing/synctest"
	"time"
)

func TestQuotaServesWaitersInOrder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		q := NewQuota(1, 1, noBranch)
		release := q.Take(netip.MustParseAddr("100.64.0.2"))
		var served []int
		for i, patience := range []time.Duration{time.Hour, time.Second, time.Hour} {
			go func() {
				ctx, cancel := context.WithTimeout(t.Context(), patience)
				defer cancel()
				if release := q.Wait(ctx, netip.MustParseAddr("100.64.0.3")); release != nil {
					served = append(served, i)
					release()
				}
			}()
			synctest.Wait()
		}
		time.Sleep(time.Minute) // waiter 1 gives up
		release()
		synctest.Wait()
		if !slices.Equal(served, []int{0, 2}) {
			t.Errorf("the waiters %v were served, want [0 2]", served)
		}
		if q.inUse()+len(q.waiting) > 0 {
			t.Errorf("%d units are in use, and %d addresses wait; want none", q.inUse(), len(q.waiting))
		}
	})
}
