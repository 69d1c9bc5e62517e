package node_test

import (
	"slices"
	"testing"
	"time"

	"gatemesh/internal/testenv"
	"gatemesh/node/nodetest"
	"gatemesh/vpn/vpntest"
)

// withVirtual runs a subtest with gateways that share a virtual address, and devices of each kind that can reach nothing else.
func withVirtual(t *testing.T, name string, gateways int, test func(f *fleet, holder *nodetest.Gateway)) {
	withFleet(t, name, 1, 0, func(f *fleet) {
		for i := 1; i < gateways; i++ {
			f.gateways = append(f.gateways, f.Gateway(i+1, string(rune('a'+i))))
			f.last().Start(nodetest.WithVirtual)
		}
		f.WaitReady(15*time.Second, f.gateways...)
		for i, kind := range slices.Repeat([]nodetest.Option{
			nodetest.Behind(vpntest.Symmetric), nodetest.Roaming(vpntest.FixedEndpoint), nodetest.Roaming(vpntest.ConnectedSocket),
		}, 2) {
			f.devices = append(f.devices, f.repliesWithin(150*time.Millisecond, f.oldFile(i+1)(kind, nodetest.Toward(nodetest.Virtual))))
		}
		test(f, f.holder())
	}, nodetest.WithVirtual)
}

func (f *fleet) holder() *nodetest.Gateway {
	f.t.Helper()
	have := slices.DeleteFunc(slices.Clone(f.gateways), func(g *nodetest.Gateway) bool { return !g.HasVirtual() })
	if len(have) != 1 {
		f.t.Fatalf("%d gateways have the virtual address", len(have))
	}
	return have[0]
}

// outlast runs a fault, and returns the only holder 3 s later. No device may be silent for longer than limit.
func (f *fleet) outlast(limit time.Duration, fault func()) *nodetest.Gateway {
	f.t.Helper()
	f.suffer(f.last(), limit, limit, func() { fault(); time.Sleep(3 * time.Second) })
	return f.holder()
}

func TestVirtualAddress(t *testing.T) {
	t.Parallel()
	const unnoticed = 150 * time.Millisecond
	withVirtual(t, "killed", 3, func(f *fleet, holder *nodetest.Gateway) {
		next := f.outlast(300*time.Millisecond, holder.Kill)
		if f.outlast(unnoticed, func() { holder.Start(nodetest.WithVirtual) }) != next {
			f.t.Error("a gateway that returned took the address back")
		}
		f.outlast(300*time.Millisecond, next.Kill)
	})
	if testenv.Long() {
		withVirtual(t, "killed with the gateway that has the keys", 3, func(f *fleet, holder *nodetest.Gateway) {
			s, _ := holder.Status(f.t.Context())
			next := f.gateways[s.Virtual[0].Next[0][0]-'a']
			f.outlast(1500*time.Millisecond, func() { holder.Kill(); next.Kill() })
		})
	}
	if testenv.Long() {
		withVirtual(t, "killed while devices are silent", 3, func(f *fleet, holder *nodetest.Gateway) {
			time.Sleep(time.Second)
			seen := tap(f.World)
			holder.Kill()
			time.Sleep(500 * time.Millisecond)
			sent := seen.take(4)
			for _, d := range f.devices {
				if !slices.ContainsFunc(sent, func(m vpntest.Datagram) bool { return m.From.Addr() == nodetest.Virtual && m.To.Addr() == d.Addr }) {
					f.t.Errorf("%s got nothing from the virtual address", d.Name)
				}
			}
		})
		withVirtual(t, "stopped", 3, func(f *fleet, holder *nodetest.Gateway) {
			f.Net.Latency(15*time.Millisecond, 0)                                    // datagrams between gateways overtake the mesh
			stop := steadily(append(slices.Repeat(f.devices[:1], 15), f.devices...)) // one is busier than unknown senders may be
			time.Sleep(200 * time.Millisecond)
			holder.Stop()
			time.Sleep(500 * time.Millisecond)
			if lost, _ := stop(); lost > 0 || f.holder() == holder {
				f.t.Errorf("%d pings lost; %s holds the address", lost, f.holder().Name)
			}
		})
	}
	withVirtual(t, "unplugged", 2, func(f *fleet, holder *nodetest.Gateway) {
		if f.outlast(1500*time.Millisecond, holder.Disconnect) != f.outlast(unnoticed, holder.Reconnect) {
			f.t.Error("a gateway that returned took the address back")
		}
	})
	if testenv.Long() {
		withVirtual(t, "deaf", 3, func(f *fleet, holder *nodetest.Gateway) {
			f.outlast(2500*time.Millisecond, func() { f.deafen(holder) })
		})
	}
	withVirtual(t, "another is deaf", 2, func(f *fleet, holder *nodetest.Gateway) {
		f.outlast(2500*time.Millisecond, func() { f.deafen(f.last()) })
	})
	withVirtual(t, "stopped while the mesh overtakes datagrams", 2, func(f *fleet, holder *nodetest.Gateway) {
		f.Internet.SetFaults(vpntest.Faults{Latency: 30 * time.Millisecond})
		stop := steadily(f.devices)
		time.Sleep(200 * time.Millisecond)
		holder.Stop()
		if lost, _ := stop(); lost > 0 {
			f.t.Errorf("%d pings lost", lost)
		}
	})
	if testenv.Long() {
		withVirtual(t, "mesh cut briefly", 3, func(f *fleet, holder *nodetest.Gateway) {
			f.devices = slices.DeleteFunc(f.devices, func(d *nodetest.Device) bool { return !f.row(d).Proxy.IsZero() })
			f.outlast(unnoticed, func() { f.Net.Cut(f.sides(holder)); time.Sleep(time.Second); f.heal() })
		})
	}
	withVirtual(t, "channels cut", 2, func(f *fleet, holder *nodetest.Gateway) {
		f.outlast(9*time.Second, func() { f.Internet.Cut(holder.Addr, f.last().Addr, true); time.Sleep(7 * time.Second) })
	})
	withVirtual(t, "mesh cut", 3, func(f *fleet, holder *nodetest.Gateway) {
		if f.outlast(1500*time.Millisecond, func() { f.Net.Cut(f.sides(holder)) }) != holder || f.outlast(time.Second, f.heal) != holder {
			f.t.Error("the address moved")
		}
	})
}
