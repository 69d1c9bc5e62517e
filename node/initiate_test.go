package node_test

import (
	"fmt"
	"net/netip"
	"slices"
	"testing"
	"time"

	"gatemesh/cluster"
	"gatemesh/node"
	"gatemesh/node/api"
	"gatemesh/node/nodetest"
	"gatemesh/vpn/vpntest"
)

// onlyAnswers is a client that knows no gateway, at a fixed port.
func onlyAnswers(_ *nodetest.Device, c *vpntest.ClientConfig) {
	c.Endpoint, c.Keepalive, c.Port = netip.AddrPort{}, 0, 7
}

// changeDevices applies the configuration with other devices.
func (f *fleet) changeDevices(change func([]api.ConfigDevice) []api.ConfigDevice) {
	f.t.Helper()
	c, err := f.last().Config(f.t.Context(), false)
	if err == nil {
		_, err = f.last().ApplyConfig(f.t.Context(), api.ConfigApply{Config: api.Config{Devices: change(c.Devices)}})
	}
	if err != nil {
		f.t.Fatal(err)
	}
	time.Sleep(250 * time.Millisecond)
}

// setCalls gives the first device an endpoint and a keepalive.
func (f *fleet) setCalls(at, keepalive string) {
	f.t.Helper()
	f.changeDevices(func(all []api.ConfigDevice) []api.ConfigDevice {
		all[0].Details = succeeds(api.DetailsOf(map[string]string{"call-at": at, "keepalive": keepalive}))
		return all
	})
}

// wantSent waits, and checks how many messages of a type device 1 was sent since the last check, and that g sent them all.
func (f *fleet) wantSent(seen *tapped, wait time.Duration, kind, n int, g *nodetest.Gateway) {
	f.t.Helper()
	time.Sleep(wait)
	var from []netip.Addr
	for _, d := range seen.take(kind) {
		if d.To.Addr().String() == "10.1.0.1" {
			from = append(from, d.From.Addr())
		}
	}
	if !slices.Equal(from, slices.Repeat([]netip.Addr{g.Addr}, n)) {
		f.t.Errorf("messages of type %d came from %v, want %d from %v", kind, from, n, g.Addr)
	}
}

// calledByName connects a device that only answers, by a call at its name.
func (f *fleet) calledByName() *nodetest.Device {
	d := f.oldFile(1)(onlyAnswers)
	f.Names.Store("branch.test", d.Addr)
	f.setCalls("branch.test:7", "25")
	time.Sleep(15 * time.Second)
	return d
}

func TestOutgoingHandshakes(t *testing.T) {
	t.Parallel()
	const initiation, transport = 1, 4
	withFleet(t, "one gateway calls, and only the owner sends keepalives", 3, 0, func(f *fleet) {
		a, seen := f.gateways[0], tap(f.World)
		d := f.oldFile(1)(onlyAnswers)
		f.setCalls("10.1.0.1:7", "1")
		f.wantSent(seen, 0, initiation, 1, a)
		for _, fault := range []func(){func() {}, func() { a.Drain(f.t.Context(), api.Drain{}) }, func() { d.At(f.t, f.gateways...).Kill() }} {
			fault()
			time.Sleep(5 * time.Second)
			f.repliesWithin(20*time.Millisecond, d)
			seen.take(0)
			f.wantSent(seen, 3500*time.Millisecond, transport, 3, d.At(f.t, f.gateways...))
		}
	})
	withFleet(t, "a keepalive is set and cleared during a session", 1, 1, func(f *fleet) {
		seen := tap(f.World)
		f.setCalls("", "2")
		f.wantSent(seen, 6*time.Second, transport, 3, f.last())
		f.setCalls("", "")
		f.wantSent(seen, 6*time.Second, transport, 0, f.last())
	})
	var tun *vpntest.TUN
	withFleet(t, "without a keepalive: three calls, then one for a packet", 1, 0, func(f *fleet) {
		boot, seen := f.oldFile(1), tap(f.World)
		f.setCalls("10.1.0.1:7", "")
		f.wantSent(seen, 2*time.Minute, initiation, 3, f.last())
		d := boot(onlyAnswers)
		tun.Inject(vpntest.EchoRequest(nodetest.Inner, d.Inner, 1, 1, nil))
		f.wantSent(seen, 50*time.Millisecond, initiation, 1, f.last())
		f.repliesWithin(20*time.Millisecond, d)
	}, func(c *node.Config) { tun = vpntest.NewEchoTUN(0); c.TUN = tun })
	withFleet(t, "a name is looked up for each call; a restart calls at once; disabled is not called", 1, 0, func(f *fleet) {
		d := f.oldFile(1)(onlyAnswers)
		f.setCalls("branch.test:7", "25")
		time.Sleep(10 * time.Second)
		f.Names.Store("branch.test", netip.MustParseAddr("10.1.0.99"))
		time.Sleep(time.Minute)
		f.Names.Store("branch.test", d.Addr)
		time.Sleep(30 * time.Second)
		f.repliesWithin(20*time.Millisecond, d)
		f.last().Kill()
		f.last().Start()
		f.WaitReady(10*time.Second, f.last())
		f.repliesWithin(20*time.Millisecond, d)
		f.changeDevices(func(all []api.ConfigDevice) []api.ConfigDevice { all[0].Enabled = new(bool); return all })
		f.wantSent(tap(f.World), time.Minute, 0, 0, f.last())
	})
	for name, c := range map[string]struct {
		traffic  bool
		gateways int // of two, the first is killed
		limit    time.Duration
	}{
		"with traffic":     {true, 1, 18 * time.Second},
		"quiet":            {false, 1, 210 * time.Second},
		"after a failover": {false, 2, 15 * time.Second},
	} {
		var tun *vpntest.TUN
		withFleet(t, "a name is followed to a new address, "+name, c.gateways, 0, func(f *fleet) {
			d := f.calledByName()
			f.Names.Store("branch.test", netip.MustParseAddr("10.1.0.99"))
			d.Move(netip.MustParseAddr("10.1.0.99"), "")
			seen := tap(f.World)
			if c.gateways > 1 {
				f.gateways[0].Kill()
			} else if c.traffic {
				allowLAN(f.t, f.last())
				tun.Inject(vpntest.EchoRequest(lanAddr, d.Inner, 1, 1, nil))
			}
			f.Wait("a call at the new address", c.limit, func() bool {
				return slices.ContainsFunc(seen.take(initiation), func(g vpntest.Datagram) bool { return g.To.Addr() == d.Addr })
			})
			time.Sleep(100 * time.Millisecond)
			if row := f.row(d); row.Endpoint.Addr() != d.Addr {
				f.t.Errorf("the session is at %v", row.Endpoint)
			}
		}, func(c *node.Config) { tun = vpntest.NewEchoTUN(0); c.TUN = tun })
	}
	withFleet(t, "a wrong name does not keep a device from its last address", 1, 0, func(f *fleet) {
		d := f.calledByName()
		home := d.Addr
		f.Names.Store("branch.test", netip.MustParseAddr("10.1.0.98"))
		d.Move(netip.MustParseAddr("10.1.0.99"), "")
		time.Sleep(4 * time.Minute)
		d.Move(home, "")
		before := f.row(d).Handshake
		f.Wait("a handshake", 35*time.Second, func() bool { return f.row(d).Handshake.After(before) })
	})
	withFleet(t, "a wrong name does not end a successor's handshake at the last address", 2, 0, func(f *fleet) {
		d := f.calledByName()
		home := d.Addr
		f.Names.Store("branch.test", netip.MustParseAddr("10.1.0.98"))
		d.Move(netip.MustParseAddr("10.1.0.99"), "")
		before := f.row(d).Handshake
		f.gateways[0].Kill()
		time.Sleep(40 * time.Second)
		d.Move(home, "")
		f.Wait("a handshake", 6*time.Second, func() bool { return f.row(d).Handshake.After(before) })
	})
	withLongFleet(t, "the last address is given up while a name is wrong", 2, 0, func(f *fleet) {
		d := f.calledByName()
		f.Names.Store("branch.test", netip.MustParseAddr("10.1.0.98"))
		d.Close()
		f.gateways[0].Kill()
		time.Sleep(12 * time.Minute)
		f.wantSent(tap(f.World), 2*time.Minute, initiation, 0, f.last())
	})
	withFleet(t, "a crowd is called in batches", 1, 0, func(f *fleet) {
		const crowd = 200
		seen := tap(f.World)
		f.changeDevices(func(all []api.ConfigDevice) []api.ConfigDevice {
			for i := range crowd {
				_, key := vpntest.NewKey()
				all = append(all, api.ConfigDevice{
					Name: fmt.Sprint("d", i), Key: cluster.KeyString(key),
					Details: api.Details{CallAt: new(fmt.Sprint("10.1.0.1:", i+1))},
				})
			}
			return all
		})
		early := len(seen.take(initiation))
		if early > 150 {
			f.t.Errorf("%d calls in three rounds", early)
		}
		f.wantSent(seen, time.Second, initiation, crowd-early, f.last())
	})
}
