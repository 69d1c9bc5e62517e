package mesh_test

import (
	"context"
	"net/netip"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/internal/testenv"
	"gatemesh/mesh"
	"gatemesh/mesh/meshtest"
)

// startThree returns three gateways that have been meshed for a while.
func startThree(t *testing.T, n *meshtest.Network, change ...func(*mesh.Config)) (a, b, c *testGateway) {
	t.Helper()
	g := startCluster(t, n, 3, change...)
	within(t, 5*time.Second, "meshed", func() bool { return meshed(g...) })
	time.Sleep(5 * time.Second)
	return g[0], g[1], g[2]
}

// noticed waits until each watcher has got an event about the victim, and returns how long the last watcher took. The
// test fails after the limit.
func noticed(t *testing.T, kind mesh.EventKind, victim *testGateway, since time.Time, limit time.Duration, watchers ...*testGateway) time.Duration {
	t.Helper()
	within(t, limit, kind.String(), func() bool {
		for _, w := range watchers {
			if w.count(kind, victim, since) == 0 {
				return false
			}
		}
		return true
	})
	var last time.Duration
	for _, w := range watchers {
		last = max(last, w.eventsOf(kind, victim, since)[0].at.Sub(since))
	}
	return last
}

func TestKilledIsDownAtOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := meshtest.NewNetwork(1)
		a, b, c := startThree(t, n)
		at := time.Now()
		b.kill()
		t.Log("down after", noticed(t, mesh.Down, b, at, 100*time.Millisecond, a, c))
		if s := a.sees(b).Status; s != mesh.Failed {
			t.Errorf("the killed gateway's status is %v, want failed", s)
		}
		time.Sleep(time.Minute)
		a.wantEvents(1, mesh.Down, b, at)
		a.wantEvents(0, mesh.Up, b, at)
		closeAll(a, c)
	})
}

func TestStoppedIsDownAtOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, b, c := startThree(t, meshtest.NewNetwork(1))
		at := time.Now()
		b.close()
		if d := time.Since(at); d > 300*time.Millisecond {
			t.Errorf("Close() took %v, want at most 300 ms", d)
		}
		t.Log("down after", noticed(t, mesh.Down, b, at, 20*time.Millisecond, a, c))
		closeAll(a, c)
	})
}

func TestLeavingIsLeft(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, b, c := startThree(t, meshtest.NewNetwork(1))
		at := time.Now()
		if err := b.mesh.Leave(t.Context()); err != nil {
			t.Fatal(err)
		}
		t.Log("left after", noticed(t, mesh.Left, b, at, 20*time.Millisecond, a, c), "leave took", time.Since(at))
		b.close()
		time.Sleep(time.Minute)
		if s := a.sees(b).Status; s != mesh.Left {
			t.Errorf("after Leave the status is %v, want left", s)
		}
		a.wantEvents(0, mesh.Down, b, at)
		a.wantEvents(0, mesh.Up, b, at)
		closeAll(a, c)
	})
}

func TestVanishedIsDownWithinASecond(t *testing.T) {
	for name, size := range map[string]int{"with a witness": 3, "without a witness": 2} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				n := meshtest.NewNetwork(1)
				all := startCluster(t, n, size)
				within(t, 5*time.Second, "meshed", func() bool { return meshed(all...) })
				time.Sleep(5 * time.Second)
				first, victim, bystanders := all[0], all[1], all[2:]

				at := time.Now()
				n.Vanish(victim.host)
				t.Log("down after", noticed(t, mesh.Down, victim, at, time.Second, append([]*testGateway{first}, bystanders...)...))
				for _, g := range bystanders {
					first.wantEvents(0, mesh.Down, g, at)
				}
				time.Sleep(10 * time.Second)

				// The victim does not know that it was gone, but its links are dead.
				n.Return(victim.host)
				t.Log("meshed again after", within(t, time.Second, "meshed again", func() bool { return meshed(all...) }))
				closeAll(all...)
			})
		})
	}
}

// If A and B cannot reach each other in one direction or both, but C hears them, neither is
// reported as down.
func TestAsymmetricCutDoesNotFlap(t *testing.T) {
	for name, cut := range map[string]func(n *meshtest.Network, a, b []netip.Addr){
		"one way":   (*meshtest.Network).CutOneWay,
		"both ways": (*meshtest.Network).Cut,
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				n := meshtest.NewNetwork(1)
				a, b, c := startThree(t, n)
				at := time.Now()
				cut(n, hosts(a), hosts(b))
				for range 120 {
					time.Sleep(500 * time.Millisecond)
					if s := a.sees(b).Status; s != mesh.Alive {
						t.Fatalf("after %v, a sees b %v, want alive", time.Since(at), s)
					}
					if s := b.sees(a).Status; s != mesh.Alive {
						t.Fatalf("after %v, b sees a %v, want alive", time.Since(at), s)
					}
				}
				if got := a.sees(b).Relay; got != c.id() {
					t.Errorf("a minute after the cut, the relay from a to b is %v, want c, %v", got, c.id())
				}
				a.state.add([]byte("round by c"))
				within(t, time.Second, "replicated through the third", func() bool { return b.state.total() == 1 })

				n.Heal(hosts(a), hosts(b))
				within(t, 10*time.Second, "linked again", func() bool { return meshed(a, b, c) })
				for _, g := range []*testGateway{a, b, c} {
					g.wantEvents(0, mesh.Down, nil, at)
				}
				closeAll(a, b, c)
			})
		})
	}
}

// If a link breaks while both processes live, it is replaced and nobody is reported as down.
func TestBrokenLinkIsReplaced(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := meshtest.NewNetwork(1)
		a, b, c := startThree(t, n)
		at := time.Now()
		n.Break(a.host, b.host)
		within(t, 2*time.Second, "linked again", func() bool { return meshed(a, b, c) && time.Since(at) > 20*time.Millisecond })
		a.wantEvents(0, mesh.Down, nil, at)
		b.wantEvents(0, mesh.Down, nil, at)
		if a.count(mesh.Synced, b, at) == 0 {
			t.Error("the new link was not synced")
		}
		closeAll(a, b, c)
	})
}

func TestRestartAtAnotherAddress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := meshtest.NewNetwork(1)
		a, b, c := startThree(t, n)
		for i, kill := range []bool{true, false, true} {
			at := time.Now()
			if kill {
				b.kill()
			} else {
				b.close()
			}
			b = start(t, n, "g2", 20+i, func(cfg *mesh.Config) {
				cfg.KnownAddrs = func() []netip.AddrPort { return []netip.AddrPort{a.addr()} }
			})
			within(t, 5*time.Second, "meshed", func() bool { return meshed(a, b, c) })
			t.Log("meshed after", time.Since(at))
			if got := a.sees(b).Addr; got != b.addr() {
				t.Errorf("after restart %d, the peer has the address %v, want %v", i, got, b.addr())
			}
			a.wantEvents(1, mesh.Down, b, at)
			a.wantEvents(1, mesh.Up, b, at)
		}
		time.Sleep(10 * time.Minute)
		wantMeshed(t, "after ten minutes", a, b, c)
		if members := a.mesh.Members(); len(members) != 2 {
			t.Errorf("after ten minutes, Members() = %+v, want 2", members)
		}
		closeAll(a, b, c)
	})
}

// A restart that is too fast for the others to notice the old process's end.
func TestRestartAtTheSameAddress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := meshtest.NewNetwork(1)
		a, b, c := startThree(t, n)
		at := time.Now()
		b.kill()
		b = start(t, n, "g2", 2, func(cfg *mesh.Config) {
			cfg.KnownAddrs = func() []netip.AddrPort { return []netip.AddrPort{a.addr(), c.addr()} }
		})
		within(t, 5*time.Second, "meshed", func() bool { return meshed(a, b, c) })
		for _, g := range []*testGateway{a, c} {
			g.wantEvents(1, mesh.Down, b, at)
			g.wantEvents(1, mesh.Up, b, at)
		}
		closeAll(a, b, c)
	})
}

func TestSplitAndHeal(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := meshtest.NewNetwork(1)
		g := startCluster(t, n, 6)
		within(t, 10*time.Second, "meshed", func() bool { return meshed(g...) })
		left, right := g[:3], g[3:]
		n.Cut(hosts(left...), hosts(right...))
		at := time.Now()
		within(t, time.Second, "split noticed", func() bool {
			for _, a := range left {
				for _, b := range right {
					if a.count(mesh.Down, b, at) == 0 || b.count(mesh.Down, a, at) == 0 {
						return false
					}
				}
			}
			return true
		})
		t.Log("split noticed after", time.Since(at))
		seconds := testenv.Size(60, 600)
		for i := range seconds {
			time.Sleep(time.Second)
			g[i%6].state.add([]byte{byte(i)})
		}
		wantMeshed(t, "in the left half", left...)
		wantMeshed(t, "in the right half", right...)

		at = time.Now()
		n.Heal(hosts(left...), hosts(right...))
		within(t, time.Second, "meshed again", func() bool { return meshed(g...) })
		t.Log("meshed again after", time.Since(at))
		within(t, time.Second, "the same everywhere", func() bool {
			for _, x := range g {
				if x.state.total() != seconds || !equal(x.state, g[0].state) {
					return false
				}
			}
			return true
		})
		closeAll(g...)
	})
}

func TestManyWithLossAndLatency(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := meshtest.NewNetwork(1)
		n.Latency(15*time.Millisecond, 10*time.Millisecond)
		n.Loss(0.05)
		g := startCluster(t, n, testenv.Size(8, 16))
		t.Log("meshed after", within(t, 10*time.Second, "meshed", func() bool { return meshed(g...) }))
		at := time.Now()
		for _, x := range g {
			x.state.add([]byte("x"))
		}
		t.Log("replicated after", within(t, 2*time.Second, "replicated", func() bool {
			for _, x := range g {
				if x.state.total() != len(g) {
					return false
				}
			}
			return true
		}))
		time.Sleep(20 * time.Second)
		for _, x := range g {
			x.wantEvents(0, mesh.Down, nil, at)
		}
		if rtt := g[3].sees(g[7]).RTT; rtt < 25*time.Millisecond || rtt > 60*time.Millisecond {
			t.Errorf("a round trip of 30 ms and jitter is measured as %v, want 25 to 60 ms", rtt)
		}

		// Real failures are still detected in time.
		at = time.Now()
		g[5].kill()
		others := append(append([]*testGateway(nil), g[:5]...), g[6:]...)
		t.Log("down after", noticed(t, mesh.Down, g[5], at, 100*time.Millisecond, others...))
		at = time.Now()
		n.Vanish(g[6].host)
		others = append(append([]*testGateway(nil), g[:5]...), g[7:]...)
		t.Log("vanished: down after", noticed(t, mesh.Down, g[6], at, time.Second, others...))
		n.Return(g[6].host)
		closeAll(append(others, g[6])...)
	})
}

func TestResync(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, b, c := startThree(t, meshtest.NewNetwork(1))
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if err := a.mesh.Resync(ctx); err != nil {
			t.Errorf("Resync() = %v, want nil", err)
		}
		closeAll(a, b, c)
	})
}
