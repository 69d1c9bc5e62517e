package network

import (
	"bytes"
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

// A flood must leave the connection to heartbeats, and still use it.
func TestFallbackAdaptsToLink(t *testing.T) {
	for _, link := range []struct {
		rate, least int // bytes per second: of the link, and to arrive
		roundTrip   time.Duration
	}{
		{rate: 125_000, least: 75_000, roundTrip: 20 * time.Millisecond},
		{rate: 100_000_000, least: 2_500_000, roundTrip: 20 * time.Millisecond},
	} {
		synctest.Test(t, func(t *testing.T) {
			var arrived atomic.Int64
			d := newMeshFallback(func(_ context.Context, batch []byte) error {
				busy := time.Duration(len(batch)) * time.Second / time.Duration(link.rate)
				if _, err := splitBatch(batch); err != nil {
					t.Errorf("splitBatch: %v", err)
				}
				if limit := 150 * time.Millisecond; busy > limit {
					t.Errorf("a batch takes the link for %v, want at most %v", busy, limit)
				}
				time.Sleep(busy + link.roundTrip)
				arrived.Add(int64(len(batch)))
				return nil
			})
			go d.run(t.Context())
			packet := make([]byte, 1400)
			for range 300 { // 3 s
				for n := 0; d.put(packet); n++ {
					if n > 2*fallbackQueue/len(packet) {
						t.Fatal("the queue has no end")
					}
				}
				time.Sleep(10 * time.Millisecond)
			}
			if rate := int(arrived.Load() / 3); rate < link.least {
				t.Errorf("%d of %d bytes per second arrive, want at least %d", rate, link.rate, link.least)
			}
			time.Sleep(5 * time.Second) // until the queue is empty
		})
	}
}

func FuzzSplitBatch(f *testing.F) {
	f.Add(append([]byte{0, 20}, make([]byte, 20)...))
	f.Add([]byte{0, 0, 255, 255, 1})
	f.Fuzz(func(t *testing.T, batch []byte) {
		packets, err := splitBatch(batch)
		if err != nil || len(batch) > maxBatch {
			return
		}
		d := newMeshFallback(nil)
		for _, p := range packets {
			d.put(p)
		}
		if again := d.take(nil, maxBatch); !bytes.Equal(again, batch) {
			t.Errorf("%x became %x", batch, again)
		}
	})
}
