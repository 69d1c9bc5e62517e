package node_test

import (
	"slices"
	"testing"
	"time"

	"gatemesh/node"
	"gatemesh/node/api"
	"gatemesh/node/nodetest"
	"gatemesh/vpn/vpntest"
)

// A gateway that is known not to run cannot have taken a device, so the other gateways must not hold back their handshakes.
func TestAbsentGatewayDelaysNoHandshake(t *testing.T) {
	t.Parallel()
	for name, leave := range map[string]func(*nodetest.Gateway){"stopped": (*nodetest.Gateway).Stop, "killed": (*nodetest.Gateway).Kill} {
		var tun *vpntest.TUN
		withFleet(t, name, 2, 0, func(f *fleet) {
			const initiation = 1
			other, g := f.gateways[0], f.last()
			f.allowLAN()
			boot := f.oldFile(1)
			succeeds(other.Drain(f.t.Context(), api.Drain{}))
			time.Sleep(time.Second)
			leave(other)
			time.Sleep(10 * time.Second)
			withoutKeepalive := func(_ *nodetest.Device, c *vpntest.ClientConfig) { c.Keepalive, c.Port = 0, 7 }
			d := f.repliesWithin(110*time.Millisecond, boot(nodetest.Toward(g.Addr), withoutKeepalive))
			time.Sleep(15 * time.Second) // the re-handshakes that follow a failure slow down

			d.Close()
			d = boot(onlyAnswers)
			seen := tap(f.World)
			tun.Inject(vpntest.EchoRequest(lanAddr, d.Inner, 1, 1, nil))
			f.Wait("a handshake with the rebooted device", 16*time.Second, func() bool {
				return slices.ContainsFunc(seen.take(initiation), func(sent vpntest.Datagram) bool { return sent.To.Addr() == d.Addr })
			})
		}, func(c *node.Config) { tun = vpntest.NewEchoTUN(0); c.TUN = tun })
	}
}
