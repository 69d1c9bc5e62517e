package vpn_test

import (
	"errors"
	"testing"
	"time"

	"gatemesh/vpn"
	"gatemesh/vpn/vpntest"
)

// Pause cancels a handshake in progress, so that no retransmission takes the device away from its new gateway.
func TestPauseEndsHandshakes(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		a := w.gateway("192.0.2.1")
		c := w.client(1, a.addr)
		c.ping(t)
		time.Sleep(10 * time.Second)
		w.net.SetFaults(vpntest.Faults{Loss: 1})
		a.Initiate(c.key, vpn.Route{Addr: c.addr})
		time.Sleep(time.Second)
		a.Pause(c.key)
		sent := w.count(a.addr.Addr(), 1)
		time.Sleep(12 * time.Second)
		w.net.SetFaults(vpntest.Faults{Latency: time.Millisecond})
		time.Sleep(6 * time.Second)
		if sent != 1 {
			t.Errorf("%d initiations before Pause, want 1", sent)
		}
		if n := w.count(a.addr.Addr(), 1) - sent; n != 0 {
			t.Errorf("%d initiations after Pause, want none", n)
		}
		if n := len(a.happened(vpn.Confirmed)); n != 1 {
			t.Errorf("%d handshakes were confirmed, want only the first", n)
		}
		a.Initiate(c.key, vpn.Route{Addr: c.addr})
		c.ping(t)
	})
}

// A response after Pause or a final export is refused, too: no other gateway would have its keys.
func TestResponseComesTooLate(t *testing.T) {
	for name, final := range map[string]bool{"paused": false, "transferred": true} {
		t.Run(name, func(t *testing.T) {
			onBothPaths(t, func(t *testing.T, w *world) {
				w.net.SetFaults(vpntest.Faults{Latency: 20 * time.Millisecond})
				a, b := w.gateway("192.0.2.1"), w.gateway("192.0.2.2")
				c := w.client(1, a.addr)
				c.ping(t)
				time.Sleep(10 * time.Second)
				if final {
					w.net.SetFaults(vpntest.Faults{Latency: 1200 * time.Millisecond})
				}
				a.Initiate(c.key, vpn.Route{Addr: c.addr})
				time.Sleep(time.Millisecond)
				if final { // a final export waits for the response, but only for a second
					w.net.SetFaults(vpntest.Faults{Latency: 20 * time.Millisecond})
					if _, err := a.Export(c.key, b.Incarnation(), true); !errors.Is(err, vpn.ErrBusy) {
						t.Errorf("final Export during a handshake: %v, want %v", err, vpn.ErrBusy)
					}
					time.Sleep(time.Second)
				}
				if _, err := b.Import(a.export(t, c, b, final)); err != nil {
					t.Fatal(err)
				}
				a.Pause(c.key)
				b.take(t, c)
				time.Sleep(300 * time.Millisecond)
				if n := len(a.happened(vpn.Confirmed)); n != 1 {
					t.Errorf("%d handshakes were confirmed, want only the first", n)
				}
				if n := w.count(a.addr.Addr(), 1); n != 1 {
					t.Errorf("the former gateway sent %d initiations, want 1", n)
				}
				b.Keepalive(c.key) // as Heard asks for: the device has followed the initiation
				time.Sleep(50 * time.Millisecond)
				a.kill()
				if lost := c.pings(30); lost > 1 {
					t.Errorf("%d of 30 pings lost", lost)
				}
			})
		})
	}
}

// A distant device is still heard for a whole round trip after the transfer, and then follows its new gateway.
func TestDistantDeviceIsTransferred(t *testing.T) {
	for _, latency := range []time.Duration{20, 150, 400} {
		onBothPaths(t, func(t *testing.T, w *world) {
			w.net.SetFaults(vpntest.Faults{Latency: latency * time.Millisecond})
			a, b := w.gateway("192.0.2.1"), w.gateway("192.0.2.2")
			c := w.client(1, a.addr)
			c.Ping(inner4, 5*time.Second)
			time.Sleep(3 * time.Second)
			_, done := c.stream(300, 10*time.Millisecond)
			defer done.Wait()
			time.Sleep(time.Second)
			if _, err := b.Import(a.export(t, c, b, true)); err != nil {
				t.Fatal(err)
			}
			b.take(t, c)
			a.Pause(c.key) // the successor has confirmed the device
			time.Sleep(3 * time.Second)
			heard := len(a.happened(vpn.HeardWhilePaused)) // so that its successor sends a keepalive
			if want := 2*latency*time.Millisecond > 200*time.Millisecond; (heard > 0) != want {
				t.Errorf("latency %d ms: %d HeardWhilePaused events; want some: %v", int(latency), heard, want)
			}
			if got := c.Peer(t).Endpoint; got != b.addr {
				t.Errorf("latency %d ms: the device sends to %v, want %v", int(latency), got, b.addr)
			}
			if n := w.count(a.addr.Addr(), 1); n != 0 {
				t.Errorf("latency %d ms: the former gateway sent %d initiations, want none", int(latency), n)
			}
		})
	}
}

// After a takeover, packets that are still on their way are not reported.
func TestTakeoverOfDistantDevice(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		w.net.SetFaults(vpntest.Faults{Latency: 120 * time.Millisecond})
		a, b := w.gateway("192.0.2.1"), w.gateway("192.0.2.2")
		c := w.client(1, a.addr)
		c.Ping(inner4, 5*time.Second)
		time.Sleep(3 * time.Second)
		a.give(t, c, b)
		_, done := c.stream(300, 10*time.Millisecond)
		defer done.Wait()
		time.Sleep(time.Second)
		if err := b.TakeOver(c.key, vpn.Route{}); err != nil {
			t.Fatal(err)
		}
		a.Pause(c.key)
		time.Sleep(300 * time.Millisecond)
		b.Keepalive(c.key)
		time.Sleep(2 * time.Second)
		if n := len(a.happened(vpn.HeardWhilePaused)); n != 0 {
			t.Errorf("%d HeardWhilePaused events, want none", n)
		}
		if got := c.Peer(t).Endpoint; got != b.addr {
			t.Errorf("the device sends to %v, want %v", got, b.addr)
		}
	})
}
