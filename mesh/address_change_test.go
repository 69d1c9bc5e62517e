package mesh_test

import (
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/mesh"
	"gatemesh/mesh/meshtest"
)

// When the address of a running gateway changes, all others soon have the new one, in serf too, and
// the cluster stays whole.
func TestAddressChanges(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := meshtest.NewNetwork(1)
		a, b, c := startThree(t, n)
		for i := range 2 {
			from, to := b.host, meshtest.Addr(40+i)
			at := time.Now()
			n.Move(from, to)
			b.host = to
			took := within(t, 10*time.Second, "meshed at the new address", func() bool {
				return meshed(a, b, c) && b.addr().Addr() == to && a.sees(b).Addr.Addr() == to && c.sees(b).Addr.Addr() == to
			})
			t.Log("meshed after", took)
			// A new member learns the address from serf, not from a link.
			d := start(t, n, "new", 50+i)
			d.mesh.Connect(addrs(a))
			within(t, 5*time.Second, "the new member knows the new address", func() bool {
				return meshed(a, b, c, d) && d.sees(b).Addr.Addr() == to
			})
			d.close()
			time.Sleep(3 * time.Minute)
			for _, o := range []*testGateway{a, c} {
				downs := o.count(mesh.Down, b, at)
				if downs > 1 {
					t.Errorf("%s has declared the moved gateway down %d times, want at most once", o.cfg.Name, downs)
				}
				o.wantEvents(downs+1, mesh.Down, nil, at) // the new member has stopped
			}
			wantMeshed(t, "minutes after the move", a, b, c)
			a.state.add([]byte("x"))
			within(t, time.Second, "replicated", func() bool { return b.state.total() == i+1 && c.state.total() == i+1 })
		}
		closeAll(a, b, c)
	})
}
