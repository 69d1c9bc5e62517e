package mesh_test

import (
	"crypto/ed25519"
	"net/netip"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"gatemesh/mesh"
	"gatemesh/mesh/meshtest"
)

func admitAll(c *mesh.Config) { c.Admit = func(ed25519.PublicKey, []byte) error { return nil } }

// A clone with memory has the original's boot number and keys. It is refused, and the original is told once to replace its keys.
func TestCloneWithMemoryIsRefused(t *testing.T) {
	bubble(t, func(t *testing.T) {
		net := meshtest.NewNetwork(1)
		g := startCluster(t, net, 3, admitAll)
		within(t, 3*time.Second, "meshed", func() bool { return meshed(g...) })
		time.Sleep(2 * time.Second)
		began, original, clone := time.Now(), g[2], build(t, net, "g3", 9, admitAll)
		if err := clone.mesh.CloneOf(original.mesh); err != nil {
			t.Fatal(err)
		}
		clone.launch()
		clone.mesh.Connect(addrs(g[0], g[1]))
		time.Sleep(30 * time.Second)
		for _, member := range g[:2] {
			want := []mesh.Copy{{ID: original.id(), Addr: clone.addr(), Original: original.addr()}}
			if got := member.mesh.Copies(); !slices.Equal(got, want) || member.count(mesh.Down, original, began) > 0 {
				t.Errorf("copies %v; the original was down %d times", got, member.count(mesh.Down, original, began))
			}
		}
		if n := original.count(mesh.Restored, nil, began); n != 1 || original.count(mesh.Copied, nil, began) > 0 {
			t.Errorf("the original got %d Restored events, or is a copy", n)
		}
		if told := clone.told(mesh.Copied, nil, began); len(told) != 1 || told[0].Original != original.addr() || clone.count(mesh.Up, nil, began) > 0 {
			t.Errorf("the clone got %+v, or was linked", told)
		}
		closeAll(append(g, clone)...)
	})
}

// A process is no copy of itself after a change of its address, or after the restore of a snapshot.
func TestChangeOfAddressIsNoCopy(t *testing.T) {
	bubble(t, func(t *testing.T) {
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
		if !meshed(g...) || len(g[0].mesh.Copies())+len(g[1].mesh.Copies())+g[2].count(mesh.Copied, nil, began) > 0 {
			t.Errorf("members %+v, copies %v", g[0].mesh.Members(), g[0].mesh.Copies())
		}
		closeAll(g...)
	})
}

// A gateway starts on another host while the links to its vanished process are still open.
func TestRestartBehindOpenLinksIsNoCopy(t *testing.T) {
	bubble(t, func(t *testing.T) {
		net := meshtest.NewNetwork(1)
		g := startCluster(t, net, 2, admitAll)
		within(t, 3*time.Second, "meshed", func() bool { return meshed(g...) })
		time.Sleep(time.Second)
		net.Vanish(g[1].host)
		began, next := time.Now(), start(t, net, "g2", 9, admitAll)
		next.mesh.Connect(addrs(g[0]))
		time.Sleep(5 * time.Second)
		if !meshed(g[0], next) || len(g[0].mesh.Copies())+next.count(mesh.Copied, nil, began) > 0 {
			t.Errorf("members %+v, copies %v", g[0].mesh.Members(), g[0].mesh.Copies())
		}
		closeAll(append(g, next)...)
	})
}
