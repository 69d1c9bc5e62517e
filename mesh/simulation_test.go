package mesh_test

import (
	"fmt"
	"math/rand/v2"
	"net/netip"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/internal/testenv"
	"gatemesh/mesh"
	"gatemesh/mesh/meshtest"
)

// startBurst starts n gateways within a second, each with the address of one that started earlier. It
// returns how long after the last start all were linked.
func startBurst(t *testing.T, net *meshtest.Network, n int) ([]*testGateway, time.Duration) {
	t.Helper()
	rng := rand.New(rand.NewPCG(5, uint64(n)))
	var list []*testGateway
	for i := 1; i <= n; i++ {
		g := start(t, net, fmt.Sprint("g", i), i)
		if i > 1 {
			g.mesh.Connect(addrs(list[rng.IntN(len(list))]))
		}
		list = append(list, g)
		time.Sleep(time.Second / time.Duration(n))
	}
	return list, within(t, 10*time.Second, "one mesh of all", func() bool { return meshed(list...) })
}

func TestSimultaneousStarts(t *testing.T) {
	for _, c := range []struct {
		n    int
		loss float64
	}{
		{n: testenv.Size(6, 16)},
		{n: testenv.Size(6, 16), loss: .05},
		{n: testenv.Size(10, 48), loss: .05},
	} {
		synctest.Test(t, func(t *testing.T) {
			net := meshtest.NewNetwork(1)
			net.Latency(5*time.Millisecond, 5*time.Millisecond)
			net.Loss(c.loss)
			g, took := startBurst(t, net, c.n)
			at := time.Now()
			time.Sleep(10 * time.Second)
			for _, x := range g {
				x.wantEvents(0, mesh.Down, nil, at)
			}
			t.Logf("%d gateways, %.0f %% lost: one mesh %v after the last start", c.n, 100*c.loss, took)
			closeAll(g...)
		})
	}
}

// After a network partition two halves are linked again quickly, without excessive dialing.
func TestHalvesHeal(t *testing.T) {
	for _, c := range []struct {
		n     int
		split time.Duration
	}{
		{n: testenv.Size(8, 48), split: 20 * time.Second},
		{n: testenv.Size(4, 16), split: testenv.Size(2*time.Minute, 10*time.Minute)},
	} {
		synctest.Test(t, func(t *testing.T) {
			net := meshtest.NewNetwork(1)
			net.Latency(5*time.Millisecond, 5*time.Millisecond)
			g, _ := startBurst(t, net, c.n)
			left, right := g[:c.n/2], g[c.n/2:]
			net.Cut(hosts(left...), hosts(right...))
			time.Sleep(c.split)
			wantMeshed(t, "in the left half", left...)
			wantMeshed(t, "in the right half", right...)
			left[0].state.add([]byte("left"))
			right[0].state.add([]byte("right"))
			before := net.Dials()
			net.Heal(hosts(left...), hosts(right...))
			linked := within(t, 800*time.Millisecond, "all links", func() bool { return meshed(g...) })
			within(t, time.Second, "the same everywhere", func() bool {
				for _, x := range g {
					if x.state.total() != 2 {
						return false
					}
				}
				return true
			})
			links := len(left) * len(right)
			dials := net.Dials() - before
			// control and bulk of each link, simultaneous dials of both sides, and those of serf
			if dials > 8*links {
				t.Errorf("%d dials for %d links, want at most 8 for each link", dials, links)
			}
			t.Logf("%d gateways apart for %v: all %d links %v after healing, %d dials", c.n, c.split, links, linked, dials)
			closeAll(g...)
		})
	}
}

// serf alone forgets members after a day. A small run waits only for the slower redial after an hour.
func TestHealAfterDays(t *testing.T) {
	for _, n := range testenv.Size([]int{2}, []int{2, 4}) {
		synctest.Test(t, func(t *testing.T) {
			net := meshtest.NewNetwork(1)
			g := startCluster(t, net, n)
			within(t, 10*time.Second, "meshed", func() bool { return meshed(g...) })
			left, right := g[:n/2], g[n/2:]
			net.Cut(hosts(left...), hosts(right...))
			days := testenv.Size(61*time.Minute, 25*time.Hour)
			time.Sleep(days)
			left[0].state.add([]byte("left"))
			right[0].state.add([]byte("right"))
			net.Heal(hosts(left...), hosts(right...))
			took := within(t, 10*time.Second, "meshed again", func() bool {
				return meshed(g...) && equal(left[0].state, right[0].state)
			})
			t.Logf("%d gateways meshed %v after a split of %v", n, took, days)
			closeAll(g...)
		})
	}
}

// Gateways crash and restart at new addresses while packets get lost. No living one is reported as
// down.
func TestCrashesAndReturnsElsewhere(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := meshtest.NewNetwork(1)
		net.Latency(5*time.Millisecond, 5*time.Millisecond)
		net.Loss(.05)
		g, _ := startBurst(t, net, testenv.Size(8, 24))
		for round := range testenv.Size(4, 12) {
			i := 1 + round%(len(g)-1)
			victim := g[i]
			at := time.Now()
			victim.kill()
			time.Sleep(time.Duration(round%3) * time.Second)
			g[i] = start(t, net, victim.cfg.Name, 1000+round, func(c *mesh.Config) {
				c.KnownAddrs = func() []netip.AddrPort { return addrs(g[0]) }
			})
			took := within(t, 5*time.Second, "one mesh", func() bool { return meshed(g...) })
			for _, x := range g {
				for _, e := range x.eventsOf(mesh.Down, nil, at) {
					if e.Member.ID != victim.id() {
						t.Errorf("round %d: %s has declared %s down, which runs", round, x.cfg.Name, e.Member.Name)
					}
				}
				if x != g[i] && x.sees(g[i]).Addr != g[i].addr() {
					t.Errorf("round %d: %s has the restarted gateway at %v, want %v", round, x.cfg.Name, x.sees(g[i]).Addr, g[i].addr())
				}
			}
			t.Logf("round %d: one mesh %v after the start at %v", round, took, g[i].addr())
		}
		closeAll(g...)
	})
}
