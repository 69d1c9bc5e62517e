package vpn_test

import (
	"net/netip"
	"testing"
	"time"

	"gatemesh/vpn"
	"gatemesh/vpn/filter"
	"gatemesh/vpn/vpntest"
)

// replyOnlyGateway returns a gateway that lets only replies pass to devices. Its host answers nothing.
func replyOnlyGateway(w *world, addr string) *gateway {
	g := w.gateway(addr)
	sets := []filter.Set{{Devices: true}, {Prefixes: []netip.Prefix{netip.PrefixFrom(inner4, 32)}}}
	g.SetFilter(filter.Compile(filter.Policy{Sets: sets, Rules: []filter.Rule{{From: 0, To: 1}}}), false)
	g.tun.Handle(func([]byte) {})
	return g
}

func TestFlowsSurviveAHandshakeAtTheSuccessor(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		a, b := replyOnlyGateway(w, "192.0.2.1"), replyOnlyGateway(w, "192.0.2.2")
		c := w.client(1, a.addr)
		c.TUN.Inject(vpntest.EchoRequest(c.ip4, inner4, 7, 0, nil))
		time.Sleep(time.Second)
		if err := a.ExportFlows(b.Incarnation(), 1000, b.ImportFlows, c.key); err != nil {
			t.Fatal(err)
		}
		a.kill()
		b.takeover(c)
		for _, id := range []uint16{7, 8} { // the device has not sent ping 8, so its reply must be dropped
			b.tun.Inject(vpntest.EchoReply(vpntest.EchoRequest(c.ip4, inner4, id, 0, nil)))
			time.Sleep(time.Second)
			if c.Received() != 1 {
				t.Errorf("after the reply to ping %d, the device has received %d packets, want 1", id, c.Received())
			}
		}
	})
}

// A device moves from a to b without its flows, as in a split, so the two tables have different hash keys. Then one
// gateway gets the other gateway's flows, and starts a handshake.
func TestCurrentFlowsWinOverStaleFlows(t *testing.T) {
	const staleFlow, currentFlow = 7, 8
	for name, returns := range map[string]bool{"new keys": false, "return to a paused session": true} {
		t.Run(name, func(t *testing.T) {
			onBothPaths(t, func(t *testing.T, w *world) {
				a, b := replyOnlyGateway(w, "192.0.2.1"), replyOnlyGateway(w, "192.0.2.2")
				c := w.client(1, a.addr)
				ping := func(id uint16) []byte { return vpntest.EchoRequest(c.ip4, inner4, id, 0, nil) }
				c.TUN.Inject(ping(staleFlow))
				time.Sleep(time.Second)
				a.Pause(c.key)
				b.takeover(c)
				time.Sleep(time.Second)
				c.TUN.Inject(ping(currentFlow))
				time.Sleep(vpn.RekeyTimeout + time.Second) // so that the next handshake is not too soon

				from, serving := a, b
				if returns {
					from, serving = b, a
				}
				if err := from.ExportFlows(serving.Incarnation(), 1000, serving.ImportFlows, c.key); err != nil {
					t.Fatal(err)
				}
				serving.takeover(c)
				time.Sleep(time.Second)
				serving.tun.Inject(vpntest.EchoReply(ping(currentFlow)))
				time.Sleep(time.Second)
				if c.Received() != 1 {
					t.Errorf("%d replies of the current flow have arrived, want 1", c.Received())
				}
			})
		})
	}
}
