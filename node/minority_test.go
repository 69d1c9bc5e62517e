package node_test

import (
	"fmt"
	"net/netip"
	"slices"
	"testing"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/placement"
	"gatemesh/internal/testenv"
	"gatemesh/node"
	"gatemesh/node/nodetest"
	"gatemesh/vpn/vpntest"
)

// devicesOf returns the devices that send to one of the gateways.
func (f *fleet) devicesOf(gateways ...*nodetest.Gateway) []*nodetest.Device {
	return slices.DeleteFunc(slices.Clone(f.devices), func(d *nodetest.Device) bool { return d.At(f.t, gateways...) == nil })
}

// cutTrunks stops or restores the datagrams between a gateway and the others.
func (f *fleet) cutTrunks(g *nodetest.Gateway, cut bool) {
	_, others := f.sides(g)
	for _, o := range others {
		f.Internet.Cut(g.Addr, o, cut)
	}
}

// calledBy runs a fault, and returns how many of the devices have got a datagram from a gateway meanwhile.
func (f *fleet) calledBy(g *nodetest.Gateway, devices []*nodetest.Device, fault func()) int {
	seen, called := tap(f.World), map[netip.Addr]bool{}
	fault()
	for _, m := range seen.take(0) {
		if m.From.Addr() == g.Addr && slices.ContainsFunc(devices, func(d *nodetest.Device) bool { return d.Addr == m.To.Addr() }) {
			called[m.To.Addr()] = true
		}
	}
	return len(called)
}

// The ways in which a firewall blocks the mesh port of a gateway. The WireGuard port stays open.
var meshBlocks = map[string]func(f *fleet, it, others []netip.Addr){
	"both ways": func(f *fleet, it, others []netip.Addr) { f.Net.Cut(it, others) },
	"inbound":   func(f *fleet, it, others []netip.Addr) { f.Net.CutOneWay(others, it) },
	"outbound":  func(f *fleet, it, others []netip.Addr) { f.Net.CutOneWay(it, others) },
}

// While the mesh port of one of four gateways is blocked, the devices of the others get no datagram from it and lose no
// ping. When the other three die, it serves all devices.
func TestBlockedMeshPort(t *testing.T) {
	t.Parallel()
	for role, config := range map[string]func(*node.Config){"active": func(*node.Config) {}, "standby": asStandby} {
		for way, block := range meshBlocks {
			run := withLongFleet
			if role == "standby" && way == "both ways" {
				run = withFleet
			}
			run(t, role+", "+way, 4, testenv.Size(4, 8), func(f *fleet) {
				g, majority := f.last(), f.gateways[:3]
				called := f.calledBy(g, f.devicesOf(majority...), func() {
					f.suffer(g, 2*time.Second, unharmed, func() {
						it, others := f.sides(g)
						block(f, it, others)
						time.Sleep(5 * time.Second)
						if testenv.Long() {
							// Each file names only three gateways, so rebalancing might otherwise use a proxy, which atRest rejects.
							set(f.t, majority[0], cluster.SettingSteeringAddresses, cluster.AnyAddress)
							time.Sleep(295 * time.Second)
						}
					})
				})
				if called > 0 {
					f.t.Errorf("it has called %d devices of the others", called)
				}
				atRest(f.t, f.devices, majority...)
				f.suffer(g, 0, 4*time.Second, func() {
					for _, o := range majority {
						o.Kill()
					}
					time.Sleep(5 * time.Second)
				})
				atRest(f.t, f.devices, g)
			}, config)
		}
	}
}

func TestMinorityLeavesDevicesAlone(t *testing.T) {
	t.Parallel()
	leaves := func(f *fleet, g *nodetest.Gateway, devices []*nodetest.Device, its time.Duration, fault func()) {
		if n := f.calledBy(g, devices, func() { f.suffer(g, its, unharmed, fault) }); n > 0 {
			f.t.Errorf("%s has called %d devices of the others", g.Name, n)
		}
	}
	withFleet(t, "the cable is back before the mesh", 3, 4, func(f *fleet) {
		g := f.last()
		leaves(f, g, f.devicesOf(f.gateways[:2]...), 2*time.Second, func() {
			f.Net.Cut(f.sides(g))
			g.Disconnect()
			time.Sleep(testenv.Size(4*time.Second, 35*time.Second))
			g.Reconnect()
			time.Sleep(testenv.Size(6*time.Second, 90*time.Second))
		})
		atRest(f.t, f.devices, f.gateways[:2]...)
	})
	withFleet(t, "two gateways keep their devices", 2, 4, func(f *fleet) {
		leaves(f, f.last(), f.devicesOf(f.gateways[0]), unharmed, func() {
			f.Net.Cut(f.sides(f.last()))
			time.Sleep(testenv.Size(4*time.Second, 90*time.Second))
			f.heal()
			time.Sleep(4 * time.Second)
		})
		atRest(f.t, f.devices, f.gateways...)
	})
	withLongFleet(t, "a firewall that rejects", 3, 4, func(f *fleet) {
		leaves(f, f.last(), f.devices, 0, func() {
			f.Net.Cut(f.sides(f.last()))
			time.Sleep(2 * time.Second)
			f.Net.Reject(f.gateways[0].Addr)
			f.Net.Reject(f.gateways[1].Addr)
			time.Sleep(20 * time.Second)
		})
	}, asStandby)
	withLongFleet(t, "two of five", 5, 10, func(f *fleet) {
		f.devices = f.devicesOf(f.gateways[:3]...)
		leaves(f, f.last(), f.devices, 0, func() {
			f.Net.Cut(f.sides(f.gateways[3:]...))
			time.Sleep(90 * time.Second)
		})
	})
	withLongFleet(t, "no mesh at all, and a death", 4, 8, func(f *fleet) {
		for _, g := range f.gateways {
			f.Net.Cut(f.sides(g))
		}
		f.suffer(f.last(), 4*time.Second, 4*time.Second, func() {
			time.Sleep(10 * time.Second)
			f.last().Kill()
			time.Sleep(10 * time.Second)
		})
	})
}

// A gateway that reaches the devices, but no other gateway by any way, tries one device and confirms the result
// with a second. It tries again only after a minute.
func TestMinorityTriesOneDevice(t *testing.T) {
	t.Parallel()
	for _, skew := range []time.Duration{0, 10 * time.Second}[:testenv.Size(1, 2)] {
		withFleet(t, fmt.Sprint("clock ahead by ", skew), 3, 4, func(f *fleet) {
			g := f.last()
			try := func(length time.Duration) {
				if n := f.calledBy(g, f.devices, func() { f.suffer(g, 0, time.Second, func() { time.Sleep(length) }) }); n != 2 {
					f.t.Errorf("it has called %d devices", n)
				}
				atRest(f.t, f.devices, f.gateways[:2]...)
			}
			time.AfterFunc(2*time.Second, func() { f.Net.Cut(f.sides(g)); f.cutTrunks(g, true) })
			try(testenv.Size(8*time.Second, 50*time.Second))
			if testenv.Long() {
				try(50 * time.Second)
			}
			f.heal()
			f.WaitReady(15*time.Second, f.gateways...)
			if moves := f.overview(g).Moves; len(moves) > 0 {
				f.t.Errorf("moves: %+v", moves)
			}
		}, asStandby, func(c *node.Config) { c.Now = func() time.Time { return time.Now().Add(skew) } })
	}
}

// The last survivor does not mistake a distant or sleeping device for one that its owner has called back.
func TestLoneSurvivorSendsTestHandshake(t *testing.T) {
	t.Parallel()
	othersFail := func(f *fleet) {
		for _, g := range f.gateways[:2] {
			g.Disconnect()
		}
	}
	withFleet(t, "300 ms of latency", 3, 3, func(f *fleet) {
		f.Internet.SetFaults(vpntest.Faults{Latency: 300 * time.Millisecond, Site: netip.PrefixFrom(f.last().Addr, 24)})
		othersFail(f)
		time.Sleep(8 * time.Second)
		f.Internet.SetFaults(vpntest.Faults{})
		atRest(f.t, f.devices, f.last())
	}, asStandby, answersARP)
	withFleet(t, "the first device falls asleep", 3, 3, func(f *fleet) {
		othersFail(f)
		f.Wait("the trial", 5*time.Second, func() bool { return len(f.devicesOf(f.last())) > 0 })
		asleep := f.devicesOf(f.last())[0]
		f.Internet.Cut(asleep.Addr, f.last().Addr, true)
		time.Sleep(2 * time.Second)
		f.Internet.Cut(asleep.Addr, f.last().Addr, false)
		time.Sleep(7 * time.Second)
		atRest(f.t, f.devices, f.last())
	}, asStandby, answersARP)
	withFleet(t, "only its own quiet device is switched on", 3, 3, func(f *fleet) {
		own := f.devicesOf(f.last())[0]
		for _, d := range f.devicesOf(f.gateways[:2]...) {
			f.Internet.Cut(d.Addr, f.last().Addr, true)
		}
		time.Sleep(2 * time.Second)
		othersFail(f)
		time.Sleep(4 * time.Second)
		if f.Logged("reaches no device and few or no gateways") > 2 { // the other two hear nothing
			f.t.Error("the survivor has isolated itself")
		}
		f.repliesWithin(110*time.Millisecond, own)
	}, answersARP)
}

// Two of five gateways try the same device. Both pass if the other three are dead, and neither does if those live.
func TestTwoGatewaysSendTestHandshakes(t *testing.T) {
	t.Parallel()
	const takenBack = "a device was taken back"
	split := func(f *fleet) (two, three []*nodetest.Gateway) {
		owner := f.devices[0].At(f.t, f.gateways...)
		for _, g := range f.gateways {
			if g != owner && len(two) < 2 {
				two = append(two, g)
			} else {
				three = append(three, g)
			}
		}
		return two, three
	}
	withFleet(t, "the others are dead", 5, 1, func(f *fleet) {
		two, three := split(f)
		_, lost := f.sides(two...)
		f.Net.Cut([]netip.Addr{two[0].Addr}, lost) // the trials begin at different times, so that the device answers both
		time.Sleep(200 * time.Millisecond)
		for _, g := range three {
			g.Disconnect()
		}
		time.Sleep(7 * time.Second)
		if n := f.Logged(takenBack); n > 0 {
			f.t.Errorf("%d trials have failed", n)
		}
		atRest(f.t, f.devices, two...)
	})
	withFleet(t, "the others live", 5, 1, func(f *fleet) {
		two, three := split(f)
		f.suffer(two[0], 0, 2*time.Second, func() {
			f.Net.Cut(f.sides(two...))
			for _, g := range two {
				for _, o := range three {
					f.Internet.Cut(g.Addr, o.Addr, true)
				}
			}
			time.Sleep(7 * time.Second)
		})
		if n := f.Logged(takenBack); n != 2 {
			f.t.Errorf("%d trials have failed, want 2", n)
		}
		atRest(f.t, f.devices, three...)
	})
}

// A gateway that has lost its mesh port does not mute itself while it owns a quiet device that cannot move.
func TestMinorityKeepsNonRoamingDevice(t *testing.T) {
	t.Parallel()
	split := func(f *fleet, known placement.Roaming) {
		f.oldFiles(nodetest.Behind(vpntest.Symmetric))
		pinned := f.wantProxied(2)[0]
		g := f.gateways[0]
		for _, o := range f.gateways[1:] { // their devices return to the proxy
			o.Stop()
			time.Sleep(time.Second)
			o.Start(withoutKey, asStandby)
			f.WaitReady(15*time.Second, f.gateways...)
		}
		atRest(f.t, f.devices, g)
		if row := f.row(pinned); row.Roaming != known || !row.Proxy.IsZero() {
			f.t.Fatalf("the device is not pinned to its owner: %+v", row)
		}
		time.Sleep(2 * time.Second)
		f.Net.Cut(f.sides(g))
		time.Sleep(8 * time.Second)
		if f.Logged("reaches no device and few or no gateways") > 0 {
			f.t.Error("the gateway has isolated itself")
		}
		f.repliesWithin(110*time.Millisecond, pinned)
	}
	withFleet(t, "it has one peer", 3, 0, func(f *fleet) { split(f, placement.RoamingUnknown) })
	withLongFleet(t, "it has failed to follow", 3, 0, func(f *fleet) {
		f.steerToAnyAddress()
		split(f, placement.Filtered)
	})
}
