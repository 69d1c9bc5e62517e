package mesh_test

import (
	"context"
	"crypto/ed25519"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/mesh/meshtest"
)

// The ports of a testTrunks.
const (
	trunkPort = 1
	renewPort = 2
)

// testTrunks is a mesh.Trunks on a network of its own.
type testTrunks struct {
	host     *meshtest.Host
	listener net.Listener
	addrs    map[gateway.ID]netip.Addr

	renewals, dials atomic.Int32
	broken          atomic.Bool // Dial fails
}

func (k *testTrunks) Renew(ctx context.Context, to gateway.ID) error {
	k.renewals.Add(1)
	conn, err := k.host.Dial(ctx, netip.AddrPortFrom(k.addrs[to], renewPort))
	if err != nil {
		<-ctx.Done() // no refusal reaches a trunk
		return err
	}
	return conn.Close()
}

func (k *testTrunks) Dial(ctx context.Context, to gateway.ID) (net.Conn, error) {
	k.dials.Add(1)
	if k.broken.Load() {
		return nil, errors.New("broken")
	}
	return k.host.Dial(ctx, netip.AddrPortFrom(k.addrs[to], trunkPort))
}

func (k *testTrunks) Accept(ctx context.Context) (net.Conn, gateway.ID, error) {
	defer context.AfterFunc(ctx, func() { k.listener.Close() })()
	conn, err := k.listener.Accept()
	if err != nil {
		return nil, gateway.ID{}, err
	}
	for id, addr := range k.addrs {
		if addr == conn.RemoteAddr().(*net.TCPAddr).AddrPort().Addr().Unmap() {
			return conn, id, nil
		}
	}
	return conn, gateway.ID{1}, nil
}

// trunked is a cluster whose gateways have trunks.
type trunked struct {
	t             *testing.T
	ports, trunks *meshtest.Network
	addrs         map[gateway.ID]netip.Addr
}

func newTrunked(t *testing.T, gateways int) *trunked {
	c := &trunked{
		t:      t,
		ports:  meshtest.NewNetwork(1),
		trunks: meshtest.NewNetwork(2),
		addrs:  map[gateway.ID]netip.Addr{},
	}
	for i := 1; i <= gateways; i++ {
		c.addrs[gatewayID(key(fmt.Sprint("g", i)))] = meshtest.Addr(i)
	}
	return c
}

// start starts gateway i, which knows the address of the first gateway.
func (c *trunked) start(i int, change ...func(*mesh.Config)) *testGateway {
	k := &testTrunks{host: c.trunks.Host(meshtest.Addr(i)), addrs: c.addrs}
	var err error
	if k.listener, err = k.host.Listen(fmt.Sprint(":", trunkPort)); err != nil {
		c.t.Fatal(err)
	}
	renewals, err := k.host.Listen(fmt.Sprint(":", renewPort))
	if err != nil {
		c.t.Fatal(err)
	}
	c.t.Cleanup(func() { renewals.Close() })
	go func() {
		for conn, err := renewals.Accept(); err == nil; conn, err = renewals.Accept() {
			conn.Close()
		}
	}()
	g := start(c.t, c.ports, fmt.Sprint("g", i), i, append(change, func(cfg *mesh.Config) { cfg.Trunks = k })...)
	var others []gateway.ID
	for id := range c.addrs {
		if id != g.id() {
			others = append(others, id)
		}
	}
	g.mesh.SetTrunks(others)
	g.mesh.Connect([]netip.AddrPort{netip.AddrPortFrom(meshtest.Addr(1), g.addr().Port())})
	return g
}

// pair starts two gateways and waits until their direct link has settled.
func (c *trunked) pair(change ...func(*mesh.Config)) (a, b *testGateway) {
	a = c.start(1, change...)
	b = c.start(2, change...)
	within(c.t, 3*time.Second, "a direct link", func() bool { return direct(a, b) })
	time.Sleep(3 * time.Second)
	return a, b
}

func trunksOf(g *testGateway) *testTrunks { return g.cfg.Trunks.(*testTrunks) }

func inTrunk(a, b *testGateway) bool {
	return meshed(a, b) && a.sees(b).InTrunk && b.sees(a).InTrunk && a.sees(b).Relay.IsZero()
}

func direct(a, b *testGateway) bool { return meshed(a, b) && !a.sees(b).InTrunk && !b.sees(a).InTrunk }

func TestLinkThroughTrunk(t *testing.T) {
	for name, cut := range map[string]func(n *meshtest.Network, a, b []netip.Addr){
		"both ways": (*meshtest.Network).Cut,
		"a to b":    (*meshtest.Network).CutOneWay,
		"b to a":    func(n *meshtest.Network, a, b []netip.Addr) { n.CutOneWay(b, a) },
	} {
		for _, latency := range []time.Duration{time.Millisecond, 100 * time.Millisecond} {
			t.Run(fmt.Sprint(name, " ", latency), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					c := newTrunked(t, 2)
					c.ports.Latency(latency, 0)
					c.trunks.Latency(latency, 0)
					a, b := c.pair()
					if n := trunksOf(a).dials.Load() + trunksOf(b).dials.Load(); n > 0 {
						t.Errorf("%d dials through the trunk while the mesh port is open, want none", n)
					}
					cut(c.ports, hosts(a), hosts(b))
					t.Log(within(t, time.Second+20*latency, "a link through the trunk", func() bool { return inTrunk(a, b) }))
					time.Sleep(3 * time.Second)
					dials := c.trunks.Dials()
					a.state.add([]byte("x"))
					time.Sleep(time.Minute)
					if got := b.state.total(); got != 1 {
						t.Errorf("b has %d changes, want 1", got)
					}
					if n := c.trunks.Dials() - dials; n > 0 {
						t.Errorf("%d further dials through the trunk, want none", n)
					}
					c.ports.Heal(hosts(a), hosts(b))
					within(t, 10*time.Second, "a direct link", func() bool { return direct(a, b) })
					neverDown(t, a, b)
				})
			})
		}
	}
}

// Two gateways that have never met link through their trunks to a third, which relays between them.
func TestRelayThroughTrunks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newTrunked(t, 3)
		second, third := []netip.Addr{meshtest.Addr(2)}, []netip.Addr{meshtest.Addr(3)}
		c.ports.Cut([]netip.Addr{meshtest.Addr(1)}, append(second, third...))
		c.ports.Cut(second, third)
		c.trunks.Cut(second, third)
		hub, a, b := c.start(1), c.start(2), c.start(3)
		t.Log(within(t, time.Second, "links through the trunks", func() bool { return inTrunk(hub, a) && inTrunk(hub, b) }))
		within(t, 5*time.Second, "a relayed link", func() bool { return relayed(a, b, hub) })
	})
}

// The trunk of a dead gateway neither delays declaring it down, nor causes much work.
func TestTrunkOfDeadGateway(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newTrunked(t, 2)
		a, b := c.pair()
		c.ports.Vanish(b.host)
		c.trunks.Vanish(b.host)
		within(t, mesh.MinSuspectAfter+time.Millisecond, "the peer is declared down", func() bool { return a.sees(b).Status == mesh.Failed })
		b.kill()
		time.Sleep(time.Minute)
		before := trunksOf(a).renewals.Load()
		time.Sleep(time.Minute)
		if n := trunksOf(a).renewals.Load() - before; n < 20 || n > 40 {
			t.Errorf("%d renewals in a minute, want 20 to 40", n)
		}
		if n := trunksOf(a).dials.Load(); n > 0 {
			t.Errorf("%d dials, want none", n)
		}
	})
}

// A gateway whose trunk answers is declared down all the same if no working link follows.
func TestAnswersAloneDoNotPreventDown(t *testing.T) {
	t.Run("no connection", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			c := newTrunked(t, 2)
			a, b := c.pair()
			trunksOf(a).broken.Store(true)
			trunksOf(b).broken.Store(true)
			c.ports.Cut(hosts(a), hosts(b))
			within(t, 2*time.Second, "the peer is declared down", func() bool { return a.sees(b).Status == mesh.Failed })
		})
	})
	t.Run("no heartbeats", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			c := newTrunked(t, 2)
			var hangs atomic.Bool
			a := c.start(1)
			b := c.start(2, func(cfg *mesh.Config) {
				cfg.Heartbeat = func() []byte {
					if hangs.Load() {
						<-t.Context().Done()
					}
					return nil
				}
			})
			time.Sleep(3 * time.Second)
			hangs.Store(true)
			within(t, 2*time.Second, "the peer is declared down", func() bool { return a.count(mesh.Down, b, time.Time{}) > 0 })
		})
	})
}

func TestLateHeartbeatOpensNoLink(t *testing.T) {
	late := func(c *trunked, a, b *testGateway, silence time.Duration) {
		time.Sleep(time.Until(a.sees(b).Heard.Add(mesh.HeartbeatInterval + 5*time.Millisecond)))
		c.ports.Cut(hosts(a), hosts(b))
		time.Sleep(silence)
		c.ports.Heal(hosts(a), hosts(b))
		time.Sleep(time.Second)
	}
	synctest.Test(t, func(t *testing.T) {
		c := newTrunked(t, 2)
		a, b := c.pair()
		late(c, a, b, 350*time.Millisecond)
		if n := trunksOf(a).renewals.Load(); n != 1 {
			t.Errorf("%d renewals for a late heartbeat, want 1", n)
		}
		a.mesh.SetSlack()
		time.Sleep(time.Second)
		before := c.trunks.Dials()
		late(c, a, b, 2*time.Second)
		if n := c.trunks.Dials() - before; n > 0 {
			t.Errorf("%d renewals under overload, want none", n)
		}
		if n := trunksOf(a).dials.Load() + trunksOf(b).dials.Load(); n > 0 {
			t.Errorf("%d dials, want none", n)
		}
	})
}

func TestRefusalThroughTrunk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newTrunked(t, 2)
		c.ports.Cut([]netip.Addr{meshtest.Addr(1)}, []netip.Addr{meshtest.Addr(2)})
		a := c.start(1, func(cfg *mesh.Config) {
			cfg.Admit = func(ed25519.PublicKey, []byte) error { return mesh.ErrSuspended }
		})
		b := c.start(2)
		time.Sleep(time.Minute)
		if n := a.count(mesh.Up, b, time.Time{}) + b.count(mesh.Up, a, time.Time{}); n > 0 {
			t.Errorf("%d links to a suspended gateway, want none", n)
		}
		if got := a.mesh.Refusals(); len(got) != 1 || !got[0].Suspended() {
			t.Errorf("Refusals() = %+v, want one of a suspended gateway", got)
		}
		if n := trunksOf(b).dials.Load(); n > 12 {
			t.Errorf("%d dials in a minute, want at most 12", n)
		}
	})
}

func TestTrunkAdmitsOnlyItsMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newTrunked(t, 3)
		a, b := c.pair()
		dial := func() net.Conn {
			conn, err := trunksOf(b).Dial(t.Context(), a.id())
			if err != nil {
				t.Fatal(err)
			}
			return conn
		}
		want := func(what string, key ed25519.PrivateKey, proto string, want bool) {
			t.Helper()
			if got := b.mesh.GetsHello(t.Context(), dial(), key, proto); got != want {
				t.Errorf("%s: answered: %v, want %v", what, got, want)
			}
		}
		want("the member", b.key, mesh.ProtoLink, true)
		want("another member's key", key("g3"), mesh.ProtoLink, false)
		for _, proto := range []string{mesh.ProtoJoin, mesh.ProtoLogin, mesh.ProtoAdopt} {
			want(proto, b.key, proto, false)
		}

		time.Sleep(time.Second)
		open := 0
		for range mesh.MaxUnauthenticatedPerSource + 5 {
			conn := dial()
			defer conn.Close()
			_ = conn.SetReadDeadline(time.Now().Add(10 * time.Millisecond))
			if _, err := conn.Read(make([]byte, 1)); errors.Is(err, os.ErrDeadlineExceeded) {
				open++
			}
		}
		if open != mesh.MaxUnauthenticatedPerSource {
			t.Errorf("%d unauthenticated connections stay open, want %d", open, mesh.MaxUnauthenticatedPerSource)
		}
		time.Sleep(10 * time.Second)
		want("the member, after the idle connections have timed out", b.key, mesh.ProtoLink, true)

		a.mesh.SetTrunks(nil)
		want("a former member", b.key, mesh.ProtoLink, false)
		a.mesh.SetTrunks([]gateway.ID{b.id()})
		a.mesh.Block(b.id())
		want("a blocked member", b.key, mesh.ProtoLink, false)
	})
}
