package mesh_test

import (
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/mesh"
	"gatemesh/mesh/meshtest"
)

// A process that did not run for a while is given up by its peers, but does not give them up when
// it continues.
func TestStalled(t *testing.T) {
	for _, freeze := range []time.Duration{300 * time.Millisecond, 3 * time.Second, 40 * time.Second} {
		synctest.Test(t, func(t *testing.T) {
			n := meshtest.NewNetwork(1)
			var frozen atomic.Bool
			g := startCluster(t, n, 3, func(c *mesh.Config) {
				name := c.Name
				c.Heartbeat = func() []byte {
					if name == "g2" && frozen.CompareAndSwap(true, false) {
						time.Sleep(freeze)
					}
					return []byte(name)
				}
			})
			a, b, c := g[0], g[1], g[2]
			within(t, 5*time.Second, "meshed", func() bool { return meshed(g...) })
			time.Sleep(5 * time.Second)
			at := time.Now()
			frozen.Store(true)
			time.Sleep(freeze + 500*time.Millisecond)
			within(t, 10*time.Second, "meshed again", func() bool { return meshed(g...) })
			if freeze < mesh.StallGap {
				b.wantEvents(0, mesh.Stalled, nil, at)
				a.wantEvents(0, mesh.Down, nil, at)
				c.wantEvents(0, mesh.Down, nil, at)
				closeAll(g...)
				return
			}
			stalledAt := wantOneStall(t, b, at, freeze)
			for _, o := range []*testGateway{a, c} {
				// Here only the heartbeats stop, and the gateway accepts new links, so its peers may declare it down several times.
				if o.count(mesh.Down, b, at) == 0 {
					t.Errorf("%s has not declared a gateway down that was frozen for %v", o.cfg.Name, freeze)
				}
				b.wantEvents(0, mesh.Down, o, at)
				if s := b.eventsOf(mesh.Synced, o, at); len(s) == 0 || s[len(s)-1].at.Before(stalledAt) {
					t.Errorf("after a freeze of %v, the gateway has not synced with %s again", freeze, o.cfg.Name)
				}
			}
			closeAll(g...)
		})
	}
}

const HeartbeatInterval = 200 * time.Millisecond

// wantOneStall checks that g has reported exactly one stall, about as long as its freeze, and returns when it did so.
func wantOneStall(t *testing.T, g *testGateway, since time.Time, freeze time.Duration) time.Time {
	t.Helper()
	stalls := g.eventsOf(mesh.Stalled, nil, since)
	if len(stalls) != 1 {
		t.Fatalf("a freeze of %v has caused the Stalled events %+v, want one", freeze, stalls)
	}
	if gap := stalls[0].Gap; gap < freeze || gap > freeze+HeartbeatInterval {
		t.Fatalf("the Stalled event has the gap %v, want %v to %v", gap, freeze, freeze+HeartbeatInterval)
	}
	return stalls[0].at
}

func TestHeartbeatsCarryPayload(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := meshtest.NewNetwork(1)
		n.Latency(20*time.Millisecond, 0)
		var load atomic.Int32
		g := startCluster(t, n, 2, func(c *mesh.Config) {
			c.Heartbeat = func() []byte { return []byte{byte(load.Load())} }
		})
		a, b := g[0], g[1]
		within(t, 5*time.Second, "meshed", func() bool { return meshed(a, b) })
		time.Sleep(10 * time.Second)
		a.mu.Lock()
		before := a.beats
		a.mu.Unlock()
		for i := range 50 {
			load.Store(int32(1 + i%100))
			within(t, 250*time.Millisecond, "load known", func() bool {
				return a.sees(b).Heartbeat[0] == byte(load.Load()) && b.sees(a).Heartbeat[0] == byte(load.Load())
			})
			if age := a.sees(b).HeartbeatAge; age > HeartbeatInterval {
				t.Errorf("HeartbeatAge = %v, want at most %v", age, HeartbeatInterval)
			}
		}
		if rtt := a.sees(b).RTT; rtt < 39*time.Millisecond || rtt > 41*time.Millisecond {
			t.Errorf("RTT = %v, want 40 ms", rtt)
		}
		a.mu.Lock()
		if k := a.beats - before; k < 45 || k > 60 {
			t.Errorf("50 changes of the payload came with %d Heartbeat events, want 45 to 60", k)
		}
		a.mu.Unlock()
		closeAll(a, b)
	})
}

// Config.Observe stays up to date while the events wait for their handler.
func TestObserveDoesNotWaitForEvents(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var last atomic.Pointer[mesh.Event]
		release := make(chan struct{})
		g := startCluster(t, meshtest.NewNetwork(1), 2, func(c *mesh.Config) {
			if c.Name == "g1" {
				c.Events = func(mesh.Event) { <-release }
				c.Observe = func(e mesh.Event) { last.Store(&e) }
			}
		})
		want := func(what string, ok func(mesh.Event) bool) {
			t.Helper()
			within(t, 5*time.Second, what, func() bool { return last.Load() != nil && ok(*last.Load()) })
		}
		want("synced", func(e mesh.Event) bool { return e.Member.Synced })
		later := time.Now().Add(time.Second)
		want("heard", func(e mesh.Event) bool { return e.Member.Heard.After(later) })
		g[1].net.Vanish(g[1].host)
		want("silent", func(e mesh.Event) bool { return e.Member.Status == mesh.Failed && !e.Member.Exited })
		g[1].net.Return(g[1].host)
		g[1].kill()
		want("refused, which has no event", func(e mesh.Event) bool { return e.Member.Exited })
		g[0].mesh.Block(g[1].id())
		want("forgotten", func(e mesh.Event) bool { return e.Kind == mesh.Forgotten })
		close(release)
		closeAll(g[0])
	})
}

// Up comes first and alternates with Down. There are no events of unlinked peers.
func TestOrderOfEvents(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := meshtest.NewNetwork(1)
		a, b, c := startThree(t, n)
		for range 5 {
			n.Vanish(b.host)
			time.Sleep(3 * time.Second)
			n.Return(b.host)
			time.Sleep(10 * time.Second)
		}
		b.kill()
		time.Sleep(time.Second)
		closeAll(a, c)
		a.mu.Lock()
		defer a.mu.Unlock()
		up := false
		ups := 0
		for _, e := range a.events {
			if e.Member.ID != b.id() {
				continue
			}
			switch e.Kind {
			case mesh.Up:
				if up {
					t.Error("two Up events without a Down between them")
				}
				up = true
				ups++
			case mesh.Down:
				if !up {
					t.Error("a Down event for a gateway that is not up")
				}
				up = false
			case mesh.Synced:
				if !up {
					t.Error("a Synced event for a gateway that is not up")
				}
			}
			if e.Member.Key == nil || e.Member.Name != "g2" {
				t.Errorf("the %v event has the key %x and the name %q, want a key and %q", e.Kind, e.Member.Key, e.Member.Name, "g2")
			}
		}
		if up {
			t.Error("the killed gateway is still up after the last event")
		}
		if ups != 6 {
			t.Errorf("%d Up events, want 6: the first link, and five returns", ups)
		}
	})
}

// A gateway learns from its peers that it has sent more heartbeats than it remembers. A new link alone is no sign of that.
func TestRestored(t *testing.T) {
	for forgotten, want := range map[uint64]int{0: 0, 15: 1} {
		synctest.Test(t, func(t *testing.T) {
			g := startCluster(t, meshtest.NewNetwork(1), 3)
			within(t, 5*time.Second, "meshed", func() bool { return meshed(g...) })
			time.Sleep(5 * time.Second)
			at := time.Now()
			g[1].mesh.ForgetHeartbeats(forgotten)
			g[1].mesh.Relink()
			time.Sleep(5 * time.Second)
			if got := g[1].count(mesh.Restored, nil, at); got != want {
				t.Errorf("%d heartbeats were forgotten: %d Restored events, want %d", forgotten, got, want)
			}
			g[0].wantEvents(0, mesh.Restored, nil, at)
			g[0].wantEvents(0, mesh.Down, nil, at)
			g[1].wantEvents(2, mesh.Synced, nil, at)
			closeAll(g...)
		})
	}
}
