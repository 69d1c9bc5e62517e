package vpn_test

import (
	"context"
	"math"
	"net/netip"
	"testing"
	"time"

	"gatemesh/vpn"
	"gatemesh/vpn/vpntest"
)

// upload has the client send n packets that get no answer, evenly over a duration.
func (c *client) upload(n int, d time.Duration) {
	packet := vpntest.Packet(c.ip4, netip.MustParseAddr("10.255.0.2"), 17, make([]byte, 8))
	for range n {
		c.TUN.Inject(packet)
		time.Sleep(d / time.Duration(n))
	}
}

// settledQuality lets all gaps of the client settle, and returns what TakeUsage has for it.
func (w *world) settledQuality(g *gateway, c *client) (q vpn.Quality) {
	w.net.SetFaults(vpntest.Faults{Latency: time.Millisecond})
	c.upload(3, 9*time.Second)
	for _, u := range g.TakeUsage(1) {
		q.Expected += u.Quality.Expected
		q.Lost += u.Quality.Lost
		q.RoundTrip = max(q.RoundTrip, u.Quality.RoundTrip)
	}
	return q
}

// wantNoLoss checks that at least minExpected messages were counted, and none as lost.
func wantNoLoss(t *testing.T, when string, q vpn.Quality, minExpected uint64) {
	t.Helper()
	if q.Lost != 0 {
		t.Errorf("%s: Quality.Lost = %d, want 0", when, q.Lost)
	}
	if q.Expected < minExpected {
		t.Errorf("%s: Quality.Expected = %d, want at least %d", when, q.Expected, minExpected)
	}
}

func TestLossIsCounted(t *testing.T) {
	bubbleOn(t, []string{"fast"}, func(t *testing.T, w *world) {
		g := w.gateway("192.0.2.1")
		c := w.client(1, g.addr)
		c.ping(t)
		const n = 1000
		for _, loss := range []float64{0.2, 0.05, 0.01} {
			w.settledQuality(g, c)
			before := g.Stats().RxPackets
			w.net.SetFaults(vpntest.Faults{Loss: loss, Latency: time.Millisecond, Reorder: 0.2, Jitter: 300 * time.Millisecond})
			c.upload(n, 5*time.Second)
			q := w.settledQuality(g, c)
			lost := n + 3 - (g.Stats().RxPackets - before) // settledQuality sends three more packets
			if lost == 0 {
				t.Errorf("loss %v: the network lost no message", loss)
			}
			if q.Lost != lost {
				t.Errorf("loss %v: Quality.Lost = %d, want %d", loss, q.Lost, lost)
			}
			if math.Abs(float64(q.Expected)-n) > 5 {
				t.Errorf("loss %v: Quality.Expected = %d, want %d ± 5", loss, q.Expected, n)
			}
		}
		if q := g.Session(c.key).Quality; q.Lost == 0 {
			t.Errorf("the session's Quality is %+v, want the recent loss", q)
		}
		c.upload(4, time.Minute)
		wantNoLoss(t, "a minute after the loss", g.Session(c.key).Quality, 1)
	})
}

func TestReorderingAndRekeysAreNoLoss(t *testing.T) {
	bubbleOn(t, []string{"fast"}, func(t *testing.T, w *world) {
		g := w.gateway("192.0.2.1")
		c := w.client(1, g.addr)
		c.ping(t)
		w.net.SetFaults(vpntest.Faults{Latency: time.Millisecond, Duplicate: 0.1, Reorder: 0.5, Jitter: time.Second})
		c.upload(1000, 200*time.Second)
		wantNoLoss(t, "after 200 s", w.settledQuality(g, c), 1000)
		if n := g.Stats().Confirmed; n < 2 {
			t.Errorf("%d handshakes, want a rekey too", n)
		}
	})
}

// The messages that went to the other gateway are missing at both.
func TestTakeoverIsNoLoss(t *testing.T) {
	bubbleOn(t, []string{"fast"}, func(t *testing.T, w *world) {
		a, b := w.gateway("192.0.2.1"), w.gateway("192.0.2.2")
		c := w.client(1, a.addr)
		c.ping(t)
		export, err := a.Export(c.key, b.Incarnation(), false)
		if err != nil {
			t.Fatal(err)
		}
		c.upload(50, time.Second)
		a.Pause(c.key)
		if _, err := b.Import(export); err != nil {
			t.Fatal(err)
		}
		if err := b.TakeOver(c.key, vpn.Route{}); err != nil {
			t.Fatal(err)
		}
		c.upload(50, 500*time.Millisecond)
		c.SetEndpoint(t, a.addr)
		a.Unpause(c.key)
		b.Pause(c.key)
		c.upload(50, 5*time.Second)
		wantNoLoss(t, "at the gateway to which the device has returned", w.settledQuality(a, c), 1)
		c.SetEndpoint(t, b.addr)
		a.Pause(c.key)
		b.DeferRenewals(true)
		b.Unpause(c.key)
		c.upload(50, 10*time.Second)
		wantNoLoss(t, "at the successor", w.settledQuality(b, c), 0)
	})
}

func TestRoundTripOfHandshakes(t *testing.T) {
	bubbleOn(t, []string{"fast"}, func(t *testing.T, w *world) {
		g := w.gateway("192.0.2.1")
		w.net.SetFaults(vpntest.Faults{Latency: 20 * time.Millisecond})
		c := w.client(1, g.addr)
		c.ping(t)
		wantRoundTrip := func(when string, want time.Duration) {
			t.Helper()
			if got := g.Session(c.key).Quality.RoundTrip; got != want {
				t.Errorf("%s: Quality.RoundTrip = %v, want %v", when, got, want)
			}
		}
		wantRoundTrip("as the responder", 40*time.Millisecond)
		time.Sleep(6 * time.Second)
		w.net.SetFaults(vpntest.Faults{Latency: 5 * time.Millisecond})
		g.takeover(c)
		time.Sleep(time.Second)
		wantRoundTrip("as the initiator", 10*time.Millisecond)
		if got := g.TakeUsage(1)[0].Quality.RoundTrip; got != 40*time.Millisecond {
			t.Errorf("TakeUsage has the round trip %v, want the longest, 40ms", got)
		}

		time.Sleep(6 * time.Second)
		c.Handshake(t)
		time.Sleep(7 * time.Millisecond) // the response is on its way
		w.net.CutOneWay(c.addr.Addr(), g.addr.Addr(), true)
		time.Sleep(time.Second)
		w.net.CutOneWay(c.addr.Addr(), g.addr.Addr(), false)
		c.ping(t)
		wantRoundTrip("after the first message was lost", 10*time.Millisecond)
		g.WantCounters(t, "after the first message was lost", vpn.Counters{"Confirmed": 3})

		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if !g.EchoDevice(ctx, c.key, inner4, c.ip4, 1420) {
			t.Error("EchoDevice with 1420 bytes of IPv4 got no reply")
		}
		if !g.EchoDevice(ctx, c.key, inner6, c.ip6, vpn.MinEchoSize) {
			t.Error("EchoDevice with the smallest packet of IPv6 got no reply")
		}
	})
}
