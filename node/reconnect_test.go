package node_test

import (
	"fmt"
	"net/netip"
	"testing"
	"time"

	"gatemesh/cluster"
	"gatemesh/internal/testenv"
	"gatemesh/node"
	"gatemesh/node/api"
	"gatemesh/node/nodetest"
	"gatemesh/vpn/vpntest"
)

// cutPower kills all gateways at once. It first checks that each has all devices' routes on its disk, because a killed gateway of
// nodetest still saves them.
func (f *fleet) cutPower() {
	f.t.Helper()
	for _, g := range f.gateways {
		store, _ := node.Inside(g.Node)
		if routes := succeeds(store.LastRoutes()); len(routes) != len(f.devices) {
			f.t.Fatalf("%s has stored %d routes of %d", g.Name, len(routes), len(f.devices))
		}
		g.Disconnect()
	}
	for _, g := range f.gateways {
		g.Kill()
		g.Reconnect()
	}
}

// allReplyAfter waits, and checks that all devices are served. A device that had to reconnect by itself would take 15 s.
func (f *fleet) allReplyAfter(wait time.Duration) {
	f.t.Helper()
	time.Sleep(wait)
	for _, d := range f.devices {
		f.repliesWithin(110*time.Millisecond, d)
	}
}

// initiationsTo returns how many initiations went to each address since the last check.
func initiationsTo(seen *tapped) map[netip.Addr]int {
	counts := map[netip.Addr]int{}
	for _, d := range seen.take(1) {
		counts[d.To.Addr()]++
	}
	return counts
}

func TestLoneGatewayContactsItsDevices(t *testing.T) {
	t.Parallel()
	kinds := []nodetest.Option{nodetest.Behind(vpntest.Symmetric), nodetest.Roaming(vpntest.ConnectedSocket)}
	withFleet(t, "after a stop, at the address to which a device has just roamed", 1, 0, func(f *fleet) {
		f.oldFiles(kinds...)
		f.devices[0].Move(netip.MustParseAddr("10.1.0.99"), vpntest.Symmetric)
		f.allReplyAfter(0)
		f.last().Stop()
		f.last().Start()
		f.allReplyAfter(200 * time.Millisecond)
	})
	withFleet(t, "after crashes, of which the first comes soon after the devices have connected", 1, 0, func(f *fleet) {
		f.oldFiles(kinds...)
		time.Sleep(time.Second)
		f.cutPower()
		f.last().Start()
		f.Internet.Down(f.last().Addr, true) // no device is reached in this run
		time.Sleep(8 * time.Second)
		f.cutPower()
		f.last().Start()
		f.allReplyAfter(200 * time.Millisecond)
	})
	withFleet(t, "a device that is off gets 20 initiations, and is not shown as seen", 1, 1, func(f *fleet) {
		d := f.devices[0]
		d.Close()
		f.cutPower()
		seen, stopped := tap(f.World), time.Now()
		time.Sleep(time.Minute)
		f.last().Start()
		time.Sleep(20 * time.Minute)
		if n := initiationsTo(seen)[d.Addr]; n != 20 {
			f.t.Errorf("%d initiations", n)
		}
		if shown := succeeds(f.last().ShowDevice(f.t.Context(), d.Name)); shown.LastHandshake.After(stopped) {
			f.t.Errorf("last handshake at %v, after the stop at %v", shown.LastHandshake, stopped)
		}
	})
	withFleet(t, "not devices that are removed, disabled, expired, or whose session has ended", 1, 5, func(f *fleet) {
		g, ctx := f.last(), f.t.Context()
		f.devices[0].Close()
		time.Sleep(10 * time.Minute)
		noError(f.t, g.RemoveDevice(ctx, "d2"))
		f.changeDevices(func(all []api.ConfigDevice) []api.ConfigDevice {
			all[1].Enabled = new(false)
			all[2].Details = succeeds(api.DetailsOf(map[string]string{"expires": time.Now().Add(time.Minute).UTC().Format(time.RFC3339)}))
			return all
		})
		g.Stop()
		time.Sleep(time.Minute)
		seen := tap(f.World)
		g.Start()
		time.Sleep(10 * time.Second)
		got := initiationsTo(seen)
		if delete(got, g.Addr); len(got) != 1 || got[f.devices[4].Addr] != 1 {
			f.t.Errorf("initiations: %v", got)
		}
	})
	withBalancer(t, "not behind a load balancer", "health-checked", 2, 1, func(f *fleet, _ *balancer) {
		f.cutPower()
		seen := tap(f.World)
		for _, g := range f.gateways {
			g.Start(behindBalancer)
		}
		f.WaitReady(15*time.Second, f.gateways...)
		time.Sleep(2 * time.Second)
		if got := initiationsTo(seen); got[balancerAddr.Addr()] > 0 {
			f.t.Errorf("initiations: %v", got)
		}
		for end := time.Now().Add(20 * time.Second); time.Now().Before(end); time.Sleep(time.Second) {
			f.devices[0].Ping(nodetest.Inner, 100*time.Millisecond) // until the device gives up its keys
		}
		f.allReplyAfter(0)
	})
	withFleet(t, "not after a day", 1, 1, func(f *fleet) {
		f.cutPower()
		f.last().Skew(25 * time.Hour)
		seen := tap(f.World)
		f.last().Start()
		f.wantSent(seen, 10*time.Second, 1, 0, f.last())
	})
	withFleet(t, "a crowd at a limited rate", 1, 0, func(f *fleet) {
		crowd, contacts := testenv.Size(400, 10_000), map[cluster.Key]cluster.Contact{}
		f.changeDevices(func(all []api.ConfigDevice) []api.ConfigDevice {
			for i := range crowd {
				_, key := vpntest.NewKey()
				all = append(all, api.ConfigDevice{Name: fmt.Sprint("d", i), Key: cluster.KeyString(key)})
				at := netip.AddrPortFrom(netip.MustParseAddr("10.1.0.1"), uint16(i+1))
				contacts[key] = cluster.Contact{Route: cluster.LastRoute{Endpoint: at, Entry: meshID(f.last()), Handshake: time.Now()}}
			}
			return all
		})
		store, _ := node.Inside(f.last().Node)
		noError(f.t, store.SaveContacts(f.t.Context(), contacts))
		f.last().Stop()
		seen := tap(f.World)
		f.last().Start()
		time.Sleep(100 * time.Millisecond)
		early := len(seen.take(1))
		if early > 250 {
			f.t.Errorf("%d initiations in 100 ms", early)
		}
		f.wantSent(seen, 5500*time.Millisecond, 1, crowd-early, f.last())
	})
}

func TestClusterContactsItsDevices(t *testing.T) {
	t.Parallel()
	for _, n := range []int{2, 3} {
		withFleet(t, fmt.Sprintf("one of %d does not survive a power cut", n), n, 2*n, func(f *fleet) {
			for i, g := range f.gateways {
				f.devices = append(f.devices, f.Device(100+i, "nat-"+g.Name, g, g, nodetest.NewFile, nodetest.Behind(vpntest.PortKept)))
			}
			f.allReplyAfter(2 * time.Second)
			f.cutPower()
			time.Sleep(time.Minute)
			for _, g := range f.gateways[1:] {
				g.Start()
			}
			f.allReplyAfter(4500 * time.Millisecond)
		})
	}
	withVirtual(t, "from the virtual address, whose holder does not survive", 3, func(f *fleet, holder *nodetest.Gateway) {
		time.Sleep(2 * time.Second)
		f.cutPower()
		for _, g := range f.gateways {
			if g != holder {
				g.Start(nodetest.WithVirtual)
			}
		}
		f.allReplyAfter(5 * time.Second)
	})
}

// A gateway that starts leaves the devices of running gateways alone, even if it cannot link to these gateways.
func TestStartTakesNoDevices(t *testing.T) {
	t.Parallel()
	restart := func(name string, limit int, cut func(f *fleet, it, others []netip.Addr)) {
		withFleet(t, name, 3, 9, func(f *fleet) {
			set(f.t, f.gateways[0], cluster.SettingRebalance, "off") // rebalancing would give the gateway devices later
			g, silence := f.last(), 300*time.Millisecond+time.Duration(limit)*time.Second/2
			var seen *tapped
			f.suffer(g, silence, silence, func() {
				g.Kill()
				time.Sleep(5 * time.Second)
				seen = tap(f.World)
				it, others := f.sides(g)
				cut(f, it, others)
				g.Start()
				time.Sleep(testenv.Size(14*time.Second, 7*time.Minute))
			})
			contacted := map[netip.Addr]bool{}
			for _, d := range seen.take(1) {
				if d.From.Addr() == g.Addr && netip.MustParsePrefix("10.1.0.0/16").Contains(d.To.Addr()) {
					contacted[d.To.Addr()] = true
				}
			}
			if len(contacted) > limit {
				f.t.Errorf("contacted %v, want at most %d devices", contacted, limit)
			}
		})
	}
	restart("linked", 0, func(*fleet, []netip.Addr, []netip.Addr) {})
	restart("the mesh port is blocked", 0, func(f *fleet, it, others []netip.Addr) { f.Net.Cut(it, others) })
	restart("the trunks are cut too, so only a test shows that the others run", 4, func(f *fleet, it, others []netip.Addr) {
		f.Net.Cut(it, others)
		for _, other := range others {
			f.Internet.Cut(it[0], other, true)
		}
	})
}
