package clienttest

import (
	"fmt"
	"net/netip"
	"strings"
	"testing"
	"time"

	"golang.zx2c4.com/wireguard/device"

	"gatemesh/internal/testenv"
	"gatemesh/node"
	"gatemesh/node/api"
	"gatemesh/vpn/client"
	"gatemesh/vpn/vpntest"
)

// dropUDP drops the datagrams of the device for which drop is true; nil: all.
func (w *world) dropUDP(drop func(message []byte) bool) {
	w.drop.Store(new(func(_ uint16, m []byte) bool { return drop == nil || drop(m) }))
}

func isTransportMessage(m []byte) bool { return m[0] == device.MessageTransportType }

// blockTCP cuts the device off from the TCP ports of these gateways; none: of all.
func (w *world) blockTCP(addrs ...netip.Addr) {
	if len(addrs) == 0 {
		for _, g := range w.gateways {
			addrs = append(addrs, g.Addr)
		}
	}
	w.Net.Cut([]netip.Addr{w.addr}, addrs)
}

// connectOverTCP connects once, which opens the gateways' ports, and again after block has blocked UDP.
func (w *world) connectOverTCP(limit time.Duration, block func()) {
	w.t.Helper()
	w.connect()
	w.stop()
	block()
	w.start()
	w.awaitReply("without UDP", limit)
	w.expectTransport(client.TransportWebSocket)
	time.Sleep(3 * time.Second) // the successor gets the keys
}

func (w *world) blockUDP() { w.dropUDP(nil) }

func (w *world) expectTransport(want string) {
	w.t.Helper()
	if s := w.status(); s.State != client.Connected || s.Transport != want {
		w.t.Fatalf("the status is %+v, want connected by %s", s, want)
	}
}

// keepsAnswering fails if a ping is lost within d.
func (w *world) keepsAnswering(d, gap time.Duration) {
	w.t.Helper()
	for start := time.Now(); time.Since(start) < d; time.Sleep(gap) {
		if !w.ping() {
			w.t.Fatalf("a ping is lost after %v: %+v", time.Since(start), w.status())
		}
	}
}

// shown returns the device as the gateway that serves it shows it.
func (w *world) shown() api.Device {
	w.t.Helper()
	serving, _ := w.serving()
	return w.deviceAt(serving)
}

// Without UDP the client uses one TCP connection, also while keys change.
func TestUDPBlocked(t *testing.T) {
	inWorld(t, 2, func(w *world) {
		w.connectOverTCP(400*time.Millisecond, w.blockUDP)
		dials := w.dials.Load()
		connection := w.shown().Endpoint
		w.rotateKey()
		w.keepsAnswering(15*time.Second, time.Second)
		if n := w.dials.Load() - dials; n != 0 {
			w.t.Errorf("the client made %d connections for a new cluster key, want none", n)
		}
		if s := w.store.State(); s.WorkingKey != s.Config.ClusterKey {
			w.t.Error("the client still uses the old cluster key")
		}

		// The long form includes new session keys. The client then also dials to ask for epochs.
		w.keepsAnswering(testenv.Size(0, 185*time.Second), time.Second)
		d := w.shown()
		if d.Endpoint != connection {
			w.t.Errorf("the device's endpoint is %s, want the first connection, %s", d.Endpoint, connection)
		}
		if !strings.HasPrefix(d.Endpoint, w.addr.String()) || !strings.HasSuffix(d.Endpoint, "/tcp") {
			w.t.Errorf("the device's endpoint is %s, want %s:PORT/tcp", d.Endpoint, w.addr)
		}
		if d.Reach.Dependent {
			w.t.Errorf("the device is shown as dependent on its gateway: %+v", d.Reach)
		}
		if got := d.Reach.Failures[0].Outcome; got != api.Survives {
			w.t.Errorf("the outcome of a failure is shown as %q, want %q", got, api.Survives)
		}
	})
}

// UDP reaches the gateways and uses up each initiation, but nothing comes back.
func TestUDPBlockedInbound(t *testing.T) {
	testenv.SkipUnlessLong(t, "a variant of TestUDPBlocked")
	inWorld(t, 2, func(w *world) {
		w.connectOverTCP(2*time.Second, func() { w.Internet.Deafen(w.addr, true) })
		w.keepsAnswering(10*time.Second, 500*time.Millisecond)
	})
}

// The gateways' datagrams still arrive, and would lead WireGuard to a path on which it cannot answer.
func TestUDPBlockedWhileConnected(t *testing.T) {
	inWorld(t, 3, func(w *world) {
		w.connect()
		first, _ := w.serving()
		first.Kill() // its successor is a backup gateway, and so has an open path
		time.Sleep(5 * time.Second)
		w.blockUDP()
		w.Internet.Tap(func(d vpntest.Datagram) {
			if d.To.Addr() == w.addr && d.Type() == device.MessageResponseType {
				w.t.Errorf("%v has answered by UDP", d.From)
			}
		})
		w.Net.Latency(40*time.Millisecond, 0) // a response is repeated while it is not confirmed
		time.Sleep(time.Second)
		w.client.NetworkChanged()
		time.Sleep(3 * time.Second)
		w.Net.Latency(0, 0)
		w.awaitReply("after UDP was blocked", 200*time.Millisecond)
		time.Sleep(3 * time.Second)
		serving, _ := w.serving()
		w.blockTCP(serving.Addr)
		w.awaitReply("through a proxy", 1500*time.Millisecond)
		w.keepsAnswering(3*time.Second, 0)
		w.expectTransport(client.TransportWebSocket)
	})
}

func TestReturnsToUDP(t *testing.T) {
	for _, gateways := range []int{1, 3} {
		t.Run(fmt.Sprint("gateways=", gateways), func(t *testing.T) {
			inWorld(t, gateways, func(w *world) {
				w.connectOverTCP(400*time.Millisecond, w.blockUDP)
				w.drop.Store(nil)
				for start := time.Now(); w.status().Transport != client.TransportUDP; w.keepsAnswering(200*time.Millisecond, 0) {
					if time.Since(start) > 10*time.Second {
						w.t.Fatal("the client still uses TCP 10 s after UDP was unblocked")
					}
				}
				w.keepsAnswering(16*time.Second, time.Second) // the gateway closes the connection
				w.expectTransport(client.TransportUDP)
				d := w.shown()
				if strings.HasSuffix(d.Endpoint, "/tcp") {
					w.t.Errorf("the device's endpoint is %s, want UDP", d.Endpoint)
				}
				if d.Reach.Proxy != "" {
					w.t.Errorf("the device has the proxy %s, want none", d.Reach.Proxy)
				}
				if gateways > 1 && len(d.Reach.NATMappings) < 2 {
					w.t.Errorf("the device has NAT mappings to %v, want at least two gateways", d.Reach.NATMappings)
				}
			})
		})
	}
}

// A firewall passes handshakes and no data, so every probe succeeds and every return fails.
func TestFailedReturnsBecomeRare(t *testing.T) {
	inWorld(t, 1, func(w *world) {
		w.connectOverTCP(3*time.Second, func() { w.dropUDP(isTransportMessage) })
		time.Sleep(5 * time.Second)
		w.keepsAnswering(25*time.Second, time.Second)
		time.Sleep(15 * time.Second)
		w.keepsAnswering(45*time.Second, time.Second)
	})
}

func TestFailoverOverTCP(t *testing.T) {
	inWorld(t, 3, func(w *world) {
		w.connectOverTCP(400*time.Millisecond, w.blockUDP)
		for range 2 {
			serving, _ := w.serving()
			serving.Kill()
			w.awaitReply("after a kill", 500*time.Millisecond)
			w.keepsAnswering(6*time.Second, 200*time.Millisecond)
		}
	})
}

func TestGatewayVanishesOverTCP(t *testing.T) {
	testenv.SkipUnlessLong(t, "a variant of TestFailoverOverTCP")
	inWorld(t, 3, func(w *world) {
		w.connectOverTCP(400*time.Millisecond, w.blockUDP)
		serving, _ := w.serving()
		serving.Disconnect()
		w.awaitReply("after a power cut", time.Second)
	})
}

// The device's connection ends at a proxy, whose serving gateway dies; and then the proxy stops.
func TestProxiedOverTCP(t *testing.T) {
	inWorld(t, 3, func(w *world) {
		w.connectOverTCP(400*time.Millisecond, w.blockUDP)
		serving, others := w.serving()
		w.blockTCP(serving.Addr)
		w.awaitReply("through a proxy", time.Second)
		w.stop()
		w.edit(func(s *client.State) { s.Last = endpoint(others[0]) })
		w.start()
		w.awaitReply("by a handshake through a proxy", 380*time.Millisecond) // without a head start for a direct response
		w.keepsAnswering(2*time.Second, time.Second)
		dials := w.dials.Load()
		w.keepsAnswering(12*time.Second, time.Second)
		proxy := w.shown().Reach.Proxy
		if proxy == "" {
			w.t.Fatal("the device is shown without a proxy")
		}
		if n := w.dials.Load() - dials; n != 0 {
			w.t.Fatalf("the client made %d connections while its proxy worked, want none", n)
		}

		serving.Kill()
		w.awaitReply("after the serving gateway was killed", 200*time.Millisecond)
		time.Sleep(4 * time.Second)
		for _, g := range others {
			if g.Name == proxy {
				g.Stop()
			}
		}
		w.awaitReply("after the proxy has stopped", 500*time.Millisecond)
	})
}

func TestNetworkChangedOverTCP(t *testing.T) {
	testenv.SkipUnlessLong(t, "a variant of TestNetworkChanged")
	inWorld(t, 1, func(w *world) {
		w.connectOverTCP(400*time.Millisecond, w.blockUDP)
		before := w.shown().Endpoint
		w.client.NetworkChanged()
		time.Sleep(100 * time.Millisecond)
		if w.shown().Endpoint == before {
			w.t.Error("the old connection is still in use")
		}
	})
}

func TestTCPPortOfTheCluster(t *testing.T) {
	inWorld(t, 1, func(w *world) {
		g := w.gateways[0]
		g.Stop()
		g.Start(func(c *node.Config) { c.TCP = ":443" })
		w.WaitReady(10*time.Second, g)
		w.connectOverTCP(400*time.Millisecond, w.blockUDP)
		if got, want := w.status().Endpoint, g.Addr.String()+":443"; got != want {
			w.t.Errorf("the client's endpoint is %s, want %s", got, want)
		}
	})
}

func TestEnrolsWithoutUDP(t *testing.T) {
	inFleet(t, 1, func(f *fleet) {
		c := f.newClient()
		f.Internet.Down(c.addr, true)
		if s := c.enrol(f.createKey(api.NewEnrolKey{})).connects(time.Second).status(); s.Transport != client.TransportWebSocket {
			f.t.Errorf("the client's transport is %q, want %q", s.Transport, client.TransportWebSocket)
		}
	})
}

func TestTCPFailureIsShown(t *testing.T) {
	inWorld(t, 1, func(w *world) {
		w.blockUDP()
		w.start() // no client has opened the port
		time.Sleep(3 * time.Second)
		reason := w.status().Reason
		for _, want := range []string{"over TCP: " + endpoint(w.gateways[0]), "refused"} {
			if !strings.Contains(reason, want) {
				w.t.Errorf("the reason is %q, want it to contain %q", reason, want)
			}
		}
	})
}

// A working UDP path wins however slow the network is, and nothing is dialed where it answers in time.
func TestUDPGoesFirst(t *testing.T) {
	inWorld(t, 1, func(w *world) {
		w.connect()
		w.stop()
		dials := w.dials.Load()
		w.connect()
		if n := w.dials.Load() - dials; n != 0 {
			w.t.Errorf("the client made %d TCP connections although UDP works, want none", n)
		}
		w.stop()
		w.Internet.SetFaults(vpntest.Faults{Latency: 400 * time.Millisecond})
		w.Net.Latency(400*time.Millisecond, 0)
		w.start()
		time.Sleep(2 * time.Second)
		w.expectTransport(client.TransportUDP)
	})
}
