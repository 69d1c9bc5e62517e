package failover

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/internal/testenv"
	"gatemesh/node/api"
	"gatemesh/node/nodetest"
	"gatemesh/vpn/vpntest"
)

// A gateway stops while most messages of its successors get lost. It starts no handshake that it could not complete.
func TestStopLossy(t *testing.T) {
	testenv.SkipUnlessLong(t, "a slow variant of TestStopDrains")
	t.Parallel()
	for seed := range uint64(4) {
		synctest.Test(t, func(t *testing.T) {
			w := nodetest.New(t, 700+seed)
			a, b, c := nodetest.Three(t, w)
			devices := nodetest.Connected(t, w, 12, a)
			w.Net.Latency(20*time.Millisecond, 0)
			time.Sleep(6 * time.Second)
			stop := nodetest.PingSteadily(nodetest.ServedBy(t, devices, c, a, b, c))
			time.Sleep(time.Second)
			// The engine's counter leaves out the initiations of successors, which the gateway still passes on as a proxy.
			before := c.Node.Components().Engine.Stats().InitiationsSent
			w.Internet.SetFaults(vpntest.Faults{Loss: 0.9, Latency: 20 * time.Millisecond})
			time.AfterFunc([]time.Duration{380, 1800}[seed%2]*time.Millisecond, func() {
				w.Internet.SetFaults(vpntest.Faults{Loss: 0.3, Latency: 20 * time.Millisecond})
			})
			c.Stop()
			time.Sleep(2 * time.Second)
			w.Internet.SetFaults(vpntest.Faults{Latency: 20 * time.Millisecond})
			time.Sleep(5 * time.Second)
			_, gap := stop()
			if n := c.Node.Components().Engine.Stats().InitiationsSent - before; n > 0 || gap > 3*time.Second {
				t.Errorf("%d initiations by the gateway that ends, want none; longest gap %v", n, gap)
			}
			nodetest.AtRest(t, devices, a, b)
		})
	}
}

// The first initiations of the successors get lost. The drain asks them to retry, and waits for the result.
func TestDrainAsksSuccessorsToRetry(t *testing.T) {
	testenv.SkipUnlessLong(t, "a slow variant of TestDrain")
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := nodetest.New(t, 801)
		a, b, c := nodetest.Three(t, w)
		devices := nodetest.Connected(t, w, 9, a)
		cut := func(on bool) {
			for _, d := range devices {
				w.Internet.Cut(d.Addr, a.Addr, on)
				w.Internet.Cut(d.Addr, b.Addr, on)
			}
		}
		own := nodetest.ServedBy(t, devices, c, a, b, c)
		seen := nodetest.NewTap(w)
		stop := nodetest.PingSteadily(own)
		cut(true)
		time.AfterFunc(450*time.Millisecond, func() { cut(false) })
		out, err := c.API().Gateways.Drain(context.Background(), api.Drain{})
		if err != nil || out.Moved != len(own) || out.Left != 0 || len(seen.Take(1)) > 0 {
			t.Errorf("%+v, %v, want %d moved without a handshake", out, err, len(own))
		}
		if left := nodetest.Count(t, own, a, b, c)["c"]; left > 0 {
			t.Errorf("%d devices are left when the drain returns", left)
		}
		if _, gap := stop(); gap > 800*time.Millisecond {
			t.Errorf("longest gap %v", gap)
		}
		nodetest.AtRest(t, devices, a, b, c)
	})
}

// If only the draining gateway can reach its devices, and cannot be their proxy, it keeps them, reports that, and tries
// again later.
func TestDrainKeepsUnreachable(t *testing.T) {
	testenv.SkipUnlessLong(t, "a variant of TestDrain")
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := nodetest.New(t, 802)
		a, b, c := nodetest.Three(t, w)
		own := nodetest.ServedBy(t, nodetest.Connected(t, w, 9, a), c, a, b, c)
		cut := func(on bool) {
			for _, d := range own {
				w.Internet.Cut(d.Addr, a.Addr, on)
				w.Internet.Cut(d.Addr, b.Addr, on)
			}
		}
		cut(true)
		w.Internet.Cut(c.Addr, a.Addr, true)
		w.Internet.Cut(c.Addr, b.Addr, true)
		time.Sleep(probesFail)
		stop := nodetest.PingSteadily(own)
		out, err := c.API().Gateways.Drain(context.Background(), api.Drain{})
		if err != nil || out.Moved != 0 || out.Left != len(own) {
			t.Errorf("%+v, %v, want %d left", out, err, len(own))
		}
		time.Sleep(5 * time.Second)
		if _, gap := stop(); gap > 2*time.Second {
			t.Errorf("longest gap %v", gap)
		}
		cut(false)
		stop = nodetest.PingSteadily(own)
		time.Sleep(40 * time.Second)
		if lost, gap := stop(); lost > 0 {
			t.Errorf("%d pings lost, longest gap %v, when they could go", lost, gap)
		}
		if at := nodetest.Count(t, own, a, b, c); at["c"] > 0 {
			t.Errorf("devices at %v", at)
		}
		nodetest.AtRest(t, own, a, b, c)
	})
}

// A drain that begins between a handshake response and the device's first packet transfers the new keys, too.
func TestDrainInHandshake(t *testing.T) {
	testenv.SkipUnlessLong(t, "a slow variant of TestDrainDuringHandshake")
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := nodetest.New(t, 900)
		a, b, c := nodetest.Three(t, w)
		devices := nodetest.Connected(t, w, 9, a)
		w.Internet.SetFaults(vpntest.Faults{Latency: 20 * time.Millisecond})
		shakes := make(chan struct{}, 1)
		w.Internet.Tap(func(d vpntest.Datagram) {
			if d.Type() == 2 && d.From.Addr() == c.Addr {
				select {
				case shakes <- struct{}{}:
				default:
				}
			}
		})
		stop := nodetest.PingSteadily(devices)
		<-shakes
		if out, err := c.API().Gateways.Drain(context.Background(), api.Drain{}); err != nil || out.Moved != 3 || out.Left != 0 {
			t.Errorf("%+v, %v, want 3 moved", out, err)
		}
		if at := nodetest.Count(t, devices, a, b, c); at["c"] > 0 {
			t.Errorf("devices at %v", at)
		}
		time.Sleep(5 * time.Second)
		if lost, gap := stop(); lost > 0 {
			t.Errorf("%d pings lost, longest gap %v", lost, gap)
		}
		nodetest.AtRest(t, devices, a, b, c)
	})
}

// If the successor dies before it has received anything from the devices, they move to the next one, without a
// handshake by the gateway that stops.
func TestSuccessorDiesDuringStop(t *testing.T) {
	testenv.SkipUnlessLong(t, "a variant of TestDrain")
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := nodetest.New(t, 901)
		a, b, c := nodetest.Three(t, w)
		devices := nodetest.Connected(t, w, 9, a)
		own := nodetest.ServedBy(t, devices, c, a, b, c)
		for _, d := range own {
			w.Internet.Cut(d.Addr, b.Addr, true) // so it does not hear those that it takes
		}
		stop := nodetest.PingSteadily(own)
		seen := nodetest.NewTap(w)
		time.AfterFunc(400*time.Millisecond, b.Kill)
		c.Stop()
		for _, d := range seen.TakeInitiations() {
			if d.From.Addr() == c.Addr {
				t.Error("a handshake by the gateway that ends")
			}
		}
		time.Sleep(5 * time.Second)
		if _, gap := stop(); gap > 2*time.Second {
			t.Errorf("longest gap %v", gap)
		}
		nodetest.AtRest(t, own, a)
	})
}
