package mesh_test

import (
	"net/netip"
	"runtime"
	"runtime/debug"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/internal/gateway"
	"gatemesh/internal/testenv"
	"gatemesh/mesh"
	"gatemesh/mesh/meshtest"
)

// ring is an idle cluster, with its live gateways in the order of their IDs. So each gateway watches the next three.
type ring struct {
	t       *testing.T
	net     *meshtest.Network
	all     []*testGateway
	latency time.Duration

	mu      sync.Mutex // guards the fields below, which are keyed by name
	rounds  map[string]time.Time
	frozen  map[string]bool
	payload map[string]byte
	counter uint64
}

// withRing runs a test on a ring of n gateways.
func withRing(t *testing.T, n int, latency time.Duration, test func(*ring)) {
	synctest.Test(t, func(t *testing.T) {
		r := &ring{
			t:       t,
			latency: latency,
			net:     meshtest.NewNetwork(1),
			rounds:  map[string]time.Time{},
			frozen:  map[string]bool{},
			payload: map[string]byte{},
		}
		r.net.Latency(latency, 0)
		r.all = startCluster(t, r.net, n, func(c *mesh.Config) {
			if n <= 16 { // a large cluster starts at once, because each later start makes all gateways watch each other
				time.Sleep(37 * time.Millisecond) // spreads the heartbeats over their interval
			}
			c.Heartbeat = func() []byte { return r.heartbeat(c.Name) }
			c.Counter = func(gateway.ID) uint64 { r.mu.Lock(); defer r.mu.Unlock(); return r.counter }
		})
		slices.SortFunc(r.all, func(a, b *testGateway) int { return a.id().Compare(b.id()) })
		if n > 16 {
			r.introduce()
		}
		r.settle()
		test(r)
	})
}

// introduce tells the gateways each other's addresses, as LAN discovery does. Gossip would take seconds, during which all gateways
// watch each other.
func (r *ring) introduce() {
	for batch := range slices.Chunk(r.all, 16) { // fewer than a gateway dials at once
		for _, g := range r.all {
			for _, to := range batch {
				if g.id().Compare(to.id()) < 0 {
					g.mesh.SeenAt(to.id(), to.addr())
				}
			}
		}
		time.Sleep(20 * r.latency)
	}
}

func (r *ring) heartbeat(name string) []byte {
	r.mu.Lock()
	defer r.mu.Unlock()
	if !r.frozen[name] {
		r.rounds[name] = time.Now()
	}
	return append(make([]byte, 60), r.payload[name]) // as long as a load report
}

// settle waits until all gateways are linked and watch three peers at most.
func (r *ring) settle() {
	r.t.Helper()
	busy := func(g *testGateway) bool {
		return len(slices.DeleteFunc(g.mesh.Members(), func(m mesh.Member) bool { return m.Unwatched || !m.Linked })) > 3
	}
	for began := time.Now(); !meshed(r.all...) || slices.ContainsFunc(r.all, busy); time.Sleep(330 * time.Millisecond) {
		if time.Since(began) > 30*time.Second {
			r.t.Fatal("the cluster does not become idle")
		}
	}
}

// idleTraffic returns the mean bytes per second that a gateway sends, without TCP keepalives.
func (r *ring) idleTraffic() (sum int) {
	seconds := max(len(r.all), 16) // every link is polled once
	for _, g := range r.all {
		sum -= r.net.Sent(g.host)
	}
	time.Sleep(time.Duration(seconds) * time.Second)
	for _, g := range r.all {
		sum += r.net.Sent(g.host)
	}
	return sum / seconds / len(r.all)
}

// silence makes the first n gateways fall silent at once, as in a freeze or a power cut. All others must declare each of them
// down within limit, but not within 600 ms of its last heartbeat round, which the fence relies on.
func (r *ring) silence(n int, limit time.Duration) {
	r.t.Helper()
	at := time.Now()
	victims := r.all[:n]
	r.all = r.all[n:]
	r.mu.Lock()
	for _, v := range victims {
		r.frozen[v.cfg.Name] = true
		if round := r.rounds[v.cfg.Name]; at.Sub(round) <= r.latency { // Vanish drops this heartbeat, which a freeze would not
			r.rounds[v.cfg.Name] = round.Add(-HeartbeatInterval)
		}
		r.net.Vanish(v.host)
	}
	r.mu.Unlock()
	time.Sleep(limit)
	var slowest time.Duration
	for _, v := range victims {
		slowest = max(slowest, noticed(r.t, mesh.Down, v, at, 0, r.all...))
		r.mu.Lock()
		round := r.rounds[v.cfg.Name]
		r.mu.Unlock()
		for _, g := range r.all {
			if d := g.eventsOf(mesh.Down, v, at)[0].at.Sub(round); d < 600*time.Millisecond {
				r.t.Errorf("%s is down at %s %v after its last round, want at least 600 ms", v.cfg.Name, g.cfg.Name, d)
			}
		}
		v.kill()
	}
	r.t.Logf("%d of %d silent: down everywhere after %v", n, n+len(r.all), slowest)
	r.wantDown(n, at)
}

// wantDown checks that each gateway has declared exactly n gateways down since the given time.
func (r *ring) wantDown(n int, since time.Time) {
	r.t.Helper()
	for _, g := range r.all {
		if got := g.count(mesh.Down, nil, since); got != n {
			r.t.Errorf("%s declared %d gateways down, want %d", g.cfg.Name, got, n)
		}
	}
}

// Although each of 16 gateways watches only three peers, news and failures reach all gateways in time. Idle traffic
// stays near that of three gateways.
func TestSixteenGateways(t *testing.T) {
	const latency = 500 * time.Microsecond
	var amongThree int
	withRing(t, 3, latency, func(r *ring) { amongThree = r.idleTraffic() })
	withRing(t, 16, latency, func(r *ring) {
		got := r.idleTraffic()
		r.t.Logf("idle: %d B/s, among three %d B/s", got, amongThree)
		if got > 2*amongThree {
			r.t.Errorf("an idle gateway sends %d B/s, want at most twice the %d B/s among three", got, amongThree)
		}
		r.checkNews()

		at := time.Now()
		r.all[0].kill()
		r.t.Log("killed: down everywhere after", noticed(r.t, mesh.Down, r.all[0], at, 10*time.Millisecond, r.all[1:]...))
		r.all = r.all[1:]
		r.settle()
		r.silence(1, 610*time.Millisecond)
		r.settle()
		r.silence(7, 1260*time.Millisecond) // four of them together with all their watchers; so many get 400 ms more
		r.settle()
		r.silence(6, 1260*time.Millisecond) // the survivor waits longer, because it hears nobody
	})
}

// 128 gateways that start together form a cluster, stay cheap while idle, and detect a failure as fast as 16 do.
func TestLargeCluster(t *testing.T) {
	testenv.SkipUnlessLong(t, "makes 16,000 TLS connections")
	defer debug.SetMemoryLimit(debug.SetMemoryLimit(2800 << 20))
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1)) // saves a quarter of the CPU time
	const latency = 500 * time.Microsecond
	var amongThree int
	withRing(t, 3, latency, func(r *ring) { amongThree = r.idleTraffic() })
	withRing(t, 128, latency, func(r *ring) {
		r.t.Logf("formed with %d connections and %d kB from one gateway", r.net.Dials(), r.net.Sent(r.all[0].host)/1000)
		got := r.idleTraffic()
		keepalives := r.net.Keepalives(r.all[0].host)
		r.t.Logf("idle: %d B/s and at most %d B/s of TCP keepalives, among three %d B/s", got, keepalives, amongThree)
		if got+keepalives > 4*amongThree {
			r.t.Errorf("an idle gateway sends %d B/s, want at most four times the %d B/s among three", got+keepalives, amongThree)
		}
		r.silence(1, 610*time.Millisecond)
	})
}

// Heartbeats that arrive 300 ms apart are late only between neighbors in the ring. Then all gateways watch the sender,
// but no other gateway, and only the first few times.
func TestOnlyRingNeighborsAreLate(t *testing.T) {
	testenv.SkipUnlessLong(t, "needs a cluster of its own")
	withRing(t, 8, time.Millisecond, func(r *ring) {
		watcher, bystander := r.all[0], r.all[2]
		for _, sender := range []int{4, 1} {
			watcher.mesh.WatchAll()
			from, to := hosts(r.all[sender]), hosts(watcher)
			holdBack := func(period time.Duration) {
				r.net.CutOneWay(from, to)
				time.Sleep(period - 2*time.Millisecond)
				r.net.Heal(from, to)
				time.Sleep(2 * time.Millisecond)
			}
			holdBack(mesh.HeartbeatInterval) // or the first gap is up to an interval longer, which every watcher reports
			watched, others := 0, 0
			for range 30 {
				holdBack(300 * time.Millisecond)
				if !r.all[5].sees(r.all[sender]).Unwatched {
					watched++
				}
				if !bystander.sees(r.all[7]).Unwatched {
					others++
				}
			}
			if others > 2 { // polls
				r.t.Errorf("with jitter from gateway %d, a third gateway watches all", sender)
			}
			if watched > 12 {
				r.t.Errorf("with jitter from gateway %d, another gateway watches it in %d of 30 rounds, want at most 12", sender, watched)
			}
			if reported := watched > 2; reported != (sender <= 3) {
				r.t.Errorf("jitter from gateway %d is reported: %t, want %t", sender, reported, !reported)
			}
		}
	})
}

// checkNews checks that a changed payload and a changed counter reach all gateways with the next heartbeat.
func (r *ring) checkNews() {
	from := r.all[0]
	for _, step := range []mesh.Member{{Heartbeat: []byte{1}}, {Heartbeat: []byte{1}, Counter: 7}} {
		r.mu.Lock()
		r.payload[from.cfg.Name] = step.Heartbeat[0]
		r.counter = step.Counter
		r.mu.Unlock()
		if step.Counter == 0 {
			from.mesh.SendToAll()
		}
		time.Sleep(HeartbeatInterval + time.Millisecond)
		for _, g := range r.all[1:] {
			if m := g.sees(from); m.Heartbeat[60] != 1 || m.Counter != step.Counter {
				r.t.Errorf("%s has payload %d and counter %d, want 1 and %d", g.cfg.Name, m.Heartbeat[60], m.Counter, step.Counter)
			}
		}
	}
}

// A link between two gateways that do not watch each other is replaced by a relayed link soon after it is used. A failure is
// still detected in time over the relayed link.
func TestUnwatchedLinkBreaks(t *testing.T) {
	withRing(t, 8, time.Millisecond, func(r *ring) {
		a, b := r.all[4], r.all[0]
		at := time.Now()
		r.net.CutOneWay(hosts(a), hosts(b))
		if err := a.mesh.Send(b.id(), "any", nil); err != nil {
			r.t.Fatal(err)
		}
		time.Sleep(5 * time.Second)
		if m := a.sees(b); m.Relay == (gateway.ID{}) {
			r.t.Errorf("after the cut the peer is %+v, want a link through a relay", m)
		}
		r.settle()
		r.wantDown(0, at)
		r.silence(1, 610*time.Millisecond)
	})
}

// A gateway that reaches neither a peer nor the peer's watchers needs other witnesses, or it would declare a live peer dead.
func TestCutOffFromPeerAndItsWatchers(t *testing.T) {
	testenv.SkipUnlessLong(t, "needs clusters of its own")
	for _, cut := range []func(n *meshtest.Network, a, b []netip.Addr){(*meshtest.Network).Cut, (*meshtest.Network).CutOneWay} {
		withRing(t, 11, time.Millisecond, func(r *ring) {
			a, b := r.all[0], r.all[7]
			at := time.Now()
			cut(r.net, hosts(a), hosts(r.all[4:8]...)) // neither end of these links watches the other end
			if err := a.mesh.Send(b.id(), "any", nil); err != nil {
				r.t.Fatal(err)
			}
			time.Sleep(15 * time.Second)
			r.wantDown(0, at)
			if m := a.sees(b); m.Relay == (gateway.ID{}) {
				r.t.Errorf("after the cut the peer is %+v, want a link through a relay", m)
			}
		})
	}
}

// A changed payload that is lost on a broken link between unwatched gateways arrives through a relay, before the next poll.
func TestNewsOnBrokenLink(t *testing.T) {
	testenv.SkipUnlessLong(t, "needs a cluster of its own")
	withRing(t, 12, time.Millisecond, func(r *ring) {
		a, b := r.all[0], r.all[6]
		a.mesh.WatchAll() // postpones the polls of its links
		time.Sleep(1500 * time.Millisecond)
		r.net.Cut(hosts(a), hosts(b))
		r.mu.Lock()
		r.payload[a.cfg.Name] = 1
		r.mu.Unlock()
		a.mesh.SendToAll()
		r.t.Log("arrived after", within(r.t, 5*time.Second, "the new payload", func() bool { return b.sees(a).Heartbeat[60] == 1 }))
	})
}

// A partition separates a gateway, its watchers and the peers that it watches from the rest. When a gateway declares the first
// peer down, the ages of the heartbeats must already tell the two sides apart.
func TestPartitionAroundGateway(t *testing.T) {
	testenv.SkipUnlessLong(t, "starts 16 gateways")
	const heardWithin = 350 * time.Millisecond // as in package session
	withRing(t, 16, time.Millisecond, func(r *ring) {
		at := time.Now()
		r.net.Cut(hosts(r.all[:7]...), hosts(r.all[7:]...))
		for ; time.Since(at) < 1300*time.Millisecond; time.Sleep(10 * time.Millisecond) {
			for i, g := range r.all {
				if g.count(mesh.Down, nil, at) == 0 {
					continue
				}
				for j, other := range r.all {
					m := g.sees(other)
					heard := m.Linked && m.HeartbeatAge < heardWithin
					sameSide := (i < 7) == (j < 7)
					if i != j && heard != sameSide {
						r.t.Fatalf("after %v, gateway %d hears gateway %d: %t, want %t", time.Since(at), i, j, heard, sameSide)
					}
				}
			}
		}
		minority, majority := r.all[:7], r.all[7:]
		r.all = minority
		r.wantDown(len(majority), at)
		r.all = majority
		r.wantDown(len(minority), at)
	})
}

// A gateway that only some others know is watched by those that know it, whatever their places in the ring.
func TestViewsDiffer(t *testing.T) {
	testenv.SkipUnlessLong(t, "needs a cluster of its own")
	withRing(t, 8, time.Millisecond, func(r *ring) {
		victim, knows := r.all[0], r.all[2]
		for _, g := range r.all[1:] {
			if g != knows {
				g.mesh.Block(victim.id())
			}
		}
		time.Sleep(5 * time.Second)
		at := time.Now()
		r.net.Vanish(victim.host)
		noticed(r.t, mesh.Down, victim, at, 610*time.Millisecond, knows)
	})
}

// Failures at every phase of the heartbeats, on a LAN and between distant sites.
func TestSilenceAtEveryPhase(t *testing.T) {
	testenv.SkipUnlessLong(t, "starts 24 clusters")
	for _, latency := range []time.Duration{500 * time.Microsecond, 40 * time.Millisecond} {
		for phase := range 4 {
			for victims, limit := range map[int]time.Duration{1: 600, 8: 1250, 15: 1250} {
				withRing(t, 16, latency, func(r *ring) {
					time.Sleep(time.Duration(phase) * HeartbeatInterval / 4)
					r.silence(victims, limit*time.Millisecond+5*latency)
				})
			}
		}
	}
}

// Most gateways lose their links to a peer, among them all its watchers. One witness that hears the peer is enough, even
// if that witness has sent no heartbeat to the others for seconds.
func TestOneWitnessAmongMany(t *testing.T) {
	testenv.SkipUnlessLong(t, "starts 16 gateways")
	for _, latency := range []time.Duration{time.Millisecond, 30 * time.Millisecond} {
		for phase := range 4 {
			withRing(t, 16, latency, func(r *ring) {
				time.Sleep(5*time.Second + time.Duration(phase)*HeartbeatInterval/4)
				at := time.Now()
				r.net.Cut(hosts(r.all[0]), hosts(slices.Concat(r.all[1:8], r.all[9:])...))
				time.Sleep(10 * time.Second)
				r.wantDown(0, at)
			})
		}
	}
}
