package failover

import (
	"net/netip"
	"slices"
	"testing"
	"time"

	"gatemesh/internal/testenv"
	"gatemesh/node/nodetest"
	"gatemesh/vpn/vpntest"
)

func TestNATSeams(t *testing.T) {
	t.Parallel()
	home, fixed := nodetest.Behind(vpntest.Symmetric), nodetest.Roaming(vpntest.FixedEndpoint)
	nodetest.WithFleet(t, "a firewall comes between proxy and owner", 2, 0, func(f *nodetest.Fleet) {
		f.AddOnePeerDevices(home)
		d := f.WantProxied(1)[0]
		f.Internet.Cut(f.Gateways[0].Addr, f.Last().Addr, true)
		time.Sleep(probesFail + 1500*time.Millisecond)
		f.RepliesWithin(20*time.Millisecond, d)
	})
	nodetest.WithLongFleet(t, "a fixed client is claimed in a split", 3, 0, func(f *nodetest.Fleet) {
		f.Devices = append(f.Devices, f.RepliesWithin(time.Second, f.OnePeerDevice(1)(fixed)))
		f.Suffer(f.Gateways[0], 7*time.Second, 0, func() {
			f.Net.Cut(f.Sides(f.Gateways[0]))
			time.Sleep(9 * time.Second)
		})
	})
	nodetest.WithLongFleet(t, "a fixed client is claimed while its gateway is unplugged", 2, 0, func(f *nodetest.Fleet) {
		f.Devices = append(f.Devices, f.RepliesWithin(time.Second, f.OnePeerDevice(1)(fixed)))
		f.Suffer(f.Gateways[0], 10*time.Second, 0, func() {
			f.Gateways[0].Disconnect()
			time.Sleep(5 * time.Second)
			f.Gateways[0].Reconnect()
			time.Sleep(6 * time.Second)
		})
	})
	for name, end := range map[string]func(*nodetest.Gateway){"killed": (*nodetest.Gateway).Kill, "stopped": (*nodetest.Gateway).Stop} {
		nodetest.WithLongFleet(t, name+" and back, with an idle device that was never steered", 3, 0, func(f *nodetest.Fleet) {
			d := f.RepliesWithin(time.Second, f.OnePeerDevice(1)(home))
			time.Sleep(time.Second)
			end(f.Gateways[0])
			time.Sleep(7 * time.Second)
			f.Gateways[0].Start()
			f.WaitReady(10*time.Second, f.Gateways...)
			f.RepliesWithin(20*time.Millisecond, d)
		})
	}
	nodetest.WithFleet(t, "a slow link pins nobody", 2, 1, func(f *nodetest.Fleet) {
		f.Internet.SetFaults(vpntest.Faults{Latency: 100 * time.Millisecond, Site: netip.PrefixFrom(f.Last().Addr, 24)})
		f.Devices[0] = f.RepliesWithin(time.Second, f.AtHome(2, vpntest.Symmetric, f.Gateways...)())
		time.Sleep(2 * time.Second)
		f.RepliesWithin(time.Second, f.Devices[0])
		f.WantProxied(0)
	})
	nodetest.WithLongFleet(t, "rolling restart", 3, 0, func(f *nodetest.Fleet) {
		f.AddHomes(3, f.Gateways...)
		for _, g := range f.Gateways {
			f.Suffer(g, nodetest.Unharmed, nodetest.Unharmed, g.Stop)
			g.Start()
			f.WaitReady(10*time.Second, f.Gateways...)
		}
		nodetest.AtRest(f.T, f.Devices, f.Gateways...)
	})
	if testenv.Long() {
		withVirtual(t, "retries leave from the virtual address", 2, func(f *nodetest.Fleet, holder *nodetest.Gateway) {
			time.Sleep(time.Second)
			for _, d := range f.Devices {
				f.Internet.Deafen(d.Addr, true)
			}
			holder.Kill()
			time.Sleep(5 * time.Second)
			seen := nodetest.NewTap(f.World)
			time.Sleep(6 * time.Second)
			if slices.ContainsFunc(seen.Take(1), func(m vpntest.Datagram) bool { return m.From.Addr() == f.Holder().Addr }) {
				f.T.Error("an initiation left from the gateway's own address")
			}
		})
	}
}
