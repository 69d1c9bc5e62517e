package vpn_test

import (
	"net/netip"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"gatemesh/internal/testenv"
	"gatemesh/vpn"
	"gatemesh/vpn/vpntest"
)

func TestStockClientIsAnswered(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		g := w.gateway("192.0.2.1")
		c := w.client(1, g.addr)
		c.ping(t)
		event := g.wantEvents(t, vpn.Confirmed, 1)[0]
		vpn.WantFields(t, "the Confirmed event", []vpn.Field{
			{"Device", event.Device, c.key},
			{"Endpoint", event.Endpoint, c.addr},
			{"Initiator", event.Initiator, false},
			{"has a Received timestamp", event.Received != vpn.Timestamp{}, true},
		})
		s := g.mustSession(t, c)
		device := c.Peer(t)
		vpn.WantFields(t, "the session", []vpn.Field{
			{"Confirmed", s.Confirmed, true},
			{"Endpoint", s.Endpoint, c.addr},
			{"Initiator", s.Initiator, false},
			{"RxBytes", s.RxBytes, device.TxBytes},
			{"TxBytes", s.TxBytes, device.RxBytes},
		})
		if age := time.Since(s.Handshake); age > 10*time.Millisecond {
			t.Errorf("the handshake is %v old, want at most 10ms", age)
		}
		g.wantConfirmed(t, "after a ping", 1)
		g.nothingRefused(t)
	})
}

func TestGatewayInitiates(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		g := w.gateway("192.0.2.1")
		c := w.client(1, netip.AddrPort{})
		g.takeover(c)
		confirmed := g.wantEvents(t, vpn.Confirmed, 1)[0]
		vpn.WantFields(t, "the Confirmed event", []vpn.Field{
			{"Initiator", confirmed.Initiator, true},
			{"has a Sent timestamp", confirmed.Sent != vpn.Timestamp{}, true},
		})
		initiating := g.wantEvents(t, vpn.Initiating, 1)[0]
		vpn.WantFields(t, "the Initiating event", []vpn.Field{
			{"Sent", initiating.Sent, confirmed.Sent},
			{"Endpoint", initiating.Endpoint, c.addr},
		})
		if !g.reach(c, time.Second) {
			t.Error("the device does not answer")
		}
		c.ping(t)
		g.nothingRefused(t)
	})
}

func TestHalfAnHourLosesNothing(t *testing.T) {
	for _, initiator := range []bool{false, true} {
		onBothPaths(t, func(t *testing.T, w *world) {
			g := w.gateway("192.0.2.1")
			c := w.client(1, netip.AddrPort{})
			if initiator {
				g.Initiate(c.key, vpn.Route{Addr: c.addr})
			} else {
				c.SetEndpoint(t, g.addr)
			}
			c.ping(t)
			if lost := c.pings(1800); lost != 0 {
				t.Errorf("%d pings lost", lost)
			}
			if n := len(g.happened(vpn.Confirmed)); n < 14 || n > 16 {
				t.Errorf("%d handshakes in 30 minutes, want 14 to 16", n)
			}
			g.wantEvents(t, vpn.Ended, 0)
			g.nothingRefused(t)
		})
	}
}

// One side sends, and the other side answers only with keepalives. The side that began the session renews it.
func TestOneWayTrafficLosesNothing(t *testing.T) {
	for _, initiator := range []bool{false, true} {
		for _, down := range []bool{false, true} {
			onBothPaths(t, func(t *testing.T, w *world) {
				g := w.gateway("192.0.2.1")
				c := w.client(1, g.addr)
				c.ping(t)
				if initiator {
					time.Sleep(6 * time.Second)
					g.Initiate(c.key, vpn.Route{Addr: c.addr})
				}
				before := c.Received()
				var up atomic.Int64
				g.tun.Handle(func([]byte) { up.Add(1) })
				const n = 400
				for range n {
					if down {
						g.tun.Inject(vpntest.Packet(inner4, c.ip4, 17, make([]byte, 100)))
					} else {
						c.TUN.Inject(vpntest.Packet(c.ip4, inner4, 17, make([]byte, 100)))
					}
					time.Sleep(time.Second)
				}
				came := int(up.Load())
				if down {
					came = c.Received() - before
				}
				if came != n {
					t.Errorf("the gateway initiates: %v, download: %v: %d of %d packets arrived", initiator, down, came, n)
				}
				g.nothingRefused(t)
			})
		}
	}
}

func TestIdleThenTraffic(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		g := w.gateway("192.0.2.1")
		c := w.client(1, g.addr)
		for _, idle := range []time.Duration{15 * time.Second, 2 * time.Minute, 3 * time.Minute, 8 * time.Minute, time.Hour} {
			time.Sleep(idle)
			if !c.Ping(inner4, time.Second) {
				t.Errorf("no reply after %v", idle)
			}
		}
	})
}

func TestPersistentKeepaliveKeepsTheSession(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		g := w.gateway("192.0.2.1")
		c := w.client(1, g.addr, func(cfg *vpntest.ClientConfig, _ *vpn.Device) { cfg.Keepalive = 25 })
		time.Sleep(time.Hour)
		g.wantConfirmed(t, "after an hour", 1)
		g.wantEvents(t, vpn.Ended, 0)
		if !g.reach(c, time.Second) {
			t.Error("the device does not answer")
		}
		g.nothingRefused(t)
	})
}

func TestIdleSessionEndsWithItsKeys(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		g := w.gateway("192.0.2.1")
		c := w.client(1, g.addr)
		c.ping(t)
		time.Sleep(vpn.RejectAfterTime - time.Second)
		g.wantConfirmed(t, "before the keys expire", 1)
		if !g.mustSession(t, c).Confirmed {
			t.Error("the session is not confirmed before its keys expire")
		}
		time.Sleep(2 * time.Second)
		g.wantConfirmed(t, "after the keys have expired", 0)
		if g.mustSession(t, c).Confirmed {
			t.Error("the session is still confirmed after its keys have expired")
		}
		time.Sleep(2*vpn.RejectAfterTime - 2*time.Second)
		if _, ok := g.session(c.key); !ok {
			t.Error("the address was forgotten too early")
		}
		time.Sleep(2 * time.Second)
		if g.wantEvents(t, vpn.Ended, 1)[0].Dropped {
			t.Error("the Ended event says that the session was dropped, but the session has expired")
		}
		g.wantNoSession(t, "after three lifetimes of keys")
		g.tun.Inject(vpntest.EchoRequest(inner4, c.ip4, 1, 1, nil))
		time.Sleep(time.Second)
		g.WantCounters(t, "after a packet for the device", vpn.Counters{"NoSession": 1})
	})
}

func TestExpiredSessionIsRenewedForDataFromTheNetwork(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		g := w.gateway("192.0.2.1")
		c := w.client(1, g.addr)
		c.ping(t)
		time.Sleep(4 * time.Minute)
		if !g.reach(c, time.Second) {
			t.Fatal("the device does not answer")
		}
		g.wantEvents(t, vpn.Initiating, 1)
		g.nothingRefused(t)
	})
}

func TestRoaming(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		g := w.gateway("192.0.2.1")
		c := w.client(1, g.addr)
		c.ping(t)
		to := netip.MustParseAddrPort("203.0.113.9:1234")
		c.bind.Move(to)
		c.ping(t)
		g.wantEvents(t, vpn.Confirmed, 1)
		if got := g.wantEvents(t, vpn.Roamed, 1)[0].Endpoint; got != to {
			t.Errorf("the Roamed event has the endpoint %v, want %v", got, to)
		}
		if got := g.mustSession(t, c).Endpoint; got != to {
			t.Errorf("the session has the endpoint %v, want %v", got, to)
		}

		// The gateway roams too: the device follows its address.
		from := netip.MustParseAddrPort("192.0.2.77:51820")
		g.bind.Move(from)
		if !g.reach(c, time.Second) {
			t.Error("the device does not answer")
		}
		c.ping(t)
		c.wantEndpoint(t, from)
	})
}

func TestPresharedKey(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		g := w.gateway("192.0.2.1")
		psk, _ := vpntest.NewKey()
		atDevice := func(cfg *vpntest.ClientConfig, _ *vpn.Device) { cfg.PresharedKey = psk }
		atGateway := func(_ *vpntest.ClientConfig, d *vpn.Device) { d.PresharedKey = psk }

		initiator := w.client(1, g.addr, atDevice, atGateway)
		initiator.ping(t)
		responder := w.client(2, netip.AddrPort{}, atDevice, atGateway)
		g.Initiate(responder.key, vpn.Route{Addr: responder.addr})
		responder.ping(t)

		if w.client(3, g.addr, atDevice).Ping(inner4, 20*time.Second) {
			t.Error("a device with the wrong preshared key was answered")
		}
		keyless := w.client(4, netip.AddrPort{}, atGateway)
		g.Initiate(keyless.key, vpn.Route{Addr: keyless.addr})
		time.Sleep(20 * time.Second)
		if s, _ := g.session(keyless.key); s.Confirmed {
			t.Error("a device without its preshared key has a confirmed session")
		}
		if g.Stats().BadHandshake == 0 {
			t.Error("Stats.BadHandshake = 0, want the responses of the device without its preshared key")
		}
		g.mustSession(t, initiator)
		g.wantConfirmed(t, "at the end", 2)
	})
}

func TestUnreliableInternet(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		g := w.gateway("192.0.2.1")
		c := w.client(1, g.addr)
		seen := make(map[string]bool)
		var mu sync.Mutex // guards seen
		echo := g.tun.Handler()
		g.tun.Handle(func(p []byte) {
			mu.Lock()
			defer mu.Unlock()
			if seen[string(p)] {
				t.Errorf("packet came twice: %x", p)
			}
			seen[string(p)] = true
			echo(p)
		})
		w.net.SetFaults(vpntest.Faults{Loss: 0.1, Duplicate: 0.2, Reorder: 0.3, Latency: 10 * time.Millisecond, Jitter: 300 * time.Millisecond})
		lost := c.pings(600)
		if lost == 0 || lost > 250 {
			t.Errorf("%d of 600 pings lost, want 1 to 250", lost)
		}
		g.WantCounters(t, "after the faults", vpn.Counters{"Forged": 0, "BadPacket": 0})
		if g.Stats().Replayed == 0 {
			t.Error("Stats.Replayed = 0, want the duplicates")
		}
		w.net.SetFaults(vpntest.Faults{Latency: 10 * time.Millisecond})
		time.Sleep(30 * time.Second)
		if lost := c.pings(200); lost != 0 {
			t.Errorf("%d pings lost after the Internet was mended", lost)
		}
	})
}

func TestManyClients(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		g := w.gateway("192.0.2.1")
		n := testenv.Size(30, 1000)
		if raceEnabled {
			n = min(n, 100)
		}
		clients := make([]*client, n)
		for i := range clients {
			clients[i] = w.client(i+2, g.addr)
		}
		lost := make(chan int, n)
		for _, c := range clients {
			go func() { lost <- c.pings(3) }()
		}
		for range clients {
			if l := <-lost; l != 0 {
				t.Errorf("%d pings lost", l)
			}
		}
		g.wantConfirmed(t, "after the pings", n)
		if got := len(g.Sessions()); got != n {
			t.Errorf("Sessions returns %d sessions, want %d", got, n)
		}
	})
}
