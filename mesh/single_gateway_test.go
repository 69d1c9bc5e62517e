package mesh_test

import (
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/internal/loop"
	"gatemesh/mesh"
	"gatemesh/mesh/meshtest"
)

// In single-gateway mode heartbeats are rare, and the gaps do not count as stalls. Before the first peer is up,
// Config.Heartbeat is called with the mode ended.
func TestSingleGatewayMode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := meshtest.NewNetwork(1)
		began := time.Now()
		var a *testGateway
		var singleBeats, singleEnded atomic.Int64 // heartbeats in single-gateway mode, and after it
		a = build(t, n, "a", 1, func(c *mesh.Config) {
			c.SingleGateway = true
			c.Heartbeat = func() []byte {
				if a.mesh.IsSingleGateway() {
					singleBeats.Add(1)
				} else if singleEnded.Load() > 0 {
					singleEnded.Add(1)
				} else {
					time.Sleep(100 * time.Millisecond) // a link would be up by now
					if a.count(mesh.Up, nil, began) > 0 {
						t.Error("a peer is up before the first heartbeat after single-gateway mode")
					}
					singleEnded.Add(1)
				}
				return nil
			}
		})
		a.launch()
		time.Sleep(time.Hour + loop.Period/2)
		if got, want := singleBeats.Load(), int64(time.Hour/loop.Period); got < want || got > want+2 {
			t.Errorf("%d heartbeats in an hour of single-gateway mode, want %d to %d", got, want, want+2)
		}
		if singleEnded.Load() > 0 {
			t.Error("single-gateway mode has ended without a peer")
		}

		b := start(t, n, "b", 2)
		b.mesh.Connect(addrs(a))
		within(t, time.Second, "meshed", func() bool { return meshed(a, b) })
		was := singleEnded.Load()
		time.Sleep(10 * time.Second)
		if got := singleEnded.Load() - was; got < 49 || got > 51 {
			t.Errorf("%d heartbeats in 10 s with a peer, want 49 to 51", got)
		}
		a.wantEvents(0, mesh.Stalled, nil, began)
		a.wantEvents(0, mesh.Down, nil, began)
		b.wantEvents(0, mesh.Down, nil, began)
		closeAll(a, b)
	})
}

func TestStalledInSingleGatewayMode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const freeze = 20 * time.Second
		var frozen atomic.Bool
		began := time.Now()
		a := start(t, meshtest.NewNetwork(1), "a", 1, func(c *mesh.Config) {
			c.SingleGateway = true
			c.Heartbeat = func() []byte {
				if frozen.CompareAndSwap(true, false) {
					time.Sleep(freeze)
				}
				return nil
			}
		})
		time.Sleep(time.Minute)
		frozen.Store(true)
		time.Sleep(time.Minute)
		wantOneStall(t, a, began, freeze)
		a.close()
	})
}
