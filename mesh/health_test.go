package mesh_test

import (
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/mesh"
	"gatemesh/mesh/meshtest"
)

// withLateGateway runs a test on two gateways, after the heartbeat loop of the first has been late that many times.
func withLateGateway(t *testing.T, times int32, test func(t *testing.T, n *meshtest.Network, late, peer *testGateway)) {
	synctest.Test(t, func(t *testing.T) {
		var delays atomic.Int32
		n := meshtest.NewNetwork(1)
		late := start(t, n, "late", 1, func(c *mesh.Config) {
			c.Heartbeat = func() []byte {
				if delays.Add(-1) >= 0 {
					time.Sleep(250 * time.Millisecond)
				}
				return nil
			}
		})
		peer := start(t, n, "peer", 2)
		peer.mesh.Connect(addrs(late))
		within(t, 5*time.Second, "a link", func() bool { return meshed(late, peer) })
		delays.Store(times)
		within(t, time.Minute, "the delays", func() bool { return delays.Load() < 0 })
		test(t, n, late, peer)
	})
}

func TestOverloadDelaysDownWithinABound(t *testing.T) {
	const usual = mesh.MinSuspectAfter + 10*time.Millisecond
	for _, c := range []struct {
		name             string
		delays           int32
		calm             time.Duration // between the last delay and the peer's failure
		earliest, latest time.Duration
	}{
		{name: "late once", delays: 1, latest: usual},
		{name: "overloaded", delays: 50, earliest: 3 * time.Second, latest: usual + mesh.MaxSlack},
		{name: "calm again", delays: 50, calm: 17 * time.Second, latest: usual},
	} {
		withLateGateway(t, c.delays, func(t *testing.T, n *meshtest.Network, late, peer *testGateway) {
			time.Sleep(c.calm)
			at := time.Now()
			n.Vanish(peer.host)
			if took := noticed(t, mesh.Down, peer, at, c.latest, late); took < c.earliest {
				t.Errorf("%s: the peer is down after %v, want at least %v", c.name, took, c.earliest)
			}
		})
	}
}

func TestRefusedConnectionCountsAtOnceDespiteOverload(t *testing.T) {
	withLateGateway(t, 50, func(t *testing.T, _ *meshtest.Network, late, peer *testGateway) {
		at := time.Now()
		peer.kill()
		noticed(t, mesh.Down, peer, at, 10*time.Millisecond, late)
	})
}

func TestOverloadedPeerGetsItsSlack(t *testing.T) {
	withLateGateway(t, 50, func(t *testing.T, n *meshtest.Network, late, peer *testGateway) {
		at := time.Now()
		n.Vanish(late.host)
		limit := mesh.MinSuspectAfter + mesh.MaxSlack + 10*time.Millisecond
		if took := noticed(t, mesh.Down, late, at, limit, peer); took < 3*time.Second {
			t.Errorf("the overloaded gateway is down after %v, want at least 3 s", took)
		}
	})
}
