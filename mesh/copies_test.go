package mesh_test

import (
	"crypto/ed25519"
	"net/netip"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/mesh"
	"gatemesh/mesh/meshtest"
)

func admitAll(c *mesh.Config) { c.Admit = func(ed25519.PublicKey, []byte) error { return nil } }

// wantNoCopies checks that the members have refused no process as a copy.
func wantNoCopies(t *testing.T, members ...*testGateway) {
	t.Helper()
	for _, g := range members {
		if got := g.mesh.Copies(); len(got) > 0 {
			t.Errorf("at %s, Copies() = %v, want none", g.cfg.Name, got)
		}
	}
}

// A clone with memory has the original's boot number and keys. It is refused, and the original is told once to replace its keys.
func TestCloneWithMemoryIsRefused(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := meshtest.NewNetwork(1)
		g := startCluster(t, net, 3, admitAll)
		within(t, 3*time.Second, "meshed", func() bool { return meshed(g...) })
		time.Sleep(2 * time.Second)
		began := time.Now()
		original := g[2]
		clone := build(t, net, "g3", 9, admitAll)
		if err := clone.mesh.CloneOf(original.mesh); err != nil {
			t.Fatal(err)
		}
		clone.launch()
		clone.mesh.Connect(addrs(g[0], g[1]))
		time.Sleep(30 * time.Second)
		for _, member := range g[:2] {
			want := []mesh.Copy{{ID: original.id(), Addr: clone.addr(), Original: original.addr()}}
			if got := member.mesh.Copies(); !slices.Equal(got, want) {
				t.Errorf("at %s, Copies() = %v, want %v", member.cfg.Name, got, want)
			}
			member.wantEvents(0, mesh.Down, original, began)
		}
		original.wantEvents(1, mesh.Restored, nil, began)
		original.wantEvents(0, mesh.Copied, nil, began)
		if events := clone.eventsOf(mesh.Copied, nil, began); len(events) != 1 || events[0].Original != original.addr() {
			t.Errorf("the clone has got the Copied events %+v, want one that names %v", events, original.addr())
		}
		clone.wantEvents(0, mesh.Up, nil, began)
		closeAll(append(g, clone)...)
	})
}

// A process is no copy of itself after a change of its address, or after the restore of a snapshot.
func TestChangeOfAddressIsNoCopy(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := meshtest.NewNetwork(1)
		var advertised atomic.Value
		advertised.Store(netip.AddrPort{})
		g := startCluster(t, net, 3, admitAll, func(c *mesh.Config) {
			if c.Name == "g3" {
				c.Advertise = func() netip.AddrPort { return advertised.Load().(netip.AddrPort) }
			}
		})
		within(t, 3*time.Second, "meshed", func() bool { return meshed(g...) })
		began := time.Now()
		net.Move(g[2].host, meshtest.Addr(9))
		time.Sleep(5900 * time.Millisecond) // until just before Advertise is called, so that the peers still have their old links
		net.Move(meshtest.Addr(9), meshtest.Addr(10))
		advertised.Store(netip.AddrPortFrom(meshtest.Addr(10), g[2].addr().Port()))
		time.Sleep(5 * time.Second)
		g[2].mesh.ForgetHeartbeats(10)
		g[2].mesh.Relink()
		time.Sleep(5 * time.Second)
		wantMeshed(t, "after the moves and the restore", g...)
		wantNoCopies(t, g[0], g[1])
		g[2].wantEvents(0, mesh.Copied, nil, began)
		closeAll(g...)
	})
}

// A gateway starts on another host while the links to its vanished process are still open.
func TestRestartBehindOpenLinksIsNoCopy(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := meshtest.NewNetwork(1)
		g := startCluster(t, net, 2, admitAll)
		within(t, 3*time.Second, "meshed", func() bool { return meshed(g...) })
		time.Sleep(time.Second)
		net.Vanish(g[1].host)
		began := time.Now()
		next := start(t, net, "g2", 9, admitAll)
		next.mesh.Connect(addrs(g[0]))
		time.Sleep(5 * time.Second)
		wantMeshed(t, "after the restart", g[0], next)
		wantNoCopies(t, g[0])
		next.wantEvents(0, mesh.Copied, nil, began)
		closeAll(append(g, next)...)
	})
}
