package node_test

import (
	"fmt"
	"net/netip"
	"slices"
	"testing"
	"time"

	"gatemesh/cluster/placement"
	"gatemesh/node/api"
	"gatemesh/node/nodetest"
	"gatemesh/vpn/vpntest"
)

// atHome enrols device number i and returns what boots it: behind a router, configured for the first gateway, with spare
// peers for some.
func (f *fleet) atHome(i int, nat vpntest.NAT, spares ...*nodetest.Gateway) (boot func() *nodetest.Device) {
	first := f.gateways[0]
	private, e := f.Enrol(first, fmt.Sprintf("d%d", i))
	fixedPort := func(_ *nodetest.Device, c *vpntest.ClientConfig) {
		if nat == vpntest.PortKept { // so that no address gives a reboot away
			c.Port = 4000
		}
	}
	time.Sleep(20 * time.Millisecond)
	return func() *nodetest.Device {
		return f.Connect(i, private, e, first, nodetest.Behind(nat), nodetest.Spares(spares...), fixedPort)
	}
}

// homes connects n devices behind symmetric NATs.
func (f *fleet) homes(n int, spares ...*nodetest.Gateway) {
	for i := range n {
		f.devices = append(f.devices, f.repliesWithin(time.Second, f.atHome(i+1, vpntest.Symmetric, spares...)()))
	}
	time.Sleep(2 * time.Second)
}

func (f *fleet) repliesWithin(limit time.Duration, d *nodetest.Device) *nodetest.Device {
	f.t.Helper()
	if !d.Ping(nodetest.Inner, limit) {
		f.t.Fatalf("%s: no reply within %v", d.Name, limit)
	}
	return d
}

// killUnnoticed kills a gateway, which no device may notice for more than 300 ms.
func (f *fleet) killUnnoticed(g *nodetest.Gateway) {
	f.t.Helper()
	f.suffer(g, 300*time.Millisecond, unharmed, func() {
		g.Kill()
		time.Sleep(4 * time.Second)
	})
}

// callsIn returns how many of the initiations came from gateways.
func callsIn(seen *tapped) int {
	return len(slices.DeleteFunc(seen.take(1), func(d vpntest.Datagram) bool { return d.To.Port() == nodetest.DevicePort }))
}

func TestBackupPeerSteering(t *testing.T) {
	t.Parallel()
	withFleet(t, "a crowd boots at once", 3, 0, func(f *fleet) {
		const n = 18
		var boots []func() *nodetest.Device
		for i := range n {
			boots = append(boots, f.atHome(i+1, []vpntest.NAT{vpntest.Symmetric, vpntest.PortKept}[i%2], f.gateways...))
		}
		seen, count := tap(f.World), map[*nodetest.Gateway]int{}
		for _, boot := range boots {
			f.devices = append(f.devices, boot())
		}
		time.Sleep(20 * time.Millisecond)
		for _, d := range f.devices {
			count[f.repliesWithin(3*time.Millisecond, d).At(f.t, f.gateways...)]++
		}
		for _, g := range f.gateways {
			if count[g] < n/3-2 || count[g] > n/3+2 {
				f.t.Errorf("%s has %d of %d devices", g.Name, count[g], n)
			}
		}
		time.Sleep(3 * time.Second)
		if calls := callsIn(seen); calls > 0 {
			f.t.Errorf("%d calls crossed the devices' own handshakes", calls)
		}
		atRest(f.t, f.devices, f.gateways...)
	})
	for _, mesh := range []time.Duration{0, 2 * time.Millisecond} { // either initiation may reach the target first
		withFleet(t, fmt.Sprint("a symmetric NAT costs no round trip, mesh latency ", mesh), 2, 0, func(f *fleet) {
			const roundTrip = 40 * time.Millisecond
			f.homes(1, f.gateways...)
			boot := f.atHome(2, vpntest.Symmetric, f.gateways...)
			f.Net.Latency(mesh, 0)
			f.Internet.SetFaults(vpntest.Faults{Latency: roundTrip / 2})
			if d := f.repliesWithin(2*roundTrip+roundTrip/4, boot()); d.At(f.t, f.last()) == nil {
				f.t.Error("the second device was not steered")
			}
		})
	}
	withFleet(t, "the NAT mapping opens before the initiation is passed on", 2, 0, func(f *fleet) {
		boots := []func() *nodetest.Device{f.atHome(1, vpntest.Symmetric, f.gateways...), f.atHome(2, vpntest.Symmetric, f.gateways...)}
		f.Net.Latency(20*time.Millisecond, 0)
		f.repliesWithin(50*time.Millisecond, boots[0]())
		d := f.repliesWithin(50*time.Millisecond, boots[1]())
		if d.At(f.t, f.last()) == nil {
			f.t.Error("the second device was not steered")
		}
	})
}

func TestBackupPeerFailover(t *testing.T) {
	t.Parallel()
	withLongFleet(t, "killed, then drained", 3, 0, func(f *fleet) {
		f.homes(3, f.gateways...)
		f.killUnnoticed(f.gateways[0])
		stop := steadily(f.devices)
		out, err := f.gateways[1].Drain(f.t.Context(), api.Drain{})
		time.Sleep(500 * time.Millisecond)
		if lost, _ := stop(); err != nil || out.Left > 0 || lost > 0 {
			f.t.Errorf("drain: %+v, %v, %d pings lost", out, err, lost)
		}
		atRest(f.t, f.devices, f.last())
	})
	withLongFleet(t, "the only successor with a path has restarted", 4, 0, func(f *fleet) {
		a, b := f.gateways[0], f.gateways[1]
		f.homes(1, a, b)
		b.Kill()
		time.Sleep(time.Second)
		b.Start()
		f.WaitReady(15*time.Second, f.gateways...)
		f.killUnnoticed(a)
		atRest(f.t, f.devices, b)
	})
	withFleet(t, "the router forgets after the successor has restarted", 2, 0, func(f *fleet) {
		a, b := f.gateways[0], f.gateways[1]
		f.homes(1, a, b)
		b.Kill()
		time.Sleep(time.Second)
		b.Start()
		f.WaitReady(15*time.Second, f.gateways...)
		time.Sleep(3 * time.Second)
		f.devices[0].Router.Restart()
		time.Sleep(26 * time.Second)
		f.killUnnoticed(a)
	})
	withFleet(t, "the router forgets while the successor restarts", 2, 0, func(f *fleet) {
		a, b := f.gateways[0], f.gateways[1]
		f.homes(1, a, b)
		b.Kill()
		f.devices[0].Router.Restart()
		time.Sleep(time.Second)
		b.Start()
		f.WaitReady(15*time.Second, f.gateways...)
		time.Sleep(26 * time.Second)
		f.killUnnoticed(a)
	})
	withFleet(t, "a drain tries every path", 4, 0, func(f *fleet) {
		f.homes(1, f.gateways...)
		for _, g := range f.gateways[1:3] {
			f.Internet.Cut(f.devices[0].Addr, g.Addr, true)
		}
		stop := steadily(f.devices)
		out, err := f.gateways[0].Drain(f.t.Context(), api.Drain{})
		if stop(); err != nil || out.Left > 0 {
			f.t.Errorf("drain: %+v, %v", out, err)
		}
		atRest(f.t, f.devices, f.last())
	})
	withFleet(t, "the router forgets just before", 2, 0, func(f *fleet) {
		f.homes(1, f.gateways...)
		f.devices[0].Router.Restart()
		f.suffer(f.gateways[0], 25*time.Second, 0, func() { // until the next keepalive
			f.gateways[0].Kill()
			time.Sleep(26 * time.Second)
		})
	})
}

func TestBackupPeerInitiation(t *testing.T) {
	t.Parallel()
	for name, end := range map[string]func(*nodetest.Gateway){"killed": (*nodetest.Gateway).Kill, "lost": (*nodetest.Gateway).Disconnect} {
		for _, n := range []int{2, 3} {
			withFleet(t, fmt.Sprintf("the configured gateway of %d is %s", n, name), n, 0, func(f *fleet) {
				boots := []func() *nodetest.Device{f.atHome(1, vpntest.Symmetric, f.gateways...), f.atHome(2, vpntest.PortKept, f.gateways...)}
				end(f.gateways[0])
				time.Sleep(3 * time.Second)
				seen, owners := tap(f.World), map[*nodetest.Gateway]bool{}
				for _, boot := range slices.Concat(boots, boots) { // the second time, a living owner has dead keys
					d := f.repliesWithin(500*time.Millisecond, boot())
					owners[d.At(f.t, f.gateways...)] = true
					callers := map[netip.AddrPort]bool{}
					time.Sleep(200 * time.Millisecond)
					for _, m := range seen.take(1) {
						if m.To.Addr() == d.Addr {
							callers[m.From] = true
						}
					}
					if len(callers) != 1 {
						f.t.Errorf("%s was called by %v, want one gateway", d.Name, callers)
					}
					d.Close()
				}
				if len(owners) != n-1 {
					f.t.Errorf("%d of %d gateways got a device", len(owners), n-1)
				}
			})
		}
	}
	withLongFleet(t, "rekeys of an idle device call nobody", 2, 0, func(f *fleet) {
		f.homes(2, f.gateways...)
		atRest(f.t, f.devices, f.gateways...) // the cluster's peer gets out of step with the others
		seen := tap(f.World)
		time.Sleep(155 * time.Second)
		if calls := callsIn(seen); calls > 0 {
			f.t.Errorf("%d calls", calls)
		}
		f.killUnnoticed(f.gateways[0])
	})
	withLongFleet(t, "keepalives do not draw devices to a gateway that is cut off", 3, 0, func(f *fleet) {
		f.homes(3, f.gateways...)
		f.suffer(f.last(), 2*time.Second, unharmed, func() {
			f.Net.Cut(f.sides(f.last()))
			time.Sleep(30 * time.Second)
		})
		atRest(f.t, f.devices, f.gateways[:2]...)
	})
	withFleet(t, "two machines with one file behind one router", 2, 0, func(f *fleet) {
		boot, seen := f.atHome(1, vpntest.Symmetric, f.gateways...), tap(f.World)
		first := boot()
		time.Sleep(3 * time.Second)
		silence([]*nodetest.Device{first, boot()}, 65*time.Second)
		wantMarks(f.t, f.gateways, api.UsedTwice)
		if n := len(seen.take(1)); n > 20 {
			f.t.Errorf("%d initiations in a minute", n)
		}
	})
}

// A device restarts with a renewed file, while the paths of its old file still seem open. That it does not follow through such
// a path does not show that its client follows nobody.
func TestStalePathDoesNotPin(t *testing.T) {
	t.Parallel()
	withFleet(t, "behind a symmetric NAT", 2, 0, func(f *fleet) {
		a := f.last() // a standby, which steers the device to the other gateway
		private, file := f.Enrol(a, "anna")
		time.Sleep(time.Second)
		d := f.repliesWithin(6*time.Second, f.Connect(1, private, file, a, nodetest.NewFile, nodetest.Behind(vpntest.Symmetric)))
		time.Sleep(2 * time.Second)
		d.Close()
		succeeds(a.RenewDeviceFile(f.t.Context(), "anna", api.FileOptions{NoBackups: new(true)}))
		d = f.repliesWithin(20*time.Second, f.Connect(2, private, file, a, nodetest.Behind(vpntest.Symmetric)))
		time.Sleep(3 * time.Second)
		if row := f.row(d); row.Proxy.IsZero() || row.Roaming != placement.Filtered {
			f.t.Errorf("want a proxied device behind a router: %+v", row)
		}
	}, asStandby)
}

// A client that follows nobody still runs its old file, and ignores a path that its renewed file lacks. That path is no reason
// to promise that the device survives its proxy.
func TestIgnoredPathIsNoFailover(t *testing.T) {
	t.Parallel()
	withFleet(t, "behind a symmetric NAT", 2, 0, func(f *fleet) {
		a := f.last() // a standby, which steers the device to the other gateway
		private, file := f.Enrol(a, "anna")
		succeeds(a.RenewDeviceFile(f.t.Context(), "anna", api.FileOptions{NoBackups: new(true)}))
		time.Sleep(time.Second)
		d := f.Connect(1, private, file, a, nodetest.NewFile, nodetest.Behind(vpntest.Symmetric), nodetest.Roaming(vpntest.FixedEndpoint))
		f.repliesWithin(20*time.Second, d)
		time.Sleep(5 * time.Second)
		if row := f.row(d); row.Proxy.IsZero() || row.Roaming != placement.Filtered {
			f.t.Fatalf("want a proxied device behind a router: %+v", row)
		}
		f.wantAssessment(false, "would be cut off (anna)")
		if got, err := a.ShowDevice(f.t.Context(), "anna"); err != nil || len(got.Reach.NATMappings) == 0 || !got.Reach.Dependent {
			f.t.Errorf("want a dependent device with a NAT mapping: %+v, %v", got.Reach, err)
		}
	}, asStandby)
}

// A gateway restarts just after a device has got a file that lacks this gateway. The NAT mapping returns only if the device still
// runs its old file.
func TestRestartDoesNotRestoreStaleMapping(t *testing.T) {
	t.Parallel()
	for _, loaded := range []bool{true, false} {
		withFleet(t, fmt.Sprint("new file loaded: ", loaded), 2, 0, func(f *fleet) {
			a, b := f.gateways[0], f.gateways[1]
			private, file := f.Enrol(a, "anna")
			time.Sleep(time.Second)
			d := f.repliesWithin(time.Second, f.Connect(1, private, file, a, nodetest.NewFile, nodetest.Behind(vpntest.Symmetric)))
			time.Sleep(2 * time.Second)
			succeeds(a.RenewDeviceFile(f.t.Context(), "anna", api.FileOptions{NoBackups: new(true)}))
			time.Sleep(time.Second)
			b.Kill()
			if loaded {
				d.Close()
				f.repliesWithin(time.Second, f.Connect(2, private, file, a, nodetest.Behind(vpntest.Symmetric)))
			}
			time.Sleep(time.Second)
			b.Start()
			f.WaitReady(15*time.Second, f.gateways...)
			time.Sleep(3 * time.Second)
			if got, err := a.ShowDevice(f.t.Context(), "anna"); err != nil || slices.Contains(got.Reach.NATMappings, b.Name) == loaded {
				f.t.Errorf("after the restart of %s: %+v, %v", b.Name, got.Reach, err)
			}
		})
	}
}
