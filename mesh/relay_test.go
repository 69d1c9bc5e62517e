package mesh_test

import (
	"context"
	"crypto/ed25519"
	"errors"
	"net"
	"net/netip"
	"os"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/mesh/meshtest"
)

// firewall fails the dials for which rule returns an error.
type firewall struct {
	mesh.Network
	rule func(from, to netip.Addr) error
}

func (f firewall) Dial(ctx context.Context, to netip.AddrPort) (net.Conn, error) {
	if err := f.rule(f.Source(to.Addr()), to.Addr()); err != nil {
		return nil, err
	}
	return f.Network.Dial(ctx, to)
}

func firewalled(rule func(from, to netip.Addr) error) func(*mesh.Config) {
	return func(c *mesh.Config) { c.Network = firewall{c.Network, rule} }
}

// relayed reports whether a and b are linked and synced, with via as their relay.
func relayed(a, b, via *testGateway) bool {
	return meshed(a, b) && a.sees(b).Relay == via.id() && b.sees(a).Relay == via.id()
}

// apart returns two gateways that could never reach each other, and their relay.
func apart(t *testing.T, n *meshtest.Network, change ...func(*mesh.Config)) (a, b, relay *testGateway) {
	t.Helper()
	n.Cut([]netip.Addr{meshtest.Addr(2)}, []netip.Addr{meshtest.Addr(3)})
	relay, a, b = startThree(t, n, change...)
	return a, b, relay
}

// neverDown checks that neither gateway has ever declared the other down.
func neverDown(t *testing.T, a, b *testGateway) {
	t.Helper()
	a.wantEvents(0, mesh.Down, b, time.Time{})
	b.wantEvents(0, mesh.Down, a, time.Time{})
}

// No gossip passes, and connections can be made one way only, as through a NAT.
func TestRelayBehindNAT(t *testing.T) {
	for name, rule := range map[string]func(from, to netip.Addr) bool{
		"the ends":  func(_, to netip.Addr) bool { return to == meshtest.Addr(3) },
		"the relay": func(from, _ netip.Addr) bool { return from == meshtest.Addr(3) },
	} {
		synctest.Test(t, func(t *testing.T) {
			n := meshtest.NewNetwork(1)
			n.Loss(1)
			nat := firewalled(func(from, to netip.Addr) error {
				if rule(from, to) {
					return nil
				}
				return syscall.EHOSTUNREACH
			})
			a, b, c := build(t, n, "a", 1, nat), build(t, n, "b", 2, nat), build(t, n, "c", 3, nat)
			b.mesh.Handle("ask", func(_ context.Context, from gateway.ID, _ []byte) ([]byte, error) {
				return append(from[:], make([]byte, mesh.MaxAnswer-len(from))...), nil
			})
			for _, g := range []*testGateway{a, b, c} {
				g.launch()
				g.mesh.Connect(addrs(a, b, c))
			}
			t.Log(name, "behind NAT: relayed after", within(t, 3*time.Second, "relayed", func() bool { return relayed(a, b, c) }))
			time.Sleep(time.Minute)
			got, err := a.mesh.Call(t.Context(), b.id(), "ask", nil)
			if len(got) != mesh.MaxAnswer {
				t.Fatalf("%s behind NAT: Call() = %d bytes, %v, want %d bytes", name, len(got), err, mesh.MaxAnswer)
			}
			if from := gateway.ID(got); from != a.id() {
				t.Errorf("%s behind NAT: the handler sees the caller %v, want %v", name, from, a.id())
			}
			a.wantEvents(1, mesh.Synced, b, time.Time{})
			neverDown(t, a, b)
			closeAll(a, b, c)
		})
	}
}

func TestRelayComesAndGoes(t *testing.T) {
	for _, how := range []string{"both ways", "one way", "the other way", "rejected"} {
		synctest.Test(t, func(t *testing.T) {
			n := meshtest.NewNetwork(1)
			var reject atomic.Bool
			a, b, c := startThree(t, n, firewalled(func(from, to netip.Addr) error {
				if reject.Load() && from != meshtest.Addr(3) && to != meshtest.Addr(3) {
					return syscall.ECONNREFUSED
				}
				return nil
			}))
			switch how {
			case "both ways":
				n.Cut(hosts(a), hosts(b))
			case "one way":
				n.CutOneWay(hosts(a), hosts(b))
			case "the other way":
				n.CutOneWay(hosts(b), hosts(a))
			case "rejected":
				reject.Store(true)
				n.Break(a.host, b.host)
			}
			there := within(t, 3*time.Second, how+": relayed", func() bool { return relayed(a, b, c) })
			time.Sleep(20 * time.Second)
			reject.Store(false)
			n.Heal(hosts(a), hosts(b))
			back := within(t, 9*time.Second, how+": direct", func() bool {
				return meshed(a, b) && a.sees(b).Relay == gateway.ID{} && b.sees(a).Relay == gateway.ID{}
			})
			t.Log(how, "relayed after", there, "direct after", back)
			neverDown(t, a, b)
			closeAll(a, b, c)
		})
	}
}

// deaths are the ways in which a gateway ends, with the time within which a directly linked peer notices that.
var deaths = []struct {
	name  string
	limit time.Duration
	do    func(*testGateway)
}{
	{"stopped", 20 * time.Millisecond, (*testGateway).close},
	{"killed", 100 * time.Millisecond, (*testGateway).kill},
	{"vanished", time.Second, func(g *testGateway) { g.net.Vanish(g.host) }},
}

func TestDeathBehindRelay(t *testing.T) {
	for _, death := range deaths {
		for _, swap := range []bool{false, true} {
			synctest.Test(t, func(t *testing.T) {
				a, b, c := apart(t, meshtest.NewNetwork(1))
				if swap {
					a, b = b, a
				}
				at := time.Now()
				death.do(b)
				took := noticed(t, mesh.Down, b, at, time.Second, a, c)
				t.Log(death.name, "down after", took)
				if took > death.limit {
					t.Errorf("a %s gateway is down after %v, want at most %v", death.name, took, death.limit)
				}
				neverDown(t, a, c)
				closeAll(a, c)
			})
		}
	}
}

func TestDeathOfRelay(t *testing.T) {
	for _, death := range deaths {
		synctest.Test(t, func(t *testing.T) {
			n := meshtest.NewNetwork(1)
			a, b, c := apart(t, n)
			d := start(t, n, "g4", 4)
			d.mesh.Connect(addrs(a, b, c))
			time.Sleep(time.Second)
			at := time.Now()
			death.do(c)
			within(t, 1500*time.Millisecond, "another relay", func() bool { return relayed(a, b, d) })
			t.Log(death.name, "another relay after", time.Since(at))
			neverDown(t, a, b)

			death.do(d) // now the network is split
			noticed(t, mesh.Down, b, at, 2*time.Second, a)
			closeAll(a, b)
		})
	}
}

// It is enough that the relay or the far end knows of an eviction.
func TestRelayKeepsEvictedOut(t *testing.T) {
	for _, knows := range []string{"g1", "g2"} {
		synctest.Test(t, func(t *testing.T) {
			var evicted atomic.Bool
			a, b, c := apart(t, meshtest.NewNetwork(1), func(cfg *mesh.Config) {
				cfg.Admit = func(peer ed25519.PublicKey, _ []byte) error {
					if evicted.Load() && cfg.Name == knows && peer.Equal(key("g3").Public()) {
						return mesh.ErrEvicted
					}
					return nil
				}
			})
			evicted.Store(true)
			at := time.Now()
			a.mesh.Recheck()
			c.mesh.Recheck()
			for range 40 {
				time.Sleep(500 * time.Millisecond)
				if a.sees(b).Linked || a.count(mesh.Up, b, at) > 0 {
					t.Fatalf("g3 is linked %v after %s has learned of its eviction", time.Since(at), knows)
				}
			}
			closeAll(a, b, c)
		})
	}
}

func TestRelayIsBounded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, b, c := startThree(t, meshtest.NewNetwork(1))
		// kept opens a relay connection through c, and reports whether c keeps it open.
		kept := func(to gateway.ID) bool {
			conn, err := a.mesh.OpenRelayConn(t.Context(), c.id(), to)
			if err != nil {
				return false
			}
			_ = conn.SetReadDeadline(time.Now().Add(5 * time.Millisecond))
			_, err = conn.Read(make([]byte, 1))
			return errors.Is(err, os.ErrDeadlineExceeded)
		}
		if kept(gateway.ID{1}) {
			t.Error("relayed to a stranger")
		}
		relayConns := 0
		for relayConns <= mesh.MaxRelayConns && kept(b.id()) {
			relayConns++
		}
		if relayConns != mesh.MaxRelayConns {
			t.Errorf("%d relay connections are kept, want %d", relayConns, mesh.MaxRelayConns)
		}
		time.Sleep(10 * time.Second) // beyond the timeout of their handshakes
		if !kept(b.id()) {
			t.Error("idle relay connections keep their slots")
		}
		neverDown(t, a, c)
		closeAll(a, b, c)
	})
}
