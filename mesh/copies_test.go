package mesh_test

import (
	"crypto/ed25519"
	"slices"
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
		g := startCluster(t, net, 3, admitAll)
		within(t, 3*time.Second, "meshed", func() bool { return meshed(g...) })
		began := time.Now()
		net.Move(g[2].host, meshtest.Addr(9))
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
