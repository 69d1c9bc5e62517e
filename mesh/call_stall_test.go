package mesh_test

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/mesh/meshtest"
)

// A process that thaws may read a call before its heartbeat loop has noticed the gap. The caller has given up by then.
func TestCallAfterStall(t *testing.T) {
	bubble(t, func(t *testing.T) {
		var stalled atomic.Bool
		var handled atomic.Int32
		stall := func(c *mesh.Config) {
			c.Heartbeat = func() []byte {
				if stalled.Load() {
					time.Sleep(3 * time.Second)
				}
				return nil
			}
		}
		n := meshtest.NewNetwork(1)
		a, b := start(t, n, "a", 1, stall), build(t, n, "b", 2, stall)
		defer closeAll(a, b)
		b.mesh.Handle("count", func(context.Context, gateway.ID, []byte) ([]byte, error) { handled.Add(1); return nil, nil })
		b.launch()
		a.mesh.Connect(addrs(b))
		within(t, 5*time.Second, "linked", func() bool { return meshed(a, b) })
		stalled.Store(true)
		time.Sleep(2 * time.Second)
		stalled.Store(false)
		if _, err := a.mesh.Call(t.Context(), b.id(), "count", nil); err == nil || handled.Load() != 0 {
			t.Errorf("handled %d times: %v", handled.Load(), err)
		}
		time.Sleep(10 * time.Second)
		if _, err := a.mesh.Call(t.Context(), b.id(), "count", nil); err != nil {
			t.Errorf("afterwards: %v", err)
		}
	})
}
