package vpn_test

import (
	"net/netip"
	"testing"
	"time"

	"gatemesh/vpn/filter"
	"gatemesh/vpn/vpntest"
)

func TestFlowsSurviveAHandshakeAtTheSuccessor(t *testing.T) {
	bubble(t, func(t *testing.T, w *world) {
		a, b := w.gateway("192.0.2.1"), w.gateway("192.0.2.2")
		for _, g := range []*gateway{a, b} {
			sets := []filter.Set{{Devices: true}, {Prefixes: []netip.Prefix{netip.PrefixFrom(inner4, 32)}}}
			g.SetFilter(filter.Compile(filter.Policy{Sets: sets, Rules: []filter.Rule{{From: 0, To: 1}}}), false)
			g.tun.Handle(func([]byte) {})
		}
		c := w.client(1, a.addr)
		c.TUN.Inject(vpntest.EchoRequest(c.ip4, inner4, 7, 0, nil))
		time.Sleep(time.Second)
		if err := a.ExportFlows(b.Incarnation(), 1000, b.ImportFlows, c.key); err != nil {
			t.Fatal(err)
		}
		a.kill()
		b.takeover(c)
		for _, id := range []uint16{7, 8} {
			b.tun.Inject(vpntest.EchoReply(vpntest.EchoRequest(c.ip4, inner4, id, 0, nil)))
			if time.Sleep(time.Second); c.Received() != 1 {
				t.Errorf("%d replies have arrived after that to ping %d", c.Received(), id)
			}
		}
	})
}
