package vpn_test

import (
	"net/netip"
	"testing"
	"time"

	"gatemesh/vpn"
	"gatemesh/vpn/vpntest"
)

// The filter knows devices by their addresses, so its owner must get the chance to update it first.
func TestNewAddressWaitsForBeforeHandshake(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		var hook func()
		g := w.gateway("192.0.2.1", func(c *vpn.Config) {
			c.BeforeHandshake = func(vpn.Key) {
				if hook != nil {
					hook()
				}
			}
		})
		c := w.client(1, g.addr)
		c.ping(t)
		receives := func() bool {
			before := c.Received()
			g.tun.Inject(vpntest.Packet(inner4, netip.MustParseAddr("10.9.8.7"), 17, make([]byte, 8)))
			time.Sleep(time.Second)
			return c.Received() > before
		}

		calls := 0
		hook = func() {
			calls++
			if receives() {
				t.Error("the device has its new prefix before BeforeHandshake has returned")
			}
		}
		g.Refresh(c.key)
		d, _ := w.lookup(c.key)
		d.Addresses = append(d.Addresses, netip.MustParsePrefix("10.9.0.0/16"))
		w.enrol(d)
		g.Refresh(c.key)
		if calls != 1 || !receives() {
			t.Errorf("BeforeHandshake was called %d times, want once, and the new prefix routed afterwards", calls)
		}
	})
}
