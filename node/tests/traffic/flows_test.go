package traffic

import (
	"context"
	"net/netip"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/node"
	"gatemesh/node/api"
	"gatemesh/node/nodetest"
	"gatemesh/vpn/vpntest"
)

// Only the device may begin flows, and it sends nothing after the move: the successor knows its flows from the copy.
func TestAnswersPassAfterAMove(t *testing.T) {
	t.Parallel()
	ctx, server := context.Background(), netip.MustParseAddr("10.99.0.5")
	for name, move := range map[string]func(*nodetest.Gateway){
		"kill": func(g *nodetest.Gateway) {
			time.Sleep(1100 * time.Millisecond)
			g.Kill()
		},
		"drain": func(g *nodetest.Gateway) { nodetest.Must(g.Drain(ctx, api.Drain{})) },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				w := nodetest.New(t, 16)
				owner, successor := w.Gateway(1, "a"), w.Gateway(2, "b")
				lans := map[*nodetest.Gateway]*vpntest.TUN{}
				for _, g := range []*nodetest.Gateway{owner, successor} {
					lans[g] = vpntest.NewEchoTUN(0, nodetest.Inner)
					g.Start(func(c *node.Config) { c.TUN = lans[g] })
				}
				w.WaitReady(15*time.Second, owner, successor)
				d := nodetest.Connected(t, w, 1, owner)[0]
				if d.At(t, owner, successor) != owner {
					owner, successor = successor, owner
				}
				nodetest.Must(owner.ChangeRules(ctx, api.RuleChange{
					Add:      []api.NewRule{{From: "devices", To: "10.99.0.5:udp/5,icmp"}},
					Defaults: api.RuleDefaults{Networks: api.Deny},
				}))
				time.Sleep(3 * time.Second)
				udp := func(src, dst netip.Addr, from, to byte) []byte {
					return vpntest.Packet(src, dst, 17, []byte{0, from, 0, to, 0, 8, 0, 0})
				}
				ping := func(id byte) []byte { return vpntest.EchoRequest(d.Inner, server, uint16(id), 0, nil) }
				d.TUN.Inject(udp(d.Inner, server, 7, 5))
				d.TUN.Inject(ping(7))
				time.Sleep(20 * time.Millisecond)

				move(owner)
				time.Sleep(5 * time.Second)
				for flow, want := range map[byte]int{7: 2, 8: 0} {
					before := d.Received()
					lans[successor].Inject(udp(server, d.Inner, 5, flow))
					lans[successor].Inject(vpntest.EchoReply(ping(flow)))
					if time.Sleep(time.Second); d.Received()-before != want {
						t.Errorf("%d answers of flows %d have arrived, want %d", d.Received()-before, flow, want)
					}
				}
			})
		})
	}
}
