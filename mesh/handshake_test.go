package mesh_test

import (
	"crypto/ed25519"
	"errors"
	"fmt"
	"net/netip"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/mesh"
	"gatemesh/mesh/meshtest"
)

// duringHandshake calls change at each step of establishing a link between g and other, once with g as the dialer and
// once as the acceptor. Each call gets new gateways, and comes just before g checks its address.
func duringHandshake(t *testing.T, configure func(*mesh.Config), change func(t *testing.T, g, other *testGateway)) {
	const latency = 10 * time.Millisecond
	for _, role := range []string{"dials", "accepts"} {
		for elapsed := latency / 2; elapsed < 10*latency; elapsed += latency {
			t.Run(fmt.Sprint(role, "/", elapsed), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					n := meshtest.NewNetwork(1)
					n.Latency(latency, 0)
					g, other := start(t, n, "g", 1, configure), start(t, n, "other", 2)
					time.Sleep(time.Second - time.Millisecond - elapsed)
					if role == "dials" {
						g.mesh.Connect(addrs(other))
					} else {
						other.mesh.Connect(addrs(g))
					}
					time.Sleep(elapsed)
					change(t, g, other)
					closeAll(g, other)
				})
			})
		}
	}
}

// The old address still works, so no failure ends a link that was made with it.
func TestAddressChangesDuringHandshake(t *testing.T) {
	var public atomic.Pointer[netip.AddrPort]
	duringHandshake(t, func(c *mesh.Config) {
		public.Store(new(netip.AddrPort))
		c.Advertise = func() netip.AddrPort { return *public.Load() }
	}, func(t *testing.T, g, other *testGateway) {
		to := netip.AddrPortFrom(meshtest.Addr(40), 7946)
		public.Store(&to)
		within(t, 2*time.Second, "linked, and known by the new address", func() bool {
			return meshed(g, other) && other.sees(g).Addr == to
		})
	})
}

func TestSuspensionDuringHandshake(t *testing.T) {
	var suspended atomic.Bool
	duringHandshake(t, func(c *mesh.Config) {
		suspended.Store(false)
		c.Admit = func(ed25519.PublicKey, []byte) error {
			if suspended.Load() {
				return mesh.ErrSuspended
			}
			return nil
		}
	}, func(t *testing.T, g, other *testGateway) {
		suspended.Store(true)
		g.mesh.Recheck()
		time.Sleep(time.Second)
		if g.sees(other).Linked {
			t.Error("a suspended peer is linked")
		}
	})
}

// A peer that is no longer admitted, for whatever reason, gets no more data, and cannot keep its link.
func TestFormerMemberLosesItsLink(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var left atomic.Bool
		n := meshtest.NewNetwork(1)
		a := start(t, n, "a", 1, func(c *mesh.Config) {
			c.Admit = func(ed25519.PublicKey, []byte) error {
				if left.Load() {
					return errors.New("it has left the cluster")
				}
				return nil
			}
		})
		b := start(t, n, "b", 2)
		b.mesh.Connect(addrs(a))
		within(t, 3*time.Second, "meshed", func() bool { return meshed(a, b) })
		time.Sleep(2 * time.Second)
		left.Store(true)
		a.mesh.Recheck()
		a.state.add([]byte("a new key"))
		time.Sleep(15 * time.Second) // beyond leaveGrace
		if n := b.state.total(); n != 0 {
			t.Errorf("the former member has got %d records, want 0", n)
		}
		if a.sees(b).Linked {
			t.Error("the former member is still linked")
		}
		closeAll(a, b)
	})
}
