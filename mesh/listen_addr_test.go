package mesh_test

import (
	"context"
	"net"
	"net/netip"
	"slices"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/mesh"
	"gatemesh/mesh/meshtest"
)

// secondAddr is where the connections of [dialsFromSecondAddr] come from. Nothing listens there.
var secondAddr = meshtest.Addr(100)

// dialsFrom is a network whose connections come from another host, as from a second interface or a NAT.
type dialsFrom struct {
	mesh.Network
	source *meshtest.Host
}

func (d dialsFrom) Dial(ctx context.Context, to netip.AddrPort) (net.Conn, error) {
	return d.source.Dial(ctx, to)
}

// dialsFromSecondAddr returns two linked gateways. The dialer has the lower ID, so that its link is never replaced.
// change modifies the Config of the acceptor.
func dialsFromSecondAddr(t *testing.T, n *meshtest.Network, change ...func(*mesh.Config)) (acceptor, dialer *testGateway) {
	t.Helper()
	low, high := "a", "b"
	if gatewayID(key(low)).Compare(gatewayID(key(high))) > 0 {
		low, high = high, low
	}
	acceptor = start(t, n, high, 1, change...)
	dialer = start(t, n, low, 2, func(c *mesh.Config) { c.Network = dialsFrom{c.Network, n.Host(secondAddr)} })
	dialer.mesh.Connect(addrs(acceptor))
	within(t, time.Second, "meshed", func() bool { return meshed(acceptor, dialer) })
	return acceptor, dialer
}

func TestCrashIsNoticedAfterLinkFromSecondAddr(t *testing.T) {
	for name, blockedFor := range map[string]time.Duration{
		"reachable at once": 0,
		"reachable later":   5 * time.Minute,
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				n := meshtest.NewNetwork(1)
				opens := time.Now().Add(blockedFor)
				a, b := dialsFromSecondAddr(t, n, firewalled(func(_, _ netip.Addr) error {
					if time.Now().Before(opens) {
						return syscall.EHOSTUNREACH
					}
					return nil
				}))
				time.Sleep(time.Second + 2*blockedFor)
				a.wantEvents(1, mesh.Synced, b, time.Time{})

				at := time.Now()
				n.Kill(secondAddr)
				b.kill()
				noticed(t, mesh.Down, b, at, 50*time.Millisecond, a)
				if !a.sees(b).Exited {
					t.Error("the killed gateway counts as silent")
				}
				closeAll(a)
			})
		})
	}
}

// Behind a NAT, neither the advertised address nor the source of the link is the gateway's host.
func TestRefusalOfAnotherHostIsNoExit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := meshtest.NewNetwork(1)
		var dials atomic.Int64
		a, b := dialsFromSecondAddr(t, n, firewalled(func(_, _ netip.Addr) error {
			dials.Add(1)
			return syscall.ECONNREFUSED
		}))
		time.Sleep(5 * time.Minute)
		dials.Store(0)
		time.Sleep(10 * time.Minute)
		if k := dials.Load(); k > 50 { // each minute, both addresses are dialed once, and serf dials twice
			t.Errorf("%d dials in ten idle minutes, want at most 50", k)
		}

		n.Break(a.host, secondAddr)
		time.Sleep(5 * time.Second)
		neverDown(t, a, b)

		at := time.Now()
		n.Cut(hosts(a), []netip.Addr{b.host, secondAddr})
		noticed(t, mesh.Down, b, at, 2*time.Second, a)
		time.Sleep(5 * time.Second)
		if a.sees(b).Exited {
			t.Error("the running gateway counts as exited")
		}
		closeAll(a, b)
	})
}

// Behind one NAT, the forwarded port can belong to another gateway. That gateway's crash says nothing about the dialer.
func TestCrashOfGatewayAtSecondAddrIsNoExit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := meshtest.NewNetwork(1)
		other := start(t, n, "other", 3)
		a, b := dialsFromSecondAddr(t, n, func(c *mesh.Config) { c.Network = forwards{c.Network, other.host} })
		time.Sleep(time.Second)
		other.kill()

		at := time.Now()
		n.Cut(hosts(a), []netip.Addr{b.host, secondAddr})
		noticed(t, mesh.Down, b, at, 2*time.Second, a)
		time.Sleep(5 * time.Second)
		if a.sees(b).Exited {
			t.Error("the running gateway counts as exited")
		}
		closeAll(a, b)
	})
}

// forwards is a network in which connections to secondAddr reach another host.
type forwards struct {
	mesh.Network
	to netip.Addr
}

func (f forwards) Dial(ctx context.Context, to netip.AddrPort) (net.Conn, error) {
	if to.Addr() == secondAddr {
		to = netip.AddrPortFrom(f.to, to.Port())
	}
	return f.Network.Dial(ctx, to)
}

// A gateway that changes its address often must still be dialed first at the latest address.
func TestCrashIsNoticedAfterAddressChanges(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := meshtest.NewNetwork(1)
		a := start(t, n, "a", 1)
		for i := range 10 {
			b := start(t, n, "b", 10+i)
			b.mesh.Connect(addrs(a))
			within(t, time.Second, "meshed", func() bool { return meshed(a, b) })
			time.Sleep(time.Second)

			at := time.Now()
			b.kill()
			noticed(t, mesh.Down, b, at, 50*time.Millisecond, a)
			n.Vanish(b.host)
			time.Sleep(time.Second)
		}
		closeAll(a)
	})
}

func TestExitBehindRelayIsNoticedAfterSilence(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := meshtest.NewNetwork(1)
		a, b, relay := apart(t, n)
		at := time.Now()
		n.Vanish(b.host)
		noticed(t, mesh.Down, b, at, time.Second, a, relay)
		if a.sees(b).Exited {
			t.Error("the silent gateway counts as exited")
		}

		n.Return(b.host)
		b.kill()
		within(t, time.Second, "exited", func() bool { return a.sees(b).Exited })
		closeAll(a, relay)
	})
}

// A firewall rejects the relay's connections to a gateway that runs, and is linked to a fourth gateway.
func TestRejectedRelayReportsNoExit(t *testing.T) {
	for name, silentFor := range map[string]time.Duration{
		"while linked":  0,
		"after silence": 3 * time.Second,
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				n := meshtest.NewNetwork(1)
				n.Cut([]netip.Addr{meshtest.Addr(2)}, []netip.Addr{meshtest.Addr(3), meshtest.Addr(4)})
				var reject atomic.Bool
				g := startCluster(t, n, 4, firewalled(func(from, to netip.Addr) error {
					between := []netip.Addr{meshtest.Addr(1), meshtest.Addr(3)}
					if reject.Load() && slices.Contains(between, from) && slices.Contains(between, to) {
						return syscall.ECONNREFUSED
					}
					return nil
				}))
				relay, a, b, c := g[0], g[1], g[2], g[3]
				within(t, 30*time.Second, "meshed", func() bool { return meshed(g...) })
				time.Sleep(10 * time.Second)

				n.Cut(hosts(b), hosts(relay, c))
				time.Sleep(silentFor)
				reject.Store(true)
				n.Heal(hosts(b), hosts(c))
				n.Break(relay.host, b.host)
				time.Sleep(time.Minute)
				if !relayed(relay, b, c) {
					t.Fatal("the fourth gateway does not relay")
				}
				if a.sees(b).Exited {
					t.Error("the running gateway counts as exited")
				}
				closeAll(g...)
			})
		})
	}
}
