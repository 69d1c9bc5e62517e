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
		q.Expected, q.Lost, q.RoundTrip = q.Expected+u.Quality.Expected, q.Lost+u.Quality.Lost, max(q.RoundTrip, u.Quality.RoundTrip)
	}
	return q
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
			if lost := n + 3 - (g.Stats().RxPackets - before); q.Lost != lost || lost == 0 || math.Abs(float64(q.Expected)-n) > 5 {
				t.Errorf("%d of %d messages were lost; counted %+v", lost, n, q)
			}
		}
		if q := g.Session(c.key).Quality; q.Lost == 0 {
			t.Errorf("the recent loss is %+v", q)
		}
		c.upload(4, time.Minute)
		if q := g.Session(c.key).Quality; q.Lost != 0 || q.Expected == 0 {
			t.Errorf("a minute after the loss: %+v", q)
		}
	})
}

func TestReorderingAndRekeysAreNoLoss(t *testing.T) {
	bubbleOn(t, []string{"fast"}, func(t *testing.T, w *world) {
		g := w.gateway("192.0.2.1")
		c := w.client(1, g.addr)
		c.ping(t)
		w.net.SetFaults(vpntest.Faults{Latency: time.Millisecond, Duplicate: 0.1, Reorder: 0.5, Jitter: time.Second})
		c.upload(1000, 200*time.Second)
		if q := w.settledQuality(g, c); q.Lost != 0 || q.Expected < 1000 || g.Stats().Confirmed < 2 {
			t.Errorf("%+v in %d handshakes", q, g.Stats().Confirmed)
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
		if _, err := b.Import(export); err != nil || b.TakeOver(c.key, vpn.Route{}) != nil {
			t.Fatal("no takeover: ", err)
		}
		c.upload(50, 500*time.Millisecond)
		c.SetEndpoint(t, a.addr)
		a.Unpause(c.key)
		b.Pause(c.key)
		c.upload(50, 5*time.Second)
		if q := w.settledQuality(a, c); q.Lost != 0 || q.Expected == 0 {
			t.Errorf("at the gateway to which the device has returned: %+v", q)
		}
		c.SetEndpoint(t, b.addr)
		a.Pause(c.key)
		b.DeferRenewals(true)
		b.Unpause(c.key)
		c.upload(50, 10*time.Second)
		if q := w.settledQuality(b, c); q.Lost != 0 {
			t.Errorf("at the successor: %+v", q)
		}
	})
}

func TestRoundTripOfHandshakes(t *testing.T) {
	bubbleOn(t, []string{"fast"}, func(t *testing.T, w *world) {
		g := w.gateway("192.0.2.1")
		w.net.SetFaults(vpntest.Faults{Latency: 20 * time.Millisecond})
		c := w.client(1, g.addr)
		c.ping(t)
		if got := g.Session(c.key).Quality.RoundTrip; got != 40*time.Millisecond {
			t.Errorf("as the responder: %v", got)
		}
		time.Sleep(6 * time.Second)
		w.net.SetFaults(vpntest.Faults{Latency: 5 * time.Millisecond})
		g.takeover(c)
		time.Sleep(time.Second)
		if got, longest := g.Session(c.key).Quality.RoundTrip, g.TakeUsage(1)[0].Quality.RoundTrip; got != 10*time.Millisecond || longest != 40*time.Millisecond {
			t.Errorf("as the initiator: %v; the longest is %v", got, longest)
		}

		time.Sleep(6 * time.Second)
		c.Handshake(t)
		time.Sleep(7 * time.Millisecond) // the response is on its way
		w.net.CutOneWay(c.addr.Addr(), g.addr.Addr(), true)
		time.Sleep(time.Second)
		w.net.CutOneWay(c.addr.Addr(), g.addr.Addr(), false)
		c.ping(t)
		if got := g.Session(c.key).Quality.RoundTrip; got != 10*time.Millisecond || g.Stats().Confirmed != 3 {
			t.Errorf("after the first message was lost: %v; %d handshakes", got, g.Stats().Confirmed)
		}

		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if !g.EchoDevice(ctx, c.key, inner4, c.ip4, 1420) || !g.EchoDevice(ctx, c.key, inner6, c.ip6, vpn.MinEchoSize) {
			t.Error("an echo got no reply")
		}
	})
}
