package vpn_test

import (
	"encoding/binary"
	"errors"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"gatemesh/vpn"
	"gatemesh/vpn/vpntest"
)

// export is what a gateway exports of a session, which must be there.
func (g *gateway) export(t *testing.T, c *client, to *gateway, final bool) []byte {
	t.Helper()
	b, err := g.Export(c.key, to.Incarnation(), final)
	if err != nil {
		t.Fatalf("export: %v", err)
	}
	return b
}

// give exports the session to another gateway, which imports it.
func (g *gateway) give(t *testing.T, c *client, to *gateway) {
	t.Helper()
	k, err := to.Import(g.export(t, c, to, false))
	if err != nil {
		t.Fatalf("Import: %v", err)
	}
	if k != c.key {
		t.Fatalf("Import = %x, want the device %x", k, c.key)
	}
}

func (g *gateway) take(t *testing.T, c *client) {
	t.Helper()
	if err := g.TakeOver(c.key, vpn.Route{}); err != nil {
		t.Fatalf("take over: %v", err)
	}
	time.Sleep(5 * time.Millisecond)
}

// stream pings every interval, without waiting for replies, and returns how many were lost.
func (c *client) stream(n int, interval time.Duration) (lost *atomic.Int64, done *sync.WaitGroup) {
	lost, done = new(atomic.Int64), new(sync.WaitGroup)
	done.Go(func() {
		var each sync.WaitGroup
		for range n {
			each.Go(func() {
				if !c.Ping(inner4, time.Second) {
					lost.Add(1)
				}
			})
			time.Sleep(interval)
		}
		each.Wait()
	})
	return lost, done
}

func TestTakeoverWithoutHandshake(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		a, b := w.gateway("192.0.2.1"), w.gateway("192.0.2.2")
		c := w.client(1, a.addr)
		c.ping(t)
		a.give(t, c, b)
		b.wantNoSession(t, "before the takeover")
		if got := b.ImportedDevices(); !slices.Equal(got, []vpn.Key{c.key}) {
			t.Errorf("ImportedDevices = %x, want %x", got, c.key)
		}
		handshake := c.Peer(t).Handshake
		lost, done := c.stream(40, 20*time.Millisecond)
		time.Sleep(210 * time.Millisecond)
		a.kill()
		b.take(t, c)
		done.Wait()
		if lost.Load() > 1 {
			t.Errorf("%d pings lost", lost.Load())
		}
		w.wantInitiations(t, c.addr, 1)
		w.wantInitiations(t, b.addr, 0)
		c.wantEndpoint(t, b.addr)
		if got := c.Peer(t).Handshake; got != handshake {
			t.Errorf("the device's last handshake was at %v, want still %v", got, handshake)
		}
		event := b.wantEvents(t, vpn.Confirmed, 1)[0]
		vpn.WantFields(t, "the successor's Confirmed event", []vpn.Field{
			{"Imported", event.Imported, true},
			{"Endpoint", event.Endpoint, c.addr},
			{"Index", event.Index, a.happened(vpn.Confirmed)[0].Index},
			{"has an Index", event.Index != 0, true},
			{"has a Received timestamp", event.Received != vpn.Timestamp{}, true},
		})
		b.wantConfirmed(t, "after the takeover", 1)
		if !b.mustSession(t, c).Confirmed {
			t.Error("the successor's session is not confirmed")
		}
		if got := b.ImportedDevices(); len(got) != 0 {
			t.Errorf("ImportedDevices = %x after the takeover, want none", got)
		}
		if err := b.TakeOver(c.key, vpn.Route{}); !errors.Is(err, vpn.ErrNoSession) {
			t.Errorf("a second TakeOver = %v, want %v", err, vpn.ErrNoSession)
		}

		// The successor soon makes new keys, which loses nothing.
		if n := c.pings(10); n != 0 {
			t.Errorf("%d pings lost", n)
		}
		w.wantInitiations(t, b.addr, 1)
		if b.wantEvents(t, vpn.Confirmed, 2)[1].Imported {
			t.Error("the new keys are reported as imported")
		}
		b.nothingRefused(t)
	})
}

func TestDataFromTheNetworkAfterTakeover(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		a, b := w.gateway("192.0.2.1"), w.gateway("192.0.2.2")
		c := w.client(1, a.addr)
		c.ping(t)
		a.give(t, c, b)
		a.kill()
		b.take(t, c)
		if !b.reach(c, time.Second) {
			t.Error("the device does not answer")
		}
		b.nothingRefused(t)
	})
}

// A range of counters can be divided four times. A fifth move needs new keys.
func TestSessionMovesFourTimes(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		g := make([]*gateway, 2)
		for i, host := range []string{"192.0.2.1", "192.0.2.2"} {
			g[i] = w.gateway(host, func(c *vpn.Config) {
				c.Forward = func(k vpn.Key, packet []byte) { g[1-i].Deliver(k, packet) }
			})
		}
		c := w.client(1, g[0].addr)
		c.ping(t)
		time.Sleep(10 * time.Second) // another handshake is possible now
		lost, done := c.stream(150, 20*time.Millisecond)
		for i := range 4 { // there and back: a gateway's own keys come back to it
			time.Sleep(100 * time.Millisecond)
			from, to := g[i%2], g[(i+1)%2]
			blob := from.export(t, c, to, true)
			if _, err := to.Import(blob); err != nil {
				t.Fatalf("move %d: %v", i, err)
			}
			to.take(t, c)
		}
		if n := w.count(c.addr.Addr(), 1) + w.count(g[0].addr.Addr(), 1) + w.count(g[1].addr.Addr(), 1); n != 1 {
			t.Errorf("%d initiations after four moves, want only the first", n)
		}
		if _, err := g[0].Export(c.key, g[1].Incarnation(), false); !errors.Is(err, vpn.ErrNoCounterRange) {
			t.Errorf("a fifth Export = %v, want %v", err, vpn.ErrNoCounterRange)
		}
		time.Sleep(100 * time.Millisecond) // the refusal has asked for new keys
		w.wantInitiations(t, g[0].addr, 1)
		g[0].give(t, c, g[1])
		done.Wait()
		if lost.Load() != 0 {
			t.Errorf("%d pings lost", lost.Load())
		}
	})
}

// A keypair has 31 subranges of counters. A further export needs new keys.
func TestThirtyOneExports(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		a, b := w.gateway("192.0.2.1"), w.gateway("192.0.2.2")
		c := w.client(1, a.addr)
		c.ping(t)
		time.Sleep(10 * time.Second)
		for range 31 {
			a.export(t, c, b, false)
		}
		if _, err := a.Export(c.key, b.Incarnation(), true); !errors.Is(err, vpn.ErrNoCounterRange) {
			t.Fatalf("the 32nd Export = %v, want %v", err, vpn.ErrNoCounterRange)
		}
		c.ping(t) // the refused final export has not paused the session
		time.Sleep(time.Second)
		if len(a.happened(vpn.Confirmed)) != 2 {
			t.Error("no handshake was asked for")
		}
		a.give(t, c, b)
		a.nothingRefused(t)
	})
}

func TestDeviceIgnoresTheFormerGateway(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		a, b := w.gateway("192.0.2.1"), w.gateway("192.0.2.2")
		c := w.client(1, a.addr)
		c.ping(t)
		a.give(t, c, b)
		b.take(t, c)
		c.ping(t)
		before := c.Received()
		for range 300 { // including the successor's first new keys
			a.tun.Inject(vpntest.Packet(inner4, c.ip4, 17, make([]byte, 100)))
			time.Sleep(20 * time.Millisecond)
		}
		if sent := w.dataFrom(a.addr.Addr()); sent < 300 {
			t.Fatalf("the old serving gateway sent %d messages, want at least 300", sent)
		}
		if n := c.Received() - before; n != 0 {
			t.Errorf("the device accepted %d packets of its old serving gateway", n)
		}
		c.wantEndpoint(t, b.addr)
		c.ping(t)
	})
}

// TestFormerGatewayIsFencedUnderOlderKeys loses the successor's first messages: the device learns of the old keys' new
// serving gateway right before it gets new keys from it.
func TestFormerGatewayIsFencedUnderOlderKeys(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		a, b := w.gateway("192.0.2.1"), w.gateway("192.0.2.2")
		c := w.client(1, a.addr)
		c.ping(t)
		a.give(t, c, b)
		w.net.SetFaults(vpntest.Faults{Loss: 1})
		b.take(t, c)
		w.net.SetFaults(vpntest.Faults{Latency: time.Millisecond})
		time.Sleep(5 * time.Second)
		b.wantEvents(t, vpn.Confirmed, 1)
		c.wantEndpoint(t, b.addr)
		before := c.Received()
		for range 10 {
			a.tun.Inject(vpntest.Packet(inner4, c.ip4, 17, make([]byte, 100)))
			time.Sleep(20 * time.Millisecond)
		}
		if n := c.Received() - before; n != 0 {
			t.Errorf("the device accepted %d packets of its old serving gateway", n)
		}
		c.wantEndpoint(t, b.addr)
	})
}

func TestGatewayReturnsAfterWrongTakeover(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		a, b := w.gateway("192.0.2.1"), w.gateway("192.0.2.2")
		c := w.client(1, a.addr)
		c.ping(t)
		a.give(t, c, b)
		b.take(t, c)
		a.Pause(c.key)
		c.ping(t)
		b.wantEvents(t, vpn.Confirmed, 1)
		if _, err := a.Export(c.key, b.Incarnation(), false); !errors.Is(err, vpn.ErrNoSession) {
			t.Errorf("Export of a paused session = %v, want %v", err, vpn.ErrNoSession)
		}
		b.give(t, c, a) // the second successor is the first serving gateway, whose session still exists
		if err := a.TakeOver(c.key, vpn.Route{}); err != nil {
			t.Fatal(err)
		}
		b.Drop(c.key)
		time.Sleep(5 * time.Millisecond)
		c.ping(t)
		c.wantEndpoint(t, a.addr)
		w.wantInitiations(t, c.addr, 1)
		if !a.wantEvents(t, vpn.Confirmed, 2)[1].Imported {
			t.Error("the returned session is not reported as imported")
		}
		if n := c.pings(300); n != 0 {
			t.Errorf("%d pings lost", n)
		}
	})
}

func TestExportsLostDoubledAndLate(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		a, b := w.gateway("192.0.2.1"), w.gateway("192.0.2.2")
		c := w.client(1, a.addr)
		c.ping(t)
		first := a.export(t, c, b, false)
		second := a.export(t, c, b, false)
		a.export(t, c, b, false) // lost
		fourth := a.export(t, c, b, false)
		for i, e := range [][]byte{second, fourth} {
			if _, err := b.Import(e); err != nil {
				t.Fatalf("Import %d of a newer export: %v", i, err)
			}
			for _, e := range [][]byte{e, first, second} {
				if _, err := b.Import(e); err == nil {
					t.Errorf("after import %d, Import accepts the same or an older export", i)
				}
			}
		}
		b.take(t, c)
		for _, e := range [][]byte{first, second, fourth} {
			if _, err := b.Import(e); err == nil {
				t.Error("after the takeover, Import accepts an earlier export")
			}
		}
		c.ping(t)
		b.Drop(c.key)
		for range 19 {
			time.Sleep(10 * time.Second)
			if _, err := b.Import(fourth); err == nil {
				t.Error("after the end of the session, Import accepts the export that was used")
			}
		}
		b.WantCounters(t, "at the end", vpn.Counters{"Imports": 2, "TakenOver": 1})
	})
}

// link brings what a gateway forwards to another one, in order, after an export.
type link struct {
	to      *gateway
	packets chan []byte
}

func (l *link) forward(k vpn.Key, packet []byte) {
	select {
	case l.packets <- append(k[:], packet...):
	default:
	}
}

func (l *link) run(delay time.Duration) {
	for p := range l.packets {
		time.Sleep(delay)
		l.to.Deliver(vpn.Key(p[:32]), p[32:])
	}
}

func TestTransferLosesNothing(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		w.net.SetFaults(vpntest.Faults{Latency: 20 * time.Millisecond})
		l := &link{packets: make(chan []byte, 1000)}
		a := w.gateway("192.0.2.1", func(c *vpn.Config) { c.Forward = l.forward })
		b := w.gateway("192.0.2.2")
		l.to = b
		c := w.client(1, a.addr)
		c.ping(t)
		lost, done := c.stream(600, 3*time.Millisecond)
		time.Sleep(300 * time.Millisecond)
		blob := a.export(t, c, b, true)
		time.Sleep(30 * time.Millisecond) // on its way
		if _, err := b.Import(blob); err != nil {
			t.Fatal(err)
		}
		if err := b.TakeOver(c.key, vpn.Route{}); err != nil {
			t.Fatal(err)
		}
		go l.run(0)
		defer close(l.packets)
		sent := w.dataFrom(a.addr.Addr())
		for len(b.happened(vpn.Confirmed)) == 0 {
			time.Sleep(time.Millisecond)
		}
		time.Sleep(100 * time.Millisecond) // the old serving gateway goes on opening what is on its way
		if n := w.dataFrom(a.addr.Addr()) - sent; n != 0 {
			t.Errorf("the old serving gateway sent %d messages after its final export, want none", n)
		}
		a.Drop(c.key)
		done.Wait()
		if lost.Load() != 0 {
			t.Errorf("%d pings lost", lost.Load())
		}
		if a.Stats().Forwarded == 0 {
			t.Error("Stats.Forwarded = 0, want the replies that the old serving gateway passed on")
		}
		a.WantCounters(t, "after the transfer", vpn.Counters{"Paused": 0})
		w.wantInitiations(t, c.addr, 1)
		b.nothingRefused(t)
	})
}

func TestFailedTransferIsUndone(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		a, b := w.gateway("192.0.2.1"), w.gateway("192.0.2.2")
		c := w.client(1, a.addr)
		c.ping(t)
		a.export(t, c, b, true)
		before := w.dataFrom(a.addr.Addr())
		if c.Ping(inner4, 12*time.Second) {
			t.Fatal("the device is answered after the final export")
		}
		if n := w.dataFrom(a.addr.Addr()) - before; n != 0 {
			t.Fatalf("the gateway sent %d messages after its final export, want none", n)
		}
		if a.Stats().Paused == 0 {
			t.Fatal("Stats.Paused = 0, want the reply that was not sent")
		}
		blob := a.export(t, c, b, true) // tried again
		a.Unpause(c.key)
		c.ping(t)
		w.wantInitiations(t, c.addr, 1)
		if _, err := b.Import(blob); err != nil { // the export arrives after all
			t.Fatal(err)
		}
		b.take(t, c)
		c.ping(t)
		c.wantEndpoint(t, b.addr)
	})
}

func TestTransferredSessionEndsWithItsKeys(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		a, b := w.gateway("192.0.2.1"), w.gateway("192.0.2.2")
		c := w.client(1, a.addr)
		c.ping(t)
		a.export(t, c, b, true)
		time.Sleep(vpn.RejectAfterTime + time.Second)
		a.wantEvents(t, vpn.Ended, 1)
		a.wantNoSession(t, "after the keys have expired")
	})
}

// A paused session receives, but sends nothing. A device that still sends after 600 ms is reported once.
func TestPause(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		a := w.gateway("192.0.2.1")
		c := w.client(1, a.addr)
		c.ping(t)
		var came atomic.Int64
		handle := a.tun.Handler()
		a.tun.Handle(func([]byte) { came.Add(1) })
		before := w.dataFrom(a.addr.Addr())
		up := vpntest.Packet(c.ip4, inner4, 17, make([]byte, 10))

		a.Pause(c.key)
		a.Keepalive(c.key)
		c.TUN.Inject(up)
		time.Sleep(590 * time.Millisecond)
		c.TUN.Inject(up)
		time.Sleep(5 * time.Millisecond)
		a.wantEvents(t, vpn.HeardWhilePaused, 0)
		if n := came.Load(); n != 2 {
			t.Errorf("%d packets reached the TUN, want 2", n)
		}
		for range 3 {
			time.Sleep(10 * time.Millisecond)
			c.TUN.Inject(up)
			a.tun.Inject(vpntest.Packet(inner4, c.ip4, 17, make([]byte, 10)))
		}
		time.Sleep(12 * time.Second) // a keepalive would be due
		heard := a.wantEvents(t, vpn.HeardWhilePaused, 1)[0]
		vpn.WantFields(t, "the HeardWhilePaused event", []vpn.Field{
			{"Device", heard.Device, c.key},
			{"Endpoint", heard.Endpoint, c.addr},
		})
		if n := w.dataFrom(a.addr.Addr()) - before; n != 0 {
			t.Errorf("the paused session sent %d messages, want none", n)
		}
		w.wantInitiations(t, a.addr, 0)
		a.WantCounters(t, "after three packets for the device", vpn.Counters{"Paused": 3})

		// Both Unpause and Initiate end the pause.
		a.tun.Handle(handle)
		a.Unpause(c.key)
		c.ping(t)
		a.Pause(c.key)
		a.Initiate(c.key, vpn.Route{Addr: c.addr})
		time.Sleep(10 * time.Millisecond)
		w.wantInitiations(t, a.addr, 1)
		c.ping(t)
		a.nothingRefused(t)
	})
}

func TestHandshakeOfTheDeviceEndsPause(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		a := w.gateway("192.0.2.1")
		c := w.client(1, a.addr)
		c.ping(t)
		a.Pause(c.key)
		if c.Ping(inner4, 10*time.Second) {
			t.Error("a paused session answers")
		}
		time.Sleep(20 * time.Second) // nothing heard for 15 s: the device begins again
		c.ping(t)
	})
}

// While another gateway may be serving the device, the device's silence starts no handshake. A lack of keys starts one.
func TestNoHandshakeWhilePartitionIsSuspected(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		a := w.gateway("192.0.2.1")
		c := w.client(1, a.addr)
		c.ping(t)
		send := func(seconds int) (initiations int) {
			before := w.count(a.addr.Addr(), 1)
			for range seconds {
				a.tun.Inject(vpntest.Packet(inner4, c.ip4, 17, make([]byte, 10)))
				time.Sleep(time.Second)
			}
			return w.count(a.addr.Addr(), 1) - before
		}
		a.SetPartitionSuspected(true)
		w.net.Cut(a.addr.Addr(), c.addr.Addr(), true)
		if n := send(60); n != 0 {
			t.Fatalf("%d initiations to a device that is not heard", n)
		}
		a.SetPartitionSuspected(false)
		if n := send(16); n == 0 {
			t.Fatal("no initiation after 15 s")
		}
		a.SetPartitionSuspected(true)
		if n := send(20); n < 3 {
			t.Errorf("%d initiations in 20 s, want the retransmissions to go on", n)
		}
		w.net.Cut(a.addr.Addr(), c.addr.Addr(), false)
		send(10)
		time.Sleep(4 * time.Minute) // the keys have expired
		if n := send(1); n != 1 {
			t.Errorf("%d initiations without keys, want 1", n)
		}
		// While the gateway hears the device, it renews the keys.
		if lost := c.pings(300); lost != 0 {
			t.Errorf("%d pings lost", lost)
		}
		if n := w.count(a.addr.Addr(), 1); n < 8 {
			t.Errorf("%d initiations in all, want at least 8", n)
		}
	})
}

func TestUnknownIndicesAreReported(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		a := w.gateway("192.0.2.1")
		var told atomic.Int64
		b := w.gateway("192.0.2.2", func(c *vpn.Config) {
			c.Unknown = func(index uint32, from vpn.Route, message []byte) {
				if index != binary.LittleEndian.Uint32(message[4:]) {
					t.Errorf("Unknown got the index %08x for the message %x", index, message)
				}
				told.Add(1)
				a.InjectTransport(message, from.Addr, nil)
			}
		})
		c := w.client(1, a.addr)
		c.ping(t)
		c.SetEndpoint(t, b.addr) // as after a wrong takeover
		if !c.Ping(inner4, time.Second) {
			t.Error("a ping through the other gateway is not answered")
		}
		a.WantCounters(t, "after the ping", vpn.Counters{"TransportInjected": 1})
		if got := a.mustSession(t, c).Endpoint; got != c.addr {
			t.Errorf("the session has the endpoint %v, want %v", got, c.addr)
		}
		b.InjectTransport(make([]byte, 31), c.addr, nil)
		b.InjectTransport([]byte{4, 0, 0, 0, 1, 31: 0}, c.addr, nil)
		b.WantCounters(t, "after a short message", vpn.Counters{"Malformed": 1})
		if n := told.Load(); n != 1 {
			t.Errorf("Unknown was called %d times, want once for the ping and never for an injected message", n)
		}

		// The rate is bounded, for each source and in all.
		time.Sleep(time.Second) // refills the bucket of the ping, which a random hash may give to the next source too
		told.Store(0)
		for i := range 3000 {
			from := netip.AddrPortFrom(netip.AddrFrom4([4]byte{198, 51, byte(i >> 8), byte(i)}), 1)
			if i < 1000 {
				from = netip.MustParseAddrPort("203.0.113.99:1")
			}
			w.net.Send(from, b.addr, []byte{4, 0, 0, 0, 1, 0, 0, 0, byte(i), byte(i >> 8), 31: 0})
			if i == 999 {
				time.Sleep(10 * time.Millisecond)
				if told.Load() != 10 {
					t.Errorf("Unknown was called %d times for one source, want 10", told.Load())
				}
			}
		}
		time.Sleep(10 * time.Millisecond)
		if told.Load() < 100 || told.Load() > 300 {
			t.Errorf("Unknown was called %d times for 2,001 sources, want 100 to 300", told.Load())
		}
	})
}

func TestDeliverChecksTheDestination(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		a := w.gateway("192.0.2.1")
		c, other := w.client(1, a.addr), w.client(2, a.addr)
		c.ping(t)
		other.ping(t)
		before := other.Received()
		for _, p := range [][]byte{nil, {0x45}, vpntest.Packet(inner4, other.ip4, 17, make([]byte, 10)), make([]byte, 1<<17)} {
			if a.Deliver(c.key, p) {
				t.Errorf("Deliver accepts %d bytes that are no packet for the device", len(p))
			}
		}
		if a.Deliver(vpn.Key{1}, vpntest.Packet(inner4, other.ip4, 17, nil)) {
			t.Error("Deliver accepts a packet for an unknown key")
		}
		if !a.Deliver(other.key, vpntest.Packet(inner4, other.ip4, 17, make([]byte, 1400))) {
			t.Error("Deliver refuses a packet for the device's own address")
		}
		time.Sleep(10 * time.Millisecond)
		if n := other.Received() - before; n != 1 {
			t.Errorf("%d packets arrived, want 1", n)
		}
	})
}

// A device that has followed a takeover and then left for the other side of a split is not drawn back, even if packets
// for the device arrive.
func TestDeferredRenewalStartsNoHandshake(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		a, b := w.gateway("192.0.2.1"), w.gateway("192.0.2.2")
		c := w.client(1, a.addr)
		c.ping(t)
		export, err := a.Export(c.key, b.Incarnation(), false)
		if err != nil {
			t.Fatalf("Export: %v", err)
		}
		if _, err := b.Import(export); err != nil {
			t.Fatalf("Import: %v", err)
		}
		a.Pause(c.key)
		b.SetPartitionSuspected(true)
		b.DeferRenewals(true)
		if err := b.TakeOver(c.key, vpn.Route{}); err != nil {
			t.Fatalf("TakeOver: %v", err)
		}
		time.Sleep(10 * time.Millisecond)
		c.ping(t)
		w.net.Cut(b.addr.Addr(), c.addr.Addr(), true)
		for range 60 {
			b.tun.Inject(vpntest.Packet(inner4, c.ip4, 17, make([]byte, 10)))
			time.Sleep(time.Second)
		}
		if n := w.count(b.addr.Addr(), 1); n != 0 {
			t.Errorf("%d initiations to a device that has left, want none", n)
		}
	})
}
