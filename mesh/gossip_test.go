package mesh_test

import (
	"fmt"
	"net/netip"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/serf/serf"

	"gatemesh/mesh"
	"gatemesh/mesh/meshtest"
)

// Each gateway is told only the address of the previous one, and has no stored addresses. The ends of the chain have no common
// neighbour, so no relay can introduce them.
func TestGossipIntroducesMembers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := meshtest.NewNetwork(1)
		for _, i := range []int{1, 2} {
			n.Cut([]netip.Addr{meshtest.Addr(i)}, []netip.Addr{meshtest.Addr(i + 2)})
		}
		var all []*testGateway
		for i := range 4 {
			g := build(t, n, fmt.Sprint("g", i+1), i+1)
			g.mesh.SetTags(map[string]string{"place": fmt.Sprint(i)})
			g.launch()
			if i > 0 {
				g.mesh.Connect(addrs(all[i-1]))
			}
			all = append(all, g)
		}
		first, last := all[0], all[3]
		within(t, time.Minute, "the ends of the chain are linked", func() bool { return first.sees(last).Linked })
		within(t, time.Minute, "the tags are known", func() bool {
			return first.sees(last).Tags["place"] == "3" && last.sees(first).Tags["place"] == "0"
		})
		closeAll(all...)
	})
}

func TestGossipTakesNoMemberDown(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, b, c := startThree(t, meshtest.NewNetwork(1))
		began := time.Now()
		for _, event := range []serf.EventType{serf.EventMemberFailed, serf.EventMemberLeave} {
			mesh.HearGossip(a.mesh, event, b.mesh)
			time.Sleep(2 * time.Second)
			if !a.sees(b).Linked {
				t.Errorf("after the gossip event %v the member is %v and has no link", event, a.sees(b).Status)
			}
			a.wantEvents(0, mesh.Down, b, began)
			a.wantEvents(0, mesh.Left, b, began)
		}
		closeAll(a, b, c)
	})
}

// Tags that change fast are sent about once a second, and the newest arrive. They belong to one process.
func TestTags(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := meshtest.NewNetwork(1)
		a, b, c := startThree(t, n)
		seen := map[string]bool{}
		began := time.Now()
		for i := range 300 {
			a.mesh.SetTags(map[string]string{"n": fmt.Sprint(i), "name": "another"})
			seen[b.sees(a).Tags["n"]] = true
			time.Sleep(10 * time.Millisecond)
		}
		if len(seen) > 5 {
			t.Errorf("%d values were sent in %v, want at most 4", len(seen)-1, time.Since(began))
		}
		within(t, time.Minute, "the newest tags arrive", func() bool { return b.sees(a).Tags["n"] == "299" && c.sees(a).Tags["n"] == "299" })
		if name := b.sees(a).Tags["name"]; name != a.cfg.Name {
			t.Errorf("SetTags has changed the name to %q", name)
		}

		time.Sleep(2 * time.Second)
		a.mesh.SetTags(map[string]string{"n": "last"})
		time.Sleep(10 * time.Millisecond)
		began = time.Now()
		a.close()
		if took := time.Since(began); took > 100*time.Millisecond {
			t.Errorf("Close() right after SetTags took %v, want at most 100 ms", took)
		}
		a = start(t, n, a.cfg.Name, 1)
		a.mesh.Connect(addrs(b))
		within(t, 5*time.Second, "meshed", func() bool { return meshed(a, b, c) })
		got := b.sees(a)
		if got.Status != mesh.Alive {
			t.Errorf("the new process is %v, want alive", got.Status)
		}
		if got.Tags["n"] != "" {
			t.Errorf("the new process has the tags of the old process: %v", got.Tags)
		}
		closeAll(a, b, c)
	})
}
