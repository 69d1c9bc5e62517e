package vpn_test

import (
	"net/netip"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"gatemesh/vpn"
	"gatemesh/vpn/filter"
	"gatemesh/vpn/vpntest"
)

// A stock client follows a gateway that initiates with the cluster's key, and stays there through its rekeys.
func TestTakeover(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		a := w.gateway("192.0.2.1")
		b := w.gateway("192.0.2.2")
		c := w.client(1, a.addr)
		c.ping(t)
		session, _ := a.session(c.key)
		a.kill()
		if c.Ping(inner4, time.Second) {
			t.Fatal("a dead gateway answers")
		}
		b.Initiate(c.key, vpn.Route{Addr: session.Endpoint})
		time.Sleep(10 * time.Millisecond)
		c.ping(t)
		if s := c.Peer(t); s.Endpoint != b.addr {
			t.Errorf("the device sends to %v, want %v", s.Endpoint, b.addr)
		}
		if lost := c.pings(600); lost != 0 {
			t.Errorf("%d of 600 pings were lost, want 0", lost)
		}
		if n := w.count(a.addr.Addr(), 1) + w.count(a.addr.Addr(), 4); n != 0 {
			t.Errorf("the dead gateway sent %d messages", n)
		}
		b.nothingRefused(t)
	})
}

func TestInitiateIsNotDelayedByEarlierAttempts(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		a, b := w.gateway("192.0.2.1"), w.gateway("192.0.2.2")
		c := w.client(1, a.addr)
		c.ping(t)
		time.Sleep(time.Second)
		for i := range 10 { // back and forth, faster than RekeyTimeout
			to, from := a, b
			if i%2 == 0 {
				to, from = b, a
			}
			from.Drop(c.key)
			to.takeover(c)
			c.ping(t)
			if s := c.Peer(t); s.Endpoint != to.addr {
				t.Fatalf("after takeover %d the device sends to %v, want %v", i, s.Endpoint, to.addr)
			}
			time.Sleep(time.Second)
		}
	})
}

// A client ignores an initiation right after another, so a second request must wait.
func TestInitiationsAreSpaced(t *testing.T) {
	type request func(*vpn.Engine, vpn.Key, vpn.Route)
	initiate, initiateNow := (*vpn.Engine).Initiate, (*vpn.Engine).InitiateNow
	rehandshake := func(e *vpn.Engine, k vpn.Key, _ vpn.Route) { e.Rehandshake(k, 0) }
	toWrongPort := func(port uint16) request {
		return func(e *vpn.Engine, k vpn.Key, to vpn.Route) {
			e.InitiateOnce(k, vpn.Route{Addr: netip.AddrPortFrom(to.Addr.Addr(), port)})
		}
	}
	for name, tt := range map[string]struct {
		first, second   request
		pause           time.Duration // a round trip takes 10 ms
		sent, completed int
	}{
		"at the same time":       {rehandshake, initiate, 0, 1, 1},
		"before the response":    {rehandshake, initiate, 2 * time.Millisecond, 1, 1},
		"after the response":     {initiate, initiateNow, 12 * time.Millisecond, 2, 2},
		"to the right address":   {toWrongPort(1), initiate, 2 * time.Millisecond, 2, 1},
		"to two wrong addresses": {toWrongPort(1), toWrongPort(2), 2 * time.Millisecond, 2, 0},
	} {
		t.Run(name, func(t *testing.T) {
			onBothPaths(t, func(t *testing.T, w *world) {
				g := w.gateway("192.0.2.1")
				c := w.client(1, g.addr)
				c.ping(t)
				time.Sleep(time.Second)
				w.net.SetFaults(vpntest.Faults{Latency: 5 * time.Millisecond})
				tt.first(g.Engine, c.key, vpn.Route{Addr: c.addr})
				time.Sleep(tt.pause)
				tt.second(g.Engine, c.key, vpn.Route{Addr: c.addr})
				time.Sleep(time.Millisecond)
				for _, wait := range []time.Duration{100 * time.Millisecond, 2 * vpn.RekeyTimeout} {
					g.Rehandshake(c.key, 0) // too soon, so it does nothing
					time.Sleep(wait)
					if s := g.Stats(); int(s.InitiationsSent) != tt.sent || int(s.ResponsesReceived) != tt.completed {
						t.Errorf("after %v: %d initiations and %d responses, want %d and %d", wait, s.InitiationsSent, s.ResponsesReceived, tt.sent, tt.completed)
					}
				}
			})
		})
	}
}

func TestInitiateRetransmitsAndGivesUp(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		g := w.gateway("192.0.2.1")
		c := w.client(1, netip.AddrPort{})
		w.net.Down(c.addr.Addr(), true)
		begin := time.Now()
		g.Initiate(c.key, vpn.Route{Addr: c.addr})
		time.Sleep(10 * time.Millisecond)
		g.Initiate(c.key, vpn.Route{Addr: c.addr}) // changes nothing
		time.Sleep(2 * time.Minute)
		if n := w.count(g.addr.Addr(), 1); n != 19 {
			t.Errorf("%d initiations were sent, want one and 18 retransmissions", n)
		}
		sent := g.happened(vpn.Initiating)
		for i := 1; i < len(sent); i++ {
			if d := sent[i].At.Sub(sent[i-1].At); d < vpn.RekeyTimeout || d > vpn.RekeyTimeout+334*time.Millisecond {
				t.Errorf("an initiation was repeated after %v, want RekeyTimeout and its jitter", d)
			}
			if slices.Compare(sent[i].Sent[:], sent[i-1].Sent[:]) <= 0 {
				t.Errorf("timestamp %x is not after %x", sent[i].Sent, sent[i-1].Sent)
			}
		}
		gone := g.happened(vpn.Ended)
		if len(gone) != 1 {
			t.Fatalf("the Ended events are %+v, want one", gone)
		}
		if gone[0].Dropped || !gone[0].Initiator {
			t.Errorf("the event is %+v, want Initiator without Dropped", gone[0])
		}
		if took := gone[0].At.Sub(begin); took < vpn.RekeyAttemptTime {
			t.Errorf("the gateway has given up after %v, want at least RekeyAttemptTime", took)
		}
		g.WantPeers(t, "after giving up", 0)
		g.WantCounters(t, "after giving up", vpn.Counters{"GivenUp": 1, "Confirmed": 0})

		w.net.Down(c.addr.Addr(), false)
		g.Initiate(c.key, vpn.Route{Addr: c.addr})
		c.ping(t)
	})
}

func TestInitiateToUnknownDevice(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		g := w.gateway("192.0.2.1")
		_, unknown := vpntest.NewKey()
		g.Initiate(unknown, vpn.Route{Addr: netip.MustParseAddrPort("203.0.113.1:1")})
		w.enrol(vpn.Device{}) // the zero point is of low order
		g.Initiate(vpn.Key{}, vpn.Route{Addr: netip.MustParseAddrPort("203.0.113.1:1")})
		g.Initiate(unknown, vpn.Route{})
		time.Sleep(10 * time.Millisecond)
		g.WantCounters(t, "after three useless requests", vpn.Counters{"UnknownDevice": 1, "RequestsDropped": 1, "InitiationsSent": 0})
		g.WantPeers(t, "after three useless requests", 0)
	})
}

// A gateway whose clock is behind its predecessor's initiates at once, if Device.Sent tells it the last timestamp.
func TestClockBehindDelaysNothing(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		fast := func(cfg *vpn.Config) { cfg.Now = func() time.Time { return time.Now().Add(30 * time.Second) } }
		a, b := w.gateway("192.0.2.1", fast), w.gateway("192.0.2.2")
		c := w.client(1, netip.AddrPort{})
		a.takeover(c)
		c.ping(t)
		sent := a.happened(vpn.Initiating)[0].Sent
		a.kill()

		time.Sleep(time.Second)
		b.Initiate(c.key, vpn.Route{Addr: c.addr}) // unaware of what a has sent: the device refuses it as a replay
		time.Sleep(time.Second)
		if s, _ := b.session(c.key); s.Confirmed {
			t.Fatal("the device accepted an old timestamp")
		}
		b.Drop(c.key)

		d, _ := w.lookup(c.key)
		d.Sent = sent
		w.enrol(d)
		b.takeover(c)
		c.ping(t)
		if got := b.happened(vpn.Confirmed)[0].Sent; slices.Compare(got[:], sent[:]) <= 0 {
			t.Errorf("the second gateway has sent the timestamp %x, want one after %x", got, sent)
		}
	})
}

func TestSteering(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		b := w.gateway("192.0.2.2", func(cfg *vpn.Config) {
			cfg.Steer = func(vpn.Key, vpn.Route, []byte) bool {
				t.Error("an injected initiation was steered again")
				return true
			}
		})
		asked := make(chan netip.AddrPort, 10)
		a := w.gateway("192.0.2.1", func(cfg *vpn.Config) {
			cfg.Steer = func(k vpn.Key, from vpn.Route, initiation []byte) bool {
				asked <- from.Addr
				b.Inject(k, initiation, from)
				clear(initiation) // Inject has copied it
				return false
			}
		})
		c := w.client(1, a.addr)
		c.ping(t)
		if s := c.Peer(t); s.Endpoint != b.addr {
			t.Errorf("the device sends to %v, want %v", s.Endpoint, b.addr)
		}
		host := a.addr.Addr()
		if n := len(w.messages(host, 1)) + len(w.messages(host, 2)) + w.dataFrom(host); n != 0 {
			t.Errorf("the steering gateway sent %d messages", n)
		}
		a.wantNoSession(t, "the steering gateway")
		if e := a.happened(vpn.Answered); len(e) != 0 {
			t.Errorf("the steering gateway reports %+v, want no Answered event", e)
		}
		if len(asked) != 1 {
			t.Fatalf("Steer was called %d times, want once", len(asked))
		}
		if from := <-asked; from != c.addr {
			t.Errorf("Steer got the source %v, want %v", from, c.addr)
		}
		a.WantCounters(t, "the steering gateway", vpn.Counters{"InitiationsSteered": 1, "RxPackets": 0})
		b.WantCounters(t, "the responding gateway", vpn.Counters{"InitiationsInjected": 1})
		if e := b.happened(vpn.Confirmed); len(e) != 1 || e[0].Endpoint != c.addr {
			t.Errorf("the Confirmed events are %+v, want one at %v", e, c.addr)
		}
		b.nothingRefused(t)
	})
}

func TestUnknownDevicesAreNotSteered(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		g := w.gateway("192.0.2.1", func(cfg *vpn.Config) {
			cfg.Steer = func(vpn.Key, vpn.Route, []byte) bool {
				t.Error("steered an initiation of an unknown device")
				return true
			}
		})
		c := w.client(1, netip.AddrPort{})
		w.remove(c.key)
		c.SetEndpoint(t, g.addr)
		if c.Ping(inner4, 20*time.Second) {
			t.Error("an unknown device is served")
		}
		if g.Stats().UnknownDevice == 0 {
			t.Error("Stats.UnknownDevice = 0, want the device's initiations counted")
		}
		g.WantCounters(t, "for an unknown device", vpn.Counters{"ResponsesSent": 0})
		g.wantNoSession(t, "for an unknown device")
	})
}

func TestReplayedInitiationIsRefused(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		g := w.gateway("192.0.2.1")
		c := w.client(1, g.addr)
		c.ping(t)
		initiation := w.messages(c.addr.Addr(), 1)[0].Payload
		attacker := netip.MustParseAddrPort("198.51.100.66:666")
		responses := w.count(g.addr.Addr(), 2)
		for range 3 {
			time.Sleep(time.Second)
			w.net.Send(attacker, g.addr, initiation)
		}
		// Without a session, the timestamp in Device.Received refuses the replay.
		d, _ := w.lookup(c.key)
		d.Received = g.happened(vpn.Confirmed)[0].Received
		w.enrol(d)
		g.Drop(c.key)
		w.net.Send(attacker, g.addr, initiation)
		time.Sleep(10 * time.Millisecond)
		g.WantCounters(t, "after four replays", vpn.Counters{"StaleTimestamp": 4})
		g.wantNoSession(t, "after the replays")
		if n := w.count(g.addr.Addr(), 2); n != responses {
			t.Errorf("%d responses to replays", n-responses)
		}
	})
}

// A gateway may answer a replayed initiation that it has never seen. The device's traffic must stay at the device.
func TestUnconfirmedAddressIsOnlyACandidate(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		a, b := w.gateway("192.0.2.1"), w.gateway("192.0.2.2")
		c := w.client(1, a.addr)
		c.ping(t)
		initiation := w.messages(c.addr.Addr(), 1)[0].Payload
		a.kill()
		b.takeover(c) // b has never heard of the device's timestamps
		c.ping(t)

		attacker := netip.MustParseAddrPort("198.51.100.66:666")
		var diverted atomic.Int64
		w.net.Tap(func(d vpntest.Datagram) {
			if d.To == attacker && d.Type() == 4 {
				diverted.Add(1)
			}
		})
		before := c.Received()
		w.net.Send(attacker, b.addr, initiation)
		time.Sleep(10 * time.Millisecond)
		if e := b.happened(vpn.Answered); len(e) != 1 || e[0].Endpoint != attacker {
			t.Fatalf("the Answered events are %+v, want one at the attacker's address", e)
		}
		for range 100 { // the device only listens
			b.tun.Inject(vpntest.Packet(inner4, c.ip4, 17, make([]byte, 100)))
			time.Sleep(100 * time.Millisecond)
		}
		if n := c.Received() - before; n != 100 || diverted.Load() != 0 {
			t.Errorf("%d of 100 packets came, %d were diverted; want 100 and 0", n, diverted.Load())
		}
		if s, _ := b.session(c.key); s.Endpoint != c.addr {
			t.Errorf("the session's endpoint is %v, want %v", s.Endpoint, c.addr)
		}
		if e := b.happened(vpn.Roamed); len(e) != 0 {
			t.Errorf("the Roamed events are %+v, want none", e)
		}
		c.ping(t)
		if n := len(b.happened(vpn.Confirmed)); n != 1 {
			t.Errorf("%d Confirmed events, want only that of the takeover", n)
		}
	})
}

func TestCandidateWithoutSessionLeavesNothing(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		a, b := w.gateway("192.0.2.1"), w.gateway("192.0.2.2")
		c := w.client(1, a.addr)
		c.ping(t)
		b.Inject(c.key, a.OpenInitiation(t, w.messages(c.addr.Addr(), 1)[0].Payload), vpn.Route{Addr: netip.MustParseAddrPort("198.51.100.66:666")})
		time.Sleep(10 * time.Millisecond)
		b.tun.Inject(vpntest.EchoRequest(inner4, c.ip4, 1, 1, nil))
		time.Sleep(10 * time.Millisecond)
		s, ok := b.session(c.key)
		if !ok {
			t.Fatal("the answered initiation has made no session")
		}
		if s.Confirmed || s.Endpoint.IsValid() {
			t.Errorf("the session is %+v, want it unconfirmed and without an endpoint", s)
		}
		if n := b.Count(); n != 0 {
			t.Errorf("Count = %d, want 0", n)
		}
		b.WantCounters(t, "after a packet for the device", vpn.Counters{"NoSession": 1, "InitiationsSent": 0})

		time.Sleep(vpn.RejectAfterTime + time.Second)
		b.wantNoSession(t, "after the keys have expired")
		if e := slices.Concat(b.happened(vpn.Confirmed), b.happened(vpn.Ended)); len(e) != 0 {
			t.Errorf("the gateway reports %+v, want neither Confirmed nor Ended", e)
		}
		c.ping(t)
	})
}

// After the send deadline nothing leaves the gateway. Initiations wait, and are sent once the deadline is extended.
func TestFence(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		g := w.gateway("192.0.2.1")
		c := w.client(1, g.addr)
		i := w.client(2, netip.AddrPort{})
		host := g.addr.Addr()
		left := func() int { return w.count(host, 1) + w.count(host, 2) + w.dataFrom(host) }

		g.SetSendDeadline(time.Time{})
		if c.Ping(inner4, 7*time.Second) || left() != 0 {
			t.Fatalf("%d messages left before the fence was opened", left())
		}
		if g.Stats().Fenced == 0 {
			t.Error("Stats.Fenced = 0, want the unanswered initiations counted")
		}
		g.WantCounters(t, "behind the fence", vpn.Counters{"StaleTimestamp": 0})
		g.wantNoSession(t, "behind the fence")
		g.Initiate(i.key, vpn.Route{Addr: i.addr})
		time.Sleep(2 * time.Second)
		if left() != 0 {
			t.Fatalf("%d messages left before the fence was opened", left())
		}

		g.SetSendDeadline(time.Now().Add(10 * time.Second))
		time.Sleep(time.Second)
		if s, _ := g.session(i.key); !s.Confirmed {
			t.Error("the initiation that was held back was not sent")
		}
		time.Sleep(5 * time.Second)
		c.ping(t)

		time.Sleep(10 * time.Second) // the deadline has passed
		before := left()
		if c.Ping(inner4, time.Second) || g.reach(i, time.Second) {
			t.Error("a ping passes after the deadline")
		}
		if left() != before {
			t.Errorf("%d messages left after the deadline", left()-before)
		}
		g.Initiate(c.key, vpn.Route{Addr: c.addr})
		time.Sleep(2 * time.Minute)
		if left() != before {
			t.Errorf("%d messages left after the deadline", left()-before)
		}
		g.WantCounters(t, "while an initiation waits for the fence", vpn.Counters{"GivenUp": 0})

		g.SetSendDeadline(time.Now().Add(time.Hour))
		time.Sleep(time.Second)
		if n := w.count(host, 1); n != 2 {
			t.Errorf("%d initiations were sent in all, want one for each device", n)
		}
		c.ping(t)
		i.ping(t)
	})
}

func TestSendDeadlineBetweenResponseAndFirstPacket(t *testing.T) {
	// A device may not send before it has heard a transport packet from the initiator; a fence that is closed just then
	// only delays it.
	onBothPaths(t, func(t *testing.T, w *world) {
		g := w.gateway("192.0.2.1")
		c := w.client(1, netip.AddrPort{})
		w.net.SetFaults(vpntest.Faults{Latency: 50 * time.Millisecond})
		g.Initiate(c.key, vpn.Route{Addr: c.addr})
		time.Sleep(75 * time.Millisecond) // the response is on its way
		g.SetSendDeadline(time.Time{})
		time.Sleep(3 * time.Second)
		if s, _ := g.session(c.key); !s.Confirmed {
			t.Fatal("the response has confirmed no session")
		}
		if n := w.dataFrom(g.addr.Addr()); n != 0 {
			t.Fatalf("%d transport messages left behind the fence, want 0", n)
		}
		g.SetSendDeadline(time.Now().Add(time.Hour))
		time.Sleep(time.Second)
		if n := w.dataFrom(g.addr.Addr()); n != 1 {
			t.Errorf("%d transport messages left after the fence had opened, want one keepalive", n)
		}
		c.ping(t)
	})
}

func TestDrop(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		g := w.gateway("192.0.2.1")
		c := w.client(1, g.addr)
		c.ping(t)
		g.Drop(c.key)
		g.Drop(c.key)
		gone := g.happened(vpn.Ended)
		if len(gone) != 1 {
			t.Fatalf("after two calls of Drop, the Ended events are %+v, want one", gone)
		}
		if !gone[0].Dropped || gone[0].Endpoint != c.addr {
			t.Errorf("the event is %+v, want Dropped at %v", gone[0], c.addr)
		}
		if gone[0].Received == (vpn.Timestamp{}) {
			t.Error("the event lacks the device's last timestamp")
		}
		g.wantNoSession(t, "after Drop")

		// No packet passes in either direction, until the device starts a new handshake.
		var came atomic.Bool
		handle := g.tun.Handler()
		g.tun.Handle(func([]byte) { came.Store(true) })
		before := w.dataFrom(g.addr.Addr())
		if c.Ping(inner4, time.Second) || came.Load() {
			t.Error("a packet under the dropped keys was accepted")
		}
		g.WantCounters(t, "after the device's late packet", vpn.Counters{"UnknownIndex": 1})
		g.tun.Inject(vpntest.EchoRequest(inner4, c.ip4, 1, 1, nil))
		time.Sleep(14 * time.Second)
		if n := w.dataFrom(g.addr.Addr()); n != before {
			t.Errorf("%d transport messages left after Drop, want 0", n-before)
		}
		g.WantCounters(t, "after Drop", vpn.Counters{"NoSession": 1})
		g.tun.Handle(handle)
		time.Sleep(6 * time.Second) // the device has not been answered for 15 s
		c.ping(t)
	})
}

func TestRefresh(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		g := w.gateway("192.0.2.1")
		c, other := w.client(1, g.addr), w.client(2, g.addr)
		c.ping(t)
		other.ping(t)

		// Changed addresses count at once.
		d, _ := w.lookup(c.key)
		d.Addresses = []netip.Prefix{netip.MustParsePrefix("fd00::1:1/128"), netip.MustParsePrefix("10.9.0.0/16")}
		w.enrol(d)
		g.Refresh(c.key)
		if c.Ping(inner4, time.Second) {
			t.Error("the device is served at the IPv4 address that it has lost")
		}
		if !c.Ping(inner6, time.Second) {
			t.Error("the device is not served at the IPv6 address that it has kept")
		}
		g.WantCounters(t, "after the change", vpn.Counters{"BadSource": 1})
		before := c.Received()
		g.tun.Inject(vpntest.Packet(inner4, netip.MustParseAddr("10.9.8.7"), 17, make([]byte, 8)))
		g.tun.Inject(vpntest.Packet(inner4, c.ip4, 17, make([]byte, 8)))
		time.Sleep(time.Second)
		if n := c.Received() - before; n != 1 {
			t.Errorf("the device has received %d packets, want only the packet to its new prefix", n)
		}
		g.WantCounters(t, "after a packet to the old address", vpn.Counters{"NoSession": 1})

		// A changed preshared key counts at the next handshake.
		d.PresharedKey, _ = vpntest.NewKey()
		w.enrol(d)
		g.Refresh()
		if !c.Ping(inner6, time.Second) {
			t.Error("the session did not survive a new preshared key")
		}
		time.Sleep(3 * time.Minute)
		if c.Ping(inner6, 7*time.Second) {
			t.Error("a handshake with the old preshared key succeeded")
		}

		// A removed or disabled device is dropped at once.
		w.remove(other.key)
		g.Refresh(other.key, c.key)
		if other.Ping(inner4, 20*time.Second) {
			t.Error("a removed device is served")
		}
		gone := g.happened(vpn.Ended)
		if len(gone) != 1 {
			t.Fatalf("the Ended events are %+v, want one", gone)
		}
		if gone[0].Device != other.key || !gone[0].Dropped {
			t.Errorf("the event is %+v, want the removed device dropped", gone[0])
		}
		w.remove(c.key)
		g.Refresh()
		g.wantNoSession(t, "after both devices were removed")
	})
}

func TestSpoofedInnerSource(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		g := w.gateway("192.0.2.1")
		c, victim := w.client(1, g.addr), w.client(2, g.addr)
		c.ping(t)
		victim.ping(t)
		for _, src := range []netip.Addr{victim.ip4, inner4, netip.MustParseAddr("8.8.8.8"), victim.ip6, netip.MustParseAddr("::ffff:10.0.0.1")} {
			dst := inner4
			if src.Is6() {
				dst = inner6
			}
			c.TUN.Inject(vpntest.EchoRequest(src, dst, 1, 1, nil))
		}
		time.Sleep(time.Second)
		g.WantCounters(t, "after four foreign sources and a mapped one", vpn.Counters{"BadSource": 4, "BadPacket": 1})
	})
}

func TestForbiddenPacketIsDropped(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		g := w.gateway("192.0.2.1")
		c := w.client(2, g.addr)
		c.ping(t)
		allowed, forbidden := netip.MustParseAddr("192.168.1.1"), netip.MustParseAddr("192.168.2.1")
		g.SetFilter(filter.Compile(filter.Policy{
			Devices: []netip.Prefix{netip.MustParsePrefix("10.0.0.0/24")},
			Sets:    []filter.Set{{Devices: true}, {Prefixes: []netip.Prefix{netip.PrefixFrom(allowed, 32)}}},
			Rules:   []filter.Rule{{From: 0, To: 1}},
		}), false)
		arrived := make(chan netip.Addr, 10)
		g.tun.Handle(func(p []byte) {
			_, dst, _, _, _ := vpntest.Parse(p)
			arrived <- dst
		})
		for _, dst := range []netip.Addr{forbidden, allowed, forbidden} { // the filter caches its verdicts
			c.TUN.Inject(vpntest.EchoRequest(c.ip4, dst, 1, 1, nil))
		}
		time.Sleep(time.Second)
		count := map[netip.Addr]int{}
		for len(arrived) > 0 {
			count[<-arrived]++
		}
		if n := count[forbidden]; n != 0 {
			t.Errorf("%d forbidden packets have reached the network", n)
		}
		if denied := g.Stats().Denied; count[allowed] != 1 || denied != 2 {
			t.Errorf("%d allowed packets have arrived and %d are denied, want 1 and 2", count[allowed], denied)
		}
	})
}

func TestRestartedGatewayIsFoundAgain(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		g := w.gateway("192.0.2.1")
		c := w.client(1, g.addr)
		c.ping(t)
		g.kill()
		g = w.gateway("192.0.2.1")
		if c.Ping(inner4, time.Second) {
			t.Error("served under keys of the gateway's earlier life")
		}
		time.Sleep(20 * time.Second) // nothing heard for 15 s: the device begins again
		c.ping(t)
		if g.Stats().UnknownIndex == 0 {
			t.Error("Stats.UnknownIndex = 0, want the packets under the old keys counted")
		}
	})
}

func TestRestartedClientIsAnswered(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		g := w.gateway("192.0.2.1")
		var cfg vpntest.ClientConfig
		c := w.client(1, g.addr, func(c *vpntest.ClientConfig, _ *vpn.Device) { cfg = *c })
		c.ping(t)
		c.Close()
		time.Sleep(time.Second)
		cfg.Bind = w.net.Bind(c.addr.Addr())
		c.Client = vpntest.NewClient(t, cfg)
		c.ping(t)
		if n := len(g.happened(vpn.Confirmed)); n != 2 {
			t.Errorf("%d Confirmed events, want one before and one after the restart", n)
		}
	})
}
