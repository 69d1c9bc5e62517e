package vpn_test

import (
	"net/netip"
	"slices"
	"sync"
	"testing"
	"time"

	"gatemesh/internal/testenv"
	"gatemesh/vpn"
	"gatemesh/vpn/vpntest"
)

// sentAt records when transport messages leave a host.
type sentAt struct {
	mu               sync.Mutex // guards the fields below
	data, keepalives []time.Duration
}

func (w *world) record(host netip.Addr) *sentAt {
	begin := time.Now()
	r := new(sentAt)
	w.net.Tap(func(d vpntest.Datagram) {
		r.mu.Lock()
		defer r.mu.Unlock()
		switch {
		case d.From.Addr() != host || d.Type() != 4:
		case len(d.Payload) == 32:
			r.keepalives = append(r.keepalives, time.Since(begin))
		default:
			r.data = append(r.data, time.Since(begin))
		}
	})
	return r
}

// keepaliveTimes returns the times of the keepalives so far.
func (r *sentAt) keepaliveTimes() []time.Duration {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.keepalives)
}

func (r *sentAt) count() int {
	r.mu.Lock()
	defer r.mu.Unlock()
	return len(r.data)
}

func TestPersistentKeepalive(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		g := w.gateway("192.0.2.1")
		c := w.client(1, g.addr, func(_ *vpntest.ClientConfig, d *vpn.Device) { d.Keepalive = 3 * time.Second })
		c.ping(t)
		time.Sleep(30 * time.Second)
		for _, step := range []struct {
			name string
			do   func()
			want int
		}{
			{"silent", func() {}, 3},
			{"paused", func() { g.Pause(c.key) }, 0},
			{"unpaused", func() { g.Unpause(c.key) }, 3},
			{"fenced", func() { g.SetSendDeadline(time.Time{}) }, 0},
		} {
			sent := w.record(g.addr.Addr())
			step.do()
			time.Sleep(9 * time.Second)
			if len(sent.keepaliveTimes()) != step.want {
				t.Errorf("%s: keepalives at %v, want %d", step.name, sent.keepaliveTimes(), step.want)
			}
		}
	})
}

func TestPersistentKeepaliveMakesKeys(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		g := w.gateway("192.0.2.1")
		w.client(1, g.addr, func(_ *vpntest.ClientConfig, d *vpn.Device) { d.Keepalive = 200 * time.Second }).ping(t)
		time.Sleep(time.Hour)
		g.wantEvents(t, vpn.Ended, 0)
	})
}

func TestPassiveKeepalive(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		g := w.gateway("192.0.2.1")
		c := w.client(1, g.addr)
		c.ping(t)
		time.Sleep(30 * time.Second)
		sent := w.record(g.addr.Addr())
		up := vpntest.Packet(c.ip4, netip.MustParseAddr("10.255.0.2"), 17, make([]byte, 10))

		c.TUN.Inject(up) // data that nobody answers
		time.Sleep(vpn.KeepaliveTimeout - 1)
		if len(sent.keepaliveTimes()) != 0 {
			t.Errorf("a keepalive was sent before %v", vpn.KeepaliveTimeout)
		}
		time.Sleep(time.Minute)
		want := []time.Duration{vpn.KeepaliveTimeout + time.Millisecond} // the data took 1 ms
		if got := sent.keepaliveTimes(); !slices.Equal(got, want) {
			t.Errorf("after one packet: keepalives at %v, want %v", got, want)
		}

		sent = w.record(g.addr.Addr()) // data while a keepalive is due asks for a second keepalive
		c.TUN.Inject(up)
		time.Sleep(time.Second)
		c.TUN.Inject(up)
		time.Sleep(time.Minute)
		if k := sent.keepaliveTimes(); len(k) != 2 || k[1]-k[0] != vpn.KeepaliveTimeout {
			t.Errorf("after two packets: keepalives at %v, want two that are %v apart", k, vpn.KeepaliveTimeout)
		}

		sent = w.record(g.addr.Addr()) // an answer replaces the keepalive
		c.TUN.Inject(up)
		time.Sleep(5 * time.Second)
		g.tun.Inject(vpntest.Packet(inner4, c.ip4, 17, make([]byte, 10)))
		time.Sleep(time.Minute)
		if n := sent.count(); n != 1 {
			t.Errorf("%d packets were sent, want the answer", n)
		}
		if k := sent.keepaliveTimes(); len(k) != 0 {
			t.Errorf("after an answer: keepalives at %v, want none", k)
		}
	})
}

func TestKeepalivesAreNotAnswered(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		g := w.gateway("192.0.2.1")
		w.client(1, g.addr, func(cfg *vpntest.ClientConfig, _ *vpn.Device) { cfg.Keepalive = 25 })
		time.Sleep(time.Hour)
		if n := w.dataFrom(g.addr.Addr()); n != 0 {
			t.Errorf("the gateway sent %d transport messages, want none", n)
		}
	})
}

func TestHandshakeAfterFifteenSecondsWithoutAnswer(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		g := w.gateway("192.0.2.1")
		c := w.client(1, g.addr)
		c.ping(t)
		time.Sleep(time.Minute)
		c.Close()
		begin := time.Now()
		g.tun.Inject(vpntest.Packet(inner4, c.ip4, 17, make([]byte, 10)))
		time.Sleep(2 * time.Minute)
		sent := g.wantEvents(t, vpn.Initiating, 19) // the first, and its retransmissions during RekeyAttemptTime
		if d := sent[0].At.Sub(begin); d < 15*time.Second || d > 15*time.Second+334*time.Millisecond {
			t.Errorf("the first initiation came after %v, want 15s and at most 334ms of jitter", d)
		}
	})
}

// As in the kernel, new data restarts the count of retransmissions, until the session ends.
func TestDataKeepsHandshakesGoing(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		g := w.gateway("192.0.2.1")
		c := w.client(1, g.addr)
		c.ping(t)
		c.Close()
		for range 600 {
			g.tun.Inject(vpntest.Packet(inner4, c.ip4, 17, make([]byte, 10)))
			time.Sleep(time.Second)
		}
		sent := g.happened(vpn.Initiating)
		if len(sent) < 90 || len(sent) > 108 {
			t.Errorf("%d initiations in ten minutes, want 90 to 108", len(sent))
		}
		for i := 1; i < len(sent); i++ {
			if d := sent[i].At.Sub(sent[i-1].At); d < vpn.RekeyTimeout {
				t.Errorf("two initiations are %v apart, want at least %v", d, vpn.RekeyTimeout)
			}
		}
		g.wantEvents(t, vpn.Ended, 1)
		g.wantNoSession(t, "after ten minutes")
		if g.Stats().NoSession == 0 {
			t.Error("Stats.NoSession = 0, want the packets after the end of the session")
		}
	})
}

func TestPacketsWaitForKeys(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		g := w.gateway("192.0.2.1")
		c := w.client(1, g.addr)
		c.ping(t)
		time.Sleep(4 * time.Minute) // the keys have expired
		w.net.SetFaults(vpntest.Faults{Latency: 50 * time.Millisecond})
		before := c.Received()
		for i := range 30 {
			g.tun.Inject(vpntest.Packet(inner4, c.ip4, 17, []byte{byte(i)}))
		}
		time.Sleep(time.Second)
		if n := c.Received() - before; n != 16 {
			t.Errorf("%d packets arrived, want the 16 that fit the queue", n)
		}
		g.WantCounters(t, "after 30 packets", vpn.Counters{"Overflow": 14, "InitiationsSent": 1})
	})
}

func TestRekeyAsInitiator(t *testing.T) {
	for _, down := range []bool{false, true} {
		onBothPaths(t, func(t *testing.T, w *world) {
			g := w.gateway("192.0.2.1")
			c := w.client(1, netip.AddrPort{})
			g.takeover(c)
			begin := time.Now()
			for range 175 {
				time.Sleep(time.Second)
				if down {
					g.tun.Inject(vpntest.Packet(inner4, c.ip4, 17, make([]byte, 10)))
				} else {
					c.TUN.Inject(vpntest.Packet(c.ip4, inner4, 17, make([]byte, 10)))
				}
			}
			want := 165 * time.Second // a side that only receives renews just before the keys expire
			if down {
				want = vpn.RekeyAfterTime
			}
			sent := g.wantEvents(t, vpn.Initiating, 2)
			// The gateway's passive keepalives count as sending, so the rekey may come earlier.
			if d := sent[1].At.Sub(begin); d < vpn.RekeyAfterTime || d > want+2*time.Second {
				t.Errorf("download: %v: the rekey came after %v, want %v to %v", down, d, vpn.RekeyAfterTime, want+2*time.Second)
			}
			g.nothingRefused(t)
		})
	}
}

func TestSimultaneousHandshakes(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		w.net.SetFaults(vpntest.Faults{Latency: 20 * time.Millisecond})
		g := w.gateway("192.0.2.1")
		for i := 0; i < 20; i += testenv.Size(4, 1) {
			c := w.client(i+1, g.addr)
			go c.Ping(inner4, time.Second)
			time.Sleep(time.Duration(i) * 3 * time.Millisecond)
			g.Initiate(c.key, vpn.Route{Addr: c.addr})
			time.Sleep(20 * time.Second)
			if lost := c.pings(150); lost != 0 {
				t.Errorf("initiations %d ms apart: %d pings lost", 3*i, lost)
			}
		}
	})
}
