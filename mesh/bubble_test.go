package mesh_test

import (
	"context"
	"crypto/ed25519"
	"crypto/sha256"
	"fmt"
	"io"
	"log/slog"
	"net/netip"
	"os"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/mesh/meshtest"
)

// testGateway is one mesh in a synctest bubble, with the events it reported.
type testGateway struct {
	t     *testing.T
	net   *meshtest.Network
	host  netip.Addr
	key   ed25519.PrivateKey
	cfg   mesh.Config
	mesh  *mesh.Mesh
	state *history
	stop  context.CancelFunc
	ended chan error

	mu     sync.Mutex // guards the fields below
	events []timed
	beats  int
}

type timed struct {
	at time.Time
	mesh.Event
}

// key returns the private key of the gateway with the given name.
func key(seed string) ed25519.PrivateKey {
	s := sha256.Sum256([]byte(seed))
	return ed25519.NewKeyFromSeed(s[:])
}

// testLog discards the log unless MESH_LOG is set.
func testLog(name string) *slog.Logger {
	if os.Getenv("MESH_LOG") == "" {
		return slog.New(slog.NewTextHandler(io.Discard, nil))
	}
	return slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelDebug})).With("me", name)
}

// build creates the gateway called name on host i of n. change may modify its Config.
func build(t *testing.T, n *meshtest.Network, name string, i int, change ...func(*mesh.Config)) *testGateway {
	t.Helper()
	g := &testGateway{
		t:     t,
		net:   n,
		host:  meshtest.Addr(i),
		key:   key(name),
		state: newHistory(name),
		ended: make(chan error, 1),
	}
	g.cfg = mesh.Config{
		Key:       g.key,
		Name:      name,
		Version:   "test",
		Cluster:   [16]byte{1},
		GossipKey: [32]byte{2},
		Secrets:   keys([32]byte{3}),
		Network:   n.Host(g.host),
		States:    map[string]mesh.State{"config": g.state},
		Events: func(e mesh.Event) {
			g.mu.Lock()
			defer g.mu.Unlock()
			if e.Kind == mesh.Heartbeat {
				g.beats++
			} else {
				g.events = append(g.events, timed{time.Now(), e})
			}
		},
		Log: testLog(name),
	}
	for _, f := range change {
		f(&g.cfg)
	}
	var err error
	if g.mesh, err = mesh.New(g.cfg); err != nil {
		t.Fatal(err)
	}
	return g
}

// launch runs the gateway.
func (g *testGateway) launch() {
	var ctx context.Context
	ctx, g.stop = context.WithCancel(g.t.Context())
	go func() { g.ended <- g.mesh.Run(ctx) }()
	g.t.Cleanup(func() { // after a failed test
		g.stop()
		_ = g.mesh.Close()
		time.Sleep(10 * time.Second) // until serf's goroutines have ended
	})
}

// start builds and launches a gateway.
func start(t *testing.T, n *meshtest.Network, name string, i int, change ...func(*mesh.Config)) *testGateway {
	t.Helper()
	g := build(t, n, name, i, change...)
	g.launch()
	return g
}

// keys returns a Config.Secrets that accepts the given cluster keys.
func keys(some ...[32]byte) func(string, []byte) ([][32]byte, error) {
	return func(string, []byte) ([][32]byte, error) { return some, nil }
}

func addrs(list ...*testGateway) []netip.AddrPort {
	var a []netip.AddrPort
	for _, g := range list {
		a = append(a, g.addr())
	}
	return a
}

// startCluster starts n gateways. All but the first know the address of the first.
func startCluster(t *testing.T, net *meshtest.Network, n int, change ...func(*mesh.Config)) []*testGateway {
	t.Helper()
	var list []*testGateway
	for i := 1; i <= n; i++ {
		g := start(t, net, fmt.Sprint("g", i), i, change...)
		if i > 1 {
			g.mesh.Connect(addrs(list[0]))
		}
		list = append(list, g)
	}
	return list
}

func (g *testGateway) addr() netip.AddrPort { return g.mesh.Addr() }
func (g *testGateway) id() gateway.ID       { return gatewayID(g.key) }

func gatewayID(key ed25519.PrivateKey) gateway.ID {
	return gateway.IDOf(key.Public().(ed25519.PublicKey))
}

// close stops the gateway in an orderly way.
func (g *testGateway) close() {
	g.t.Helper()
	if err := g.mesh.Close(); err != nil {
		g.t.Errorf("Close() = %v, want nil", err)
	}
	if err := <-g.ended; err != nil {
		g.t.Errorf("Run() = %v, want nil", err)
	}
	if err := g.mesh.Close(); err != nil {
		g.t.Errorf("the second Close() = %v, want nil", err)
	}
}

// kill stops the gateway like kill -9.
func (g *testGateway) kill() {
	g.net.Kill(g.host)
	g.stop()
	<-g.ended
	_ = g.mesh.Close()
}

func closeAll(list ...*testGateway) {
	var wg sync.WaitGroup
	for _, g := range list {
		wg.Go(g.close)
	}
	wg.Wait()
}

// sees returns what g knows of other; the zero Member if g does not list it.
func (g *testGateway) sees(other *testGateway) mesh.Member {
	for _, m := range g.mesh.Members() {
		if m.ID == other.id() {
			return m
		}
	}
	return mesh.Member{}
}

// count returns the number of events that eventsOf returns.
func (g *testGateway) count(kind mesh.EventKind, other *testGateway, since time.Time) int {
	return len(g.eventsOf(kind, other, since))
}

// wantEvents checks the result of count.
func (g *testGateway) wantEvents(want int, kind mesh.EventKind, other *testGateway, since time.Time) {
	g.t.Helper()
	about := "any gateway"
	if other != nil {
		about = other.cfg.Name
	}
	if got := g.count(kind, other, since); got != want {
		g.t.Errorf("%s has got %d %q events about %s, want %d", g.cfg.Name, got, kind, about, want)
	}
}

// wantMeshed checks that all gateways see each other linked, alive and synced.
func wantMeshed(t *testing.T, when string, list ...*testGateway) {
	t.Helper()
	if !meshed(list...) {
		t.Errorf("%s, not all gateways are linked and synced; %s sees %+v", when, list[0].cfg.Name, list[0].mesh.Members())
	}
}

// eventsOf returns the events of a kind that g has got since a time. If other is not nil, it returns only those about other.
func (g *testGateway) eventsOf(kind mesh.EventKind, other *testGateway, since time.Time) []timed {
	g.mu.Lock()
	defer g.mu.Unlock()
	var list []timed
	for _, e := range g.events {
		if e.Kind == kind && (other == nil || e.Member.ID == other.id()) && !e.at.Before(since) {
			list = append(list, e)
		}
	}
	return list
}

// within waits until f returns true and returns how long that took. The test fails after d.
func within(t *testing.T, d time.Duration, what string, f func() bool) time.Duration {
	t.Helper()
	began := time.Now()
	for !f() {
		if time.Since(began) > d {
			t.Fatalf("not within %v: %s", d, what)
		}
		time.Sleep(time.Millisecond)
	}
	return time.Since(began)
}

// meshed reports whether all gateways see each other linked, alive and synced.
func meshed(list ...*testGateway) bool {
	for _, g := range list {
		good := map[gateway.ID]bool{g.id(): true}
		for _, m := range g.mesh.Members() {
			good[m.ID] = m.Status == mesh.Alive && m.Linked && m.Synced
		}
		for _, o := range list {
			if !good[o.id()] {
				return false
			}
		}
	}
	return true
}

func hosts(list ...*testGateway) []netip.Addr {
	var a []netip.Addr
	for _, g := range list {
		a = append(a, g.host)
	}
	return slices.Clip(a)
}

func TestThreeFindEachOther(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := startCluster(t, meshtest.NewNetwork(1), 3)
		t.Log("meshed after", within(t, 3*time.Second, "meshed", func() bool { return meshed(g...) }))
		g[1].state.add([]byte("x"))
		d := within(t, time.Second, "pushed", func() bool { return g[0].state.total() == 1 && g[2].state.total() == 1 })
		t.Log("pushed after", d)
		if d > 10*time.Millisecond {
			t.Errorf("a change has reached the peers after %v, want at most 10 ms", d)
		}
		closeAll(g...)
	})
}
