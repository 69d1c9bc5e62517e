package node_test

import (
	"net/netip"
	"slices"
	"testing"
	"time"

	"gatemesh/node/nodetest"
	"gatemesh/vpn/vpntest"
)

func TestNATSeams(t *testing.T) {
	t.Parallel()
	home, fixed := nodetest.Behind(vpntest.Symmetric), nodetest.Roaming(vpntest.FixedEndpoint)
	withFleet(t, "a firewall comes between proxy and owner", 2, 0, func(f *fleet) {
		f.oldFiles(home)
		d := f.wantProxied(1)[0]
		f.Internet.Cut(f.gateways[0].Addr, f.last().Addr, true)
		time.Sleep(probesFail + 1500*time.Millisecond)
		f.repliesWithin(20*time.Millisecond, d)
	})
	withLongFleet(t, "a fixed client is claimed in a split", 3, 0, func(f *fleet) {
		f.devices = append(f.devices, f.repliesWithin(time.Second, f.oldFile(1)(fixed)))
		f.suffer(f.gateways[0], 7*time.Second, 0, func() {
			f.Net.Cut(f.sides(f.gateways[0]))
			time.Sleep(9 * time.Second)
		})
	})
	withFleet(t, "a fixed client is claimed while its gateway is unplugged", 2, 0, func(f *fleet) {
		f.devices = append(f.devices, f.repliesWithin(time.Second, f.oldFile(1)(fixed)))
		f.suffer(f.gateways[0], 10*time.Second, 0, func() {
			f.gateways[0].Disconnect()
			time.Sleep(5 * time.Second)
			f.gateways[0].Reconnect()
			time.Sleep(6 * time.Second)
		})
	})
	for name, end := range map[string]func(*nodetest.Gateway){"killed": (*nodetest.Gateway).Kill, "stopped": (*nodetest.Gateway).Stop} {
		withLongFleet(t, name+" and back, with an idle device that was never steered", 3, 0, func(f *fleet) {
			d := f.repliesWithin(time.Second, f.oldFile(1)(home))
			time.Sleep(time.Second)
			end(f.gateways[0])
			time.Sleep(7 * time.Second)
			f.gateways[0].Start()
			f.WaitReady(10*time.Second, f.gateways...)
			f.repliesWithin(20*time.Millisecond, d)
		})
	}
	withFleet(t, "a slow link pins nobody", 2, 1, func(f *fleet) {
		f.Internet.SetFaults(vpntest.Faults{Latency: 100 * time.Millisecond, Site: netip.PrefixFrom(f.last().Addr, 24)})
		f.devices[0] = f.repliesWithin(time.Second, f.atHome(2, vpntest.Symmetric, f.gateways...)())
		time.Sleep(2 * time.Second)
		f.repliesWithin(time.Second, f.devices[0])
		f.wantProxied(0)
	})
	withLongFleet(t, "rolling restart", 3, 0, func(f *fleet) {
		f.homes(3, f.gateways...)
		for _, g := range f.gateways {
			f.suffer(g, unharmed, unharmed, g.Stop)
			g.Start()
			f.WaitReady(10*time.Second, f.gateways...)
		}
		atRest(f.t, f.devices, f.gateways...)
	})
	withVirtual(t, "retries leave from the virtual address", 2, func(f *fleet, holder *nodetest.Gateway) {
		time.Sleep(time.Second)
		for _, d := range f.devices {
			f.Internet.Deafen(d.Addr, true)
		}
		holder.Kill()
		time.Sleep(5 * time.Second)
		seen := tap(f.World)
		time.Sleep(6 * time.Second)
		if slices.ContainsFunc(seen.take(1), func(m vpntest.Datagram) bool { return m.From.Addr() == f.holder().Addr }) {
			f.t.Error("an initiation left from the gateway's own address")
		}
	})
}
