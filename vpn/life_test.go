package vpn_test

import (
	"bytes"
	"context"
	"errors"
	"net"
	"net/netip"
	"os"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/internal/testenv"
	"gatemesh/vpn"
	"gatemesh/vpn/vpntest"

	"go.uber.org/goleak"
	"golang.zx2c4.com/wireguard/conn"
)

func TestPortInUse(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		w.gateway("192.0.2.1")
		tun := vpntest.NewTUN(0)
		_, err := vpn.New(vpn.Config{PrivateKey: w.private, Port: 51820, Bind: w.net.Bind(netip.MustParseAddr("192.0.2.1")), TUN: tun, Lookup: w.lookup})
		var port *vpn.PortError
		if !errors.As(err, &port) || port.Port != 51820 {
			t.Errorf("New = %v, want a PortError for 51820", err)
		}
		if !errors.Is(err, syscall.EADDRINUSE) {
			t.Errorf("New = %v, want EADDRINUSE", err)
		}
		if tun.Inject(nil) {
			t.Error("the TUN was not closed")
		}
	})
}

func TestConfigIsChecked(t *testing.T) {
	private, _ := vpntest.NewKey()
	lookup := func(vpn.Key) (vpn.Device, bool) { return vpn.Device{}, false }
	for name, cfg := range map[string]vpn.Config{
		"no TUN":    {PrivateKey: private, Lookup: lookup},
		"no lookup": {PrivateKey: private, TUN: vpntest.NewTUN(0)},
		"no key":    {Lookup: lookup, TUN: vpntest.NewTUN(0)},
		"small MTU": {PrivateKey: private, Lookup: lookup, TUN: vpntest.NewTUN(0), MTU: 500},
	} {
		cfg.Bind = vpntest.NewInternet(1).Bind(netip.MustParseAddr("192.0.2.1"))
		if e, err := vpn.New(cfg); err == nil {
			t.Errorf("%s: New succeeds, want an error", name)
			e.Close()
		}
	}
}

func TestLifeOfAnEngine(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t)
		open := func() *vpn.Engine {
			e, err := vpn.New(vpn.Config{PrivateKey: w.private, Bind: w.net.Bind(netip.MustParseAddr("192.0.2.1")), TUN: vpntest.NewTUN(0), Lookup: w.lookup})
			if err != nil {
				t.Fatal(err)
			}
			if e.Port() == 0 {
				t.Error("Port = 0, want the port that the bind has chosen")
			}
			return e
		}
		e := open() // never run
		if err := errors.Join(e.Close(), e.Close()); err != nil {
			t.Error(err)
		}

		e = open() // ended by its context, run once only
		ctx, cancel := context.WithCancel(t.Context())
		done := run(func() error { return e.Run(ctx) })
		synctest.Wait()
		if err := e.Run(ctx); err == nil || errors.Is(err, vpn.ErrClosed) {
			t.Errorf("a second Run = %v, want an error other than ErrClosed", err)
		}
		cancel()
		if err := <-done; err != nil {
			t.Error(err)
		}
		if err := e.Close(); err != nil {
			t.Error(err)
		}

		e = open() // ended by Close, from two sides
		done = run(func() error { return e.Run(t.Context()) })
		closed := run(e.Close)
		if err := errors.Join(e.Close(), <-closed); err != nil {
			t.Error(err)
		}
		if err := <-done; err != nil && !errors.Is(err, vpn.ErrClosed) {
			t.Error(err)
		}
	})
}

// run calls fn in a goroutine of its own.
func run(fn func() error) chan error {
	done := make(chan error, 1)
	go func() { done <- fn() }()
	return done
}

func TestEdgesThatFail(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t)
		for name, fail := range map[string]func(*vpntest.Bind, *vpntest.TUN){
			"TUN":  func(_ *vpntest.Bind, tun *vpntest.TUN) { tun.Close() },
			"port": func(bind *vpntest.Bind, _ *vpntest.TUN) { bind.Close() },
		} {
			bind, tun := w.net.Bind(netip.MustParseAddr("192.0.2.1")), vpntest.NewTUN(0)
			e, err := vpn.New(vpn.Config{PrivateKey: w.private, Bind: bind, TUN: tun, Lookup: w.lookup})
			if err != nil {
				t.Fatal(err)
			}
			done := run(func() error { return e.Run(t.Context()) })
			synctest.Wait()
			fail(bind, tun)
			if err := <-done; err == nil {
				t.Errorf("Run does not tell that the %s has failed", name)
			}
			e.Close()
		}
	})
}

func TestErrorsOfTheSocketAreSurvived(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		var flaky *flakyBind
		g := w.gateway("192.0.2.1", func(cfg *vpn.Config) {
			flaky = &flakyBind{Bind: cfg.Bind}
			cfg.Bind = flaky
		})
		c := w.client(1, g.addr)
		c.ping(t)
		for _, err := range []error{errors.New("splitting coalesced packet resulted in overflow"), syscall.ENOBUFS, &net.OpError{Op: "read", Err: syscall.ENOMEM}} {
			flaky.fault = err
			flaky.receive.Store(15)
			if lost := c.pings(30); lost != 15 {
				t.Errorf("%v: %d pings were lost, want the 15 whose reads failed", err, lost)
			}
		}
		g.WantCounters(t, "after the failed reads", vpn.Counters{"Malformed": 15, "ReceiveErrors": 30})

		flaky.send.Store(3)
		if c.Ping(inner4, time.Second) {
			t.Error("a reply arrives although Send fails")
		}
		g.WantCounters(t, "after the failed send", vpn.Counters{"SendErrors": 1})
		flaky.send.Store(0)
		c.ping(t)
	})
}

// flakyBind fails the next receive and send calls.
type flakyBind struct {
	conn.Bind
	receive, send atomic.Int64
	fault         error // of receive; set before it
}

func (b *flakyBind) Open(port uint16) ([]conn.ReceiveFunc, uint16, error) {
	fns, port, err := b.Bind.Open(port)
	for i, fn := range fns {
		fns[i] = func(bufs [][]byte, sizes []int, eps []conn.Endpoint) (int, error) {
			n, err := fn(bufs, sizes, eps)
			if err == nil && b.receive.Add(-1) >= 0 {
				return 0, b.fault
			}
			return n, err
		}
	}
	return fns, port, err
}

func (b *flakyBind) Send(bufs [][]byte, ep conn.Endpoint) error {
	if b.send.Add(-1) >= 0 {
		return errors.New("out of luck")
	}
	return b.Bind.Send(bufs, ep)
}

func TestSlowSteeringDoesNotStopData(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		var stuck atomic.Bool
		release := make(chan struct{})
		g := w.gateway("192.0.2.1", func(cfg *vpn.Config) {
			cfg.Steer = func(vpn.Key, vpn.Route, []byte) bool {
				if stuck.Load() {
					<-release
				}
				return true
			}
		})
		c := w.client(1, g.addr)
		c.ping(t)
		stuck.Store(true)
		for i := range 20 {
			other := w.client(i+2, g.addr)
			go other.Ping(inner4, 30*time.Second)
		}
		time.Sleep(time.Second)
		opened := g.OpenInitiation(t, w.messages(c.addr.Addr(), 1)[0].Payload)
		for range 40_000 { // overfill the queue
			g.Inject(c.key, opened, vpn.Route{Addr: c.addr})
		}
		if lost := c.pings(20); lost != 0 {
			t.Errorf("%d pings were lost while Steer blocks, want 0", lost)
		}
		if g.Stats().QueueFull == 0 {
			t.Error("Stats.QueueFull = 0, want the queue overfilled")
		}
		close(release)
		time.Sleep(30 * time.Second)
		if g.Count() != 21 {
			t.Errorf("after Steer has returned, Count = %d, want all 21 devices", g.Count())
		}
	})
}

func TestNotifyMayCallTheEngine(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		var g *gateway
		g = w.gateway("192.0.2.1", func(cfg *vpn.Config) {
			notify := cfg.Notify
			cfg.Notify = func(e vpn.Event) {
				notify(e)
				g.Sessions()
				g.Refresh(e.Device)
				if e.Kind == vpn.Confirmed {
					g.Drop(e.Device)
				}
			}
		})
		c := w.client(1, g.addr)
		c.Ping(inner4, time.Second)
		if confirmed, ended := len(g.happened(vpn.Confirmed)), len(g.happened(vpn.Ended)); confirmed != 1 || ended != 1 {
			t.Errorf("%d Confirmed and %d Ended events, want one each", confirmed, ended)
		}
		g.wantNoSession(t, "after Drop from inside Notify")
	})
}

func TestMalformedDatagrams(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		g := w.gateway("192.0.2.1")
		c := w.client(1, g.addr)
		c.ping(t)
		from := netip.MustParseAddrPort("198.51.100.66:666")
		datagrams := [][]byte{{}, {1}, {4, 0, 0, 0}, bytes.Repeat([]byte{0xff}, 148), append([]byte{1}, make([]byte, 146)...), append([]byte{4, 1}, make([]byte, 40)...)}
		for _, d := range datagrams {
			w.net.Send(from, g.addr, d)
		}
		w.net.Send(from, g.addr, append([]byte{1}, make([]byte, 147)...))
		w.net.Send(from, g.addr, append([]byte{2}, make([]byte, 91)...))
		w.net.Send(from, g.addr, append([]byte{3}, make([]byte, 63)...))
		w.net.Send(from, g.addr, append([]byte{4, 0, 0, 0, 1, 2, 3, 4}, make([]byte, 24)...))
		g.Inject(c.key, make([]byte, 148), vpn.Route{Addr: c.addr})
		g.Inject(c.key, append([]byte{1}, make([]byte, 147)...), vpn.Route{Addr: netip.AddrPort{}})
		time.Sleep(10 * time.Millisecond)
		g.WantCounters(t, "afterwards", vpn.Counters{
			"Malformed":    uint64(len(datagrams) - 1 + 2), // without the empty datagram, and with the two injections
			"BadMAC":       1,
			"BadHandshake": 2,
			"UnknownIndex": 1,
		})
		c.ping(t)
	})
}

// TestRealSockets runs the gateway and the stock device on UDP sockets of the loopback interface.
func TestRealSockets(t *testing.T) {
	defer goleak.VerifyNone(t)
	w := newWorld(t)
	for _, network := range []string{"127.0.0.1:0", "[::1]:0"} {
		host := netip.MustParseAddrPort(network).Addr()
		testenv.NeedAddress(t, host.String())
		tun := vpntest.NewEchoTUN(0, inner4, inner6)
		e, err := vpn.New(vpn.Config{PrivateKey: w.private, TUN: tun, Lookup: w.lookup})
		if err != nil {
			t.Fatal(err)
		}
		e.SetSendDeadline(time.Now().Add(time.Hour))
		done := run(func() error { return e.Run(context.Background()) })
		cfg := vpntest.ClientConfig{
			Bind: conn.NewStdNetBind(), PeerKey: w.public, Endpoint: netip.AddrPortFrom(host, e.Port()),
			Addresses: []netip.Addr{netip.MustParseAddr("10.0.0.2"), netip.MustParseAddr("fd00::2")},
		}
		var key vpn.Key
		cfg.PrivateKey, key = vpntest.NewKey()
		w.enrol(vpn.Device{Key: key, Addresses: []netip.Prefix{netip.MustParsePrefix("10.0.0.2/32"), netip.MustParsePrefix("fd00::2/128")}})
		c := vpntest.NewClient(t, cfg)
		for range 10 {
			if !c.Ping(inner4, 10*time.Second) || !c.Ping(inner6, 10*time.Second) {
				t.Fatalf("no reply over %v: %+v", host, e.Stats())
			}
		}
		sessions := e.Sessions()
		if len(sessions) != 1 || sessions[0].Endpoint.Addr() != host {
			t.Errorf("Sessions = %+v, want one at %v", sessions, host)
		}
		// A takeover on real addresses: the device has no other way to learn of the gateway.
		e.Drop(key)
		e.Initiate(key, vpn.Route{Addr: sessions[0].Endpoint})
		deadline := time.Now().Add(10 * time.Second)
		for !c.Ping(inner4, 100*time.Millisecond) {
			if time.Now().After(deadline) {
				t.Fatalf("no reply after a takeover: %+v", e.Stats())
			}
		}
		c.Close()
		if err := e.Close(); err != nil && !errors.Is(err, os.ErrClosed) {
			t.Error(err)
		}
		if err := <-done; err != nil {
			t.Error(err)
		}
	}
}
