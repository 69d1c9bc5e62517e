package failover

import (
	"fmt"
	"net/netip"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/node"
	"gatemesh/node/nodetest"
	"gatemesh/vpn/vpntest"
)

// Replayed initiations and data are not answered and move no device. Each gateway accepts a message at most once,
// before and after a takeover, and after a restart of all.
func TestReplays(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := nodetest.New(t, 28)
		record := nodetest.NewTap(w)
		a, b, c := nodetest.Three(t, w)
		gateways := []*nodetest.Gateway{a, b, c}
		devices := nodetest.Connected(t, w, 6, a)
		for range 20 {
			for _, d := range devices {
				d.Ping(nodetest.Inner, time.Second)
			}
		}
		var recorded []vpntest.Datagram
		collect := func() {
			for _, d := range record.Take(anyType) {
				if d.To.Port() == nodetest.DevicePort && d.Type() != typeResponse {
					recorded = append(recorded, d)
				}
			}
		}
		collect()
		evil := netip.MustParseAddrPort("10.9.9.9:4242")
		replay := func(when string, alive []*nodetest.Gateway, limit int) int {
			t.Helper()
			record.Take(anyType)
			before := 0
			for _, d := range devices {
				before += d.Received()
			}
			for range 2 {
				for _, d := range recorded {
					for _, g := range alive {
						w.Internet.Send(evil, netip.AddrPortFrom(g.Addr, nodetest.DevicePort), d.Payload)
					}
					time.Sleep(25 * time.Millisecond) // 50 misrouted packets per second and source are looked at
				}
			}
			time.Sleep(time.Second)
			for _, d := range record.Take(anyType) {
				if d.To == evil && d.Type() != typeInitiation { // a takeover's own handshake asks a candidate address too
					t.Errorf("%s: %v answers a replay with type %d", when, d.From, d.Type())
					break
				}
			}
			accepted := -before
			for _, d := range devices {
				accepted += d.Received()
			}
			t.Logf("%s: %d of %d replayed messages accepted", when, accepted, 2*len(recorded)*len(alive))
			if accepted > limit {
				t.Errorf("%s: %d accepted, want at most %d", when, accepted, limit)
			}
			return accepted
		}
		replay("before", gateways, 0)
		record.Take(anyType)
		recorded = slices.DeleteFunc(recorded, func(d vpntest.Datagram) bool { return d.Type() != typeInitiation })
		for range 10 { // above the minimum counters that the successors know
			for _, d := range devices {
				d.Ping(nodetest.Inner, time.Second)
			}
		}
		collect()
		c.Kill()
		time.Sleep(200 * time.Millisecond)
		accepted := replay("taken over", gateways[:2], 10*len(devices))
		if again := replay("once more", gateways[:2], 0); accepted == 0 && again == 0 {
			t.Error("no replayed message was accepted even once, so the test shows nothing")
		}
		time.Sleep(5 * time.Second)
		replay("keys made again", gateways[:2], 0)
		nodetest.AtRest(t, devices, a, b)
		time.Sleep(2 * time.Second)
		for _, d := range devices {
			d.Close()
		}
		for _, g := range gateways[:2] {
			g.Kill()
		}
		time.Sleep(time.Second)
		for _, g := range gateways {
			g.Start(nodetest.WithoutKey)
		}
		w.WaitReady(8*time.Second, a, b, c)
		devices = nil
		replay("after a restart of all", gateways, 0)
	})
}

// An initiation that reached no gateway is new to the cluster, so an attacker's copy gets a response. The attacker gets nothing
// else, and the device keeps its session, also when its gateway dies afterwards.
func TestCopyOfLostInitiationDivertsNothing(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := nodetest.New(t, 29)
		a, b, c := w.Gateway(1, "a"), w.Gateway(2, "b"), w.Gateway(3, "c")
		tun := vpntest.NewEchoTUN(0)
		a.Start(func(c *node.Config) { c.TUN = tun })
		w.WaitReady(10*time.Second, a)
		b.Start()
		c.Start()
		w.WaitReady(10*time.Second, a, b, c)
		nodetest.AllowLAN(t, a)
		key, enrolment := w.Enrol(a, "laptop")
		time.Sleep(time.Second)
		laptop := w.Connect(1, key, enrolment, a)
		time.Sleep(time.Second)
		record := nodetest.NewTap(w)
		sender := w.Connect(2, key, enrolment, w.Gateway(4, "absent")) // makes the lost initiations, 5 s apart
		time.Sleep(17 * time.Second)
		sender.Close()
		lost := slices.DeleteFunc(record.Take(typeInitiation), func(d vpntest.Datagram) bool { return d.From.Addr() != sender.Addr })
		entries := []*nodetest.Gateway{a, b, b, c} // b forwards its first copy to a, and answers the apparent retry itself
		if len(lost) != len(entries) {
			t.Fatalf("%d lost initiations, want %d", len(lost), len(entries))
		}

		attacker := netip.MustParseAddrPort("10.9.9.9:4242")
		checkAttackerGets := func(when string, wantResponse bool) {
			got := slices.DeleteFunc(record.Take(anyType), func(d vpntest.Datagram) bool { return d.To.Addr() != attacker.Addr() })
			if wantResponse && len(got) == 0 {
				t.Errorf("%s: no response, so the initiation was not new", when)
			}
			for _, d := range got {
				if d.Type() != typeResponse {
					t.Fatalf("%s: %v sends the attacker a message of type %d", when, d.From, d.Type())
				}
			}
		}
		for i, g := range entries {
			when := fmt.Sprintf("copy %d, to %s", i, g.Name)
			before := laptop.Received()
			w.Internet.Send(attacker, netip.AddrPortFrom(g.Addr, nodetest.DevicePort), lost[i].Payload)
			for range 50 { // the device only listens, because its packets would correct a wrong endpoint
				tun.Inject(nodetest.DatagramTo(laptop, nodetest.LANAddr))
				time.Sleep(100 * time.Millisecond)
			}
			checkAttackerGets(when, true)
			wantEqual(t, when+": the number of packets that arrived", laptop.Received()-before, 50)
			if laptop.At(t, a, b, c) != a {
				t.Errorf("%s: the device has left a", when)
			}
		}
		a.Kill()
		w.Wait("a successor serves the device", time.Second, func() bool { return laptop.Ping(nodetest.Inner, 100*time.Millisecond) })
		time.Sleep(10 * time.Second)
		nodetest.AtRest(t, []*nodetest.Device{laptop}, b, c)
		checkAttackerGets("after the takeover", false)
	})
}
