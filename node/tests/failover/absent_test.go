package failover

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
		nodetest.WithFleet(t, name, 2, 0, func(f *nodetest.Fleet) {
			const initiation = 1
			other, g := f.Gateways[0], f.Last()
			nodetest.AllowLAN(f.T, f.Last())
			boot := f.OnePeerDevice(1)
			nodetest.Must(other.Drain(f.T.Context(), api.Drain{}))
			time.Sleep(time.Second)
			leave(other)
			time.Sleep(10 * time.Second)
			withoutKeepalive := func(_ *nodetest.Device, c *vpntest.ClientConfig) { c.Keepalive, c.Port = 0, 7 }
			d := f.RepliesWithin(110*time.Millisecond, boot(nodetest.Toward(g.Addr), withoutKeepalive))
			time.Sleep(15 * time.Second) // the re-handshakes that follow a failure slow down

			d.Close()
			d = boot(nodetest.OnlyAnswers)
			seen := nodetest.NewTap(f.World)
			tun.Inject(vpntest.EchoRequest(nodetest.LANAddr, d.Inner, 1, 1, nil))
			f.Wait("a handshake with the rebooted device", 16*time.Second, func() bool {
				return slices.ContainsFunc(seen.Take(initiation), func(sent vpntest.Datagram) bool { return sent.To.Addr() == d.Addr })
			})
		}, func(c *node.Config) { tun = vpntest.NewEchoTUN(0); c.TUN = tun })
	}
}

// A plain server sends nothing to an idle device. Only a device that may be lost to the absent gateway is woken again and again.
func TestAbsentGatewayAndIdleDevice(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		leave  func(*nodetest.Gateway)
		absent int // the device is configured for gateway 0
		woken  bool
	}{
		"another gateway stops":        {(*nodetest.Gateway).Stop, 1, false},
		"another gateway is killed":    {(*nodetest.Gateway).Kill, 1, true},
		"its configured gateway stops": {(*nodetest.Gateway).Stop, 0, true},
	} {
		nodetest.WithFleet(t, name, 2, 0, func(f *nodetest.Fleet) {
			const initiation = 1
			absent, owner := f.Gateways[c.absent], f.Gateways[1-c.absent]
			boot := f.OnePeerDevice(1)
			nodetest.Must(absent.Drain(f.T.Context(), api.Drain{}))
			time.Sleep(time.Second)
			withoutKeepalive := func(_ *nodetest.Device, c *vpntest.ClientConfig) { c.Keepalive = 0 }
			d := f.RepliesWithin(110*time.Millisecond, boot(nodetest.Toward(owner.Addr), withoutKeepalive))
			time.Sleep(3 * time.Second)
			c.leave(absent)
			time.Sleep(90 * time.Second)
			seen := nodetest.NewTap(f.World)
			time.Sleep(65 * time.Second)
			woken := slices.ContainsFunc(seen.Take(initiation), func(sent vpntest.Datagram) bool { return sent.To.Addr() == d.Addr })
			if woken != c.woken {
				f.T.Errorf("the device got further initiations: %v, want %v", woken, c.woken)
			}
			f.RepliesWithin(110*time.Millisecond, d)
		})
	}
}
