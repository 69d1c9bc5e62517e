package mesh_test

import (
	"context"
	"crypto/ed25519"
	"errors"
	"net/netip"
	"os"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/mesh/meshtest"
)

// waitingAddr is where the gateway of listenReverse listens.
var waitingAddr = netip.AddrPortFrom(meshtest.Addr(9), 7946)

// listenReverse runs a ReverseListener that expects one member, until the test ends.
func listenReverse(t *testing.T, n *meshtest.Network, member *testGateway) *mesh.ReversePool {
	t.Helper()
	return listenReverseAt(t, n, waitingAddr.Addr(), member)
}

// listenReverseAt is listenReverse at any host.
func listenReverseAt(t *testing.T, n *meshtest.Network, host netip.Addr, member *testGateway) *mesh.ReversePool {
	t.Helper()
	l, err := mesh.ListenReverse(mesh.ReverseConfig{
		Key:     key("waiting"),
		Members: []gateway.ID{member.id()},
		Network: n.Host(host),
		Log:     testLog("waiting"),
	})
	if err != nil {
		t.Fatal(err)
	}
	var g errgroup.Group
	g.Go(func() error { return l.Run(t.Context()) })
	t.Cleanup(func() {
		if err := g.Wait(); err != nil {
			t.Errorf("Run() = %v, want nil", err)
		}
	})
	return l.Pool()
}

// startOffice starts a gateway that accepts no connection, has one entry in its state, and accepts every join.
func startOffice(t *testing.T, n *meshtest.Network, name string, i int, change ...func(*mesh.Config)) *testGateway {
	accept := func(c *mesh.Config) {
		c.Accept = func(context.Context, mesh.Newcomer) ([]byte, error) { return nil, nil }
	}
	g := start(t, n, name, i, append(change, accept)...)
	g.state.add([]byte("secret"))
	n.Reject(g.host)
	return g
}

// copyState joins on a reverse connection of a member, and returns the number of entries received.
func copyState(t *testing.T, pool *mesh.ReversePool, from *testGateway, kind string) (int, error) {
	ctx, cancel := context.WithTimeout(t.Context(), time.Second)
	defer cancel()
	state := newHistory("copy")
	cfg := mesh.JoinConfig{
		Credential: mesh.Credential{Kind: kind, Secret: [32]byte{3}},
		State:      state,
	}
	_, err := pool.Join(ctx, cfg, from.id())
	return int(state.total()), err
}

func wantCopy(t *testing.T, pool *mesh.ReversePool, from *testGateway) {
	t.Helper()
	got, err := copyState(t, pool, from, mesh.CredentialMember)
	if err != nil {
		t.Fatalf("Join(%s) = %v, want nil", from.cfg.Name, err)
	}
	if got != 1 {
		t.Fatalf("Join(%s) received %d entries, want 1", from.cfg.Name, got)
	}
}

func wantNoConnection(t *testing.T, pool *mesh.ReversePool, from *testGateway) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
	defer cancel()
	if addr, err := pool.Wait(ctx, from.id()); err == nil {
		t.Errorf("Wait(%s) = %v, want no connection", from.cfg.Name, addr)
	}
}

// One dial suffices: the member replaces each connection that has been used or has expired.
func TestReverseListener(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := meshtest.NewNetwork(1)
		office := startOffice(t, n, "office", 1)
		pool := listenReverse(t, n, office)
		office.mesh.SeenAt(gatewayID(key("waiting")), waitingAddr)
		for _, pause := range []time.Duration{0, 0, 2 * time.Minute} {
			time.Sleep(pause)
			wantCopy(t, pool, office)
		}
		n.Vanish(office.host)
		time.Sleep(30 * time.Second)
		wantNoConnection(t, pool, office)
	})
}

func TestReverseListenerKeepsStrangersOut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := meshtest.NewNetwork(1)
		office := startOffice(t, n, "office", 1)
		stranger := startOffice(t, n, "stranger", 2)
		pool := listenReverse(t, n, office)
		stranger.mesh.Connect([]netip.AddrPort{waitingAddr})
		wantNoConnection(t, pool, stranger)

		const idle, allowed = 40, 32
		open := 0
		host := n.Host(meshtest.Addr(3))
		for range idle {
			conn, err := host.Dial(t.Context(), waitingAddr)
			if err != nil {
				t.Fatal(err)
			}
			defer conn.Close()
			_ = conn.SetReadDeadline(time.Now().Add(10 * time.Millisecond))
			if _, err := conn.Read(make([]byte, 1)); errors.Is(err, os.ErrDeadlineExceeded) {
				open++
			}
		}
		if open != allowed {
			t.Errorf("%d idle connections of one host stay open, want %d", open, allowed)
		}
		office.mesh.Connect([]netip.AddrPort{waitingAddr})
		wantCopy(t, pool, office)
	})
}

func TestReverseConnectionAdmitsNoNewcomer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := meshtest.NewNetwork(1)
		office := startOffice(t, n, "office", 1)
		pool := listenReverse(t, n, office)
		office.mesh.Connect([]netip.AddrPort{waitingAddr})
		if _, err := copyState(t, pool, office, mesh.CredentialKey); !errors.Is(err, mesh.ErrNotMember) {
			t.Errorf("Join with the cluster key = %v, want %v", err, mesh.ErrNotMember)
		}
	})
}

func TestNoReverseConnectionToAnEvictedGateway(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := meshtest.NewNetwork(1)
		var evicted atomic.Bool
		office := startOffice(t, n, "office", 1, func(c *mesh.Config) {
			c.Admit = func(ed25519.PublicKey, []byte) error {
				if evicted.Load() {
					return mesh.ErrEvicted
				}
				return nil
			}
		})
		pool := listenReverse(t, n, office)
		office.mesh.Connect([]netip.AddrPort{waitingAddr})
		wantCopy(t, pool, office)
		time.Sleep(time.Second)

		evicted.Store(true) // while the pool holds a connection
		if got, _ := copyState(t, pool, office, mesh.CredentialMember); got != 0 {
			t.Errorf("Join received %d entries, want none", got)
		}
		wantNoConnection(t, pool, office)
	})
}

func TestExpectReverse(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := meshtest.NewNetwork(1)
		public := start(t, n, "public", 1)
		office := startOffice(t, n, "office", 2)
		office.mesh.Connect(addrs(public))
		within(t, 3*time.Second, "meshed", func() bool { return meshed(public, office) })
		pool := public.mesh.ExpectReverse([]gateway.ID{office.id()})
		wantCopy(t, pool, office)

		public.mesh.ExpectReverse(nil)
		time.Sleep(30 * time.Second)
		wantNoConnection(t, pool, office)
		if lost := office.count(mesh.Down, public, time.Time{}); lost != 0 {
			t.Errorf("the link was lost %d times, want 0", lost)
		}
	})
}

// A gateway that waits for a copy serves nobody, so its silence is no sign of a split.
func TestReverseListenerCountsAsExited(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := meshtest.NewNetwork(1)
		waiting := start(t, n, "waiting", 9)
		member := start(t, n, "member", 1)
		member.mesh.Connect(addrs(waiting))
		within(t, 3*time.Second, "meshed", func() bool { return meshed(waiting, member) })
		n.Vanish(waiting.host)
		waiting.kill()
		time.Sleep(5 * time.Second)
		if member.sees(waiting).Exited {
			t.Fatal("a gateway whose host is silent counts as exited")
		}
		listenReverse(t, n, member)
		n.Return(waiting.host)
		within(t, 5*time.Second, "the gateway counts as exited", func() bool { return member.sees(waiting).Exited })
	})
}

// A gateway that keeps every connection does not get further connections without end.
func TestReverseConnectionsAreBounded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const listeners, allowed = 7, 4
		n := meshtest.NewNetwork(1)
		office := startOffice(t, n, "office", 1)
		open := 0
		for i := range listeners {
			host := meshtest.Addr(10 + i)
			pool := listenReverseAt(t, n, host, office)
			office.mesh.SeenAt(gatewayID(key("waiting")), netip.AddrPortFrom(host, waitingAddr.Port()))
			if _, err := copyState(t, pool, office, mesh.CredentialMember); err == nil {
				open++
			}
		}
		if open != allowed {
			t.Errorf("%d listeners with one key got a connection, want %d", open, allowed)
		}

		for i := range listeners {
			n.Vanish(meshtest.Addr(10 + i))
		}
		time.Sleep(time.Minute)
		pool := listenReverse(t, n, office)
		office.mesh.SeenAt(gatewayID(key("waiting")), waitingAddr)
		wantCopy(t, pool, office)
	})
}
