package failover

import (
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/internal/testenv"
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
			wantAtMost(t, "the longest gap between replies", gap, 3*time.Second)
			wantEqual(t, "the number of initiations by the gateway that stops", c.Node.Components().Engine.Stats().InitiationsSent-before, 0)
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
		wantDrained(t, drain(t, c), len(own), 0)
		wantEqual(t, "the number of initiations", len(seen.Take(typeInitiation)), 0)
		wantEqual(t, "the number of devices at c when the drain returns", nodetest.Count(t, own, a, b, c)["c"], 0)
		wantGapAtMost(t, stop, 800*time.Millisecond)
		nodetest.AtRest(t, devices, a, b, c)
	})
}

// A datagram reaches the draining gateway after its device has moved. The successor gets it through that gateway, and has to
// find the direct path again. The device is not left behind.
func TestDrainWaitsForTheDirectPath(t *testing.T) {
	t.Parallel()
	nodetest.WithFleet(t, "two gateways", 2, 1, func(f *nodetest.Fleet) {
		d := f.Devices[0]
		from, to := f.Gateways[0], f.Gateways[1]
		if d.At(f.T, from, to) == to {
			from, to = to, from
		}
		time.Sleep(6 * time.Second)
		var late atomic.Pointer[vpntest.Datagram]
		f.Internet.Tap(func(g vpntest.Datagram) {
			if g.From.Addr() == d.Addr {
				late.CompareAndSwap(nil, &g)
			}
		})
		f.Internet.CutOneWay(d.Addr, from.Addr, true)
		d.Ping(nodetest.Inner, time.Millisecond)
		f.Internet.CutOneWay(d.Addr, from.Addr, false)
		stop := nodetest.PingSteadily(f.Devices)
		defer stop()
		time.AfterFunc(45*time.Millisecond, func() { // just before the drain counts its devices
			f.Internet.CutOneWay(to.Addr, d.Addr, true)
			g := late.Load()
			f.Internet.Send(g.From, g.To, g.Payload)
		})
		time.AfterFunc(300*time.Millisecond, func() { f.Internet.CutOneWay(to.Addr, d.Addr, false) })
		wantDrained(f.T, drain(f.T, from), 1, 0)
		time.Sleep(300 * time.Millisecond)
		from.Kill()
		wantReply(f.T, d)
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
		wantDrained(t, drain(t, c), 0, len(own))
		time.Sleep(5 * time.Second)
		wantGapAtMost(t, stop, 2*time.Second)
		cut(false)
		stop = nodetest.PingSteadily(own)
		time.Sleep(40 * time.Second)
		wantNoLoss(t, stop)
		wantEqual(t, "the number of devices at c", nodetest.Count(t, own, a, b, c)["c"], 0)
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
		responded := make(chan struct{}, 1)
		w.Internet.Tap(func(d vpntest.Datagram) {
			if d.Type() == typeResponse && d.From.Addr() == c.Addr {
				select {
				case responded <- struct{}{}:
				default:
				}
			}
		})
		stop := nodetest.PingSteadily(devices)
		<-responded
		wantDrained(t, drain(t, c), 3, 0)
		wantEqual(t, "the number of devices at c", nodetest.Count(t, devices, a, b, c)["c"], 0)
		time.Sleep(5 * time.Second)
		wantNoLoss(t, stop)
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
			w.Internet.Cut(d.Addr, b.Addr, true) // so b does not hear the devices that it takes
		}
		stop := nodetest.PingSteadily(own)
		seen := nodetest.NewTap(w)
		time.AfterFunc(400*time.Millisecond, b.Kill)
		c.Stop()
		for _, d := range seen.TakeInitiations() {
			if d.From.Addr() == c.Addr {
				t.Error("the gateway that stops has sent an initiation")
			}
		}
		time.Sleep(5 * time.Second)
		wantGapAtMost(t, stop, 2*time.Second)
		nodetest.AtRest(t, own, a)
	})
}
