package mesh_test

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/mesh/meshtest"
)

// A process that thaws may read a call before its heartbeat loop has noticed the gap. The caller has given up by then.
func TestCallAfterStall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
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
		time.Sleep(2 * time.Second) // beyond StallGap, and both heartbeat loops still sleep
		stalled.Store(false)
		if _, err := a.mesh.Call(t.Context(), b.id(), "count", nil); err == nil {
			t.Error("Call() during the stall = nil, want an error")
		}
		if n := handled.Load(); n != 0 {
			t.Errorf("the call during the stall was handled %d times, want 0", n)
		}
		time.Sleep(10 * time.Second)
		if _, err := a.mesh.Call(t.Context(), b.id(), "count", nil); err != nil {
			t.Errorf("Call() after the stall = %v, want nil", err)
		}
	})
}

// A stallingCluster has five gateways, so that not all gateways watch each other. The first gateway is overloaded.
type stallingCluster struct {
	net     *meshtest.Network
	late    *testGateway
	peers   []*testGateway
	pauses  chan time.Duration // each delays one heartbeat of the first gateway
	handled atomic.Int32       // calls of "count" at the first gateway
}

func withStallingCluster(t *testing.T, test func(t *testing.T, c *stallingCluster)) {
	synctest.Test(t, func(t *testing.T) {
		c := &stallingCluster{
			net:    meshtest.NewNetwork(1),
			pauses: make(chan time.Duration),
		}
		c.late = build(t, c.net, "late", 9, func(cfg *mesh.Config) {
			cfg.Heartbeat = func() []byte {
				select {
				case d := <-c.pauses:
					time.Sleep(d)
				default:
				}
				return nil
			}
		})
		c.late.mesh.Handle("count", func(context.Context, gateway.ID, []byte) ([]byte, error) {
			c.handled.Add(1)
			return nil, nil
		})
		c.late.launch()
		c.peers = startCluster(t, c.net, 4)
		c.late.mesh.Connect(addrs(c.peers...))
		within(t, 10*time.Second, "all links", func() bool { return meshed(append(c.peers, c.late)...) })
		for range 20 { // builds up the slack
			c.pauses <- 300 * time.Millisecond
		}
		test(t, c)
	})
}

// New links after each gap would cost the CPU time whose lack causes the next gap.
func TestGapWithinTheSlackKeepsTheLinks(t *testing.T) {
	withStallingCluster(t, func(t *testing.T, c *stallingCluster) {
		at := time.Now()
		c.pauses <- 2 * time.Second
		time.Sleep(2*time.Second + 2*mesh.HeartbeatInterval)
		for _, p := range c.peers {
			if n := c.late.count(mesh.Confirmed, p, at); n != 1 {
				t.Errorf("%s has confirmed %d times, want once", p.cfg.Name, n)
			}
			if p.count(mesh.Synced, c.late, at) > 0 {
				t.Errorf("%s has a new link", p.cfg.Name)
			}
		}
	})
}

func TestGapBeyondTheSlackReplacesTheLinks(t *testing.T) {
	withStallingCluster(t, func(t *testing.T, c *stallingCluster) {
		at := time.Now()
		c.pauses <- mesh.StallGap + mesh.MaxSlack + time.Millisecond
		time.Sleep(10 * time.Second)
		c.late.wantEvents(1, mesh.Stalled, nil, at)
		c.late.wantEvents(0, mesh.Confirmed, nil, at)
	})
}

// Frames that the peer sent during the gap may be read only after the heartbeat loop has run again.
func TestFramesFromDuringTheGapAreNotTrusted(t *testing.T) {
	withStallingCluster(t, func(t *testing.T, c *stallingCluster) {
		peer := c.peers[0]
		c.pauses <- 2 * time.Second
		gapEnds := time.Now().Add(2 * time.Second)
		c.net.Congest(peer.host, 500*time.Millisecond)
		time.Sleep(time.Until(gapEnds) - 100*time.Millisecond)
		if _, err := peer.mesh.Call(t.Context(), c.late.id(), "count", nil); !errors.Is(err, mesh.ErrBusy) {
			t.Errorf("a call from during the gap: %v, want ErrBusy", err)
		}
		if c.handled.Load() > 0 {
			t.Error("a call from during the gap was handled")
		}
		if c.late.count(mesh.Confirmed, peer, gapEnds) > 0 {
			t.Error("a heartbeat from during the gap has confirmed the link")
		}
		time.Sleep(time.Second)
		if _, err := peer.mesh.Call(t.Context(), c.late.id(), "count", nil); err != nil {
			t.Errorf("Call() after the gap = %v, want nil", err)
		}
	})
}
