package node_test

import (
	"fmt"
	"net/netip"
	"slices"
	"testing"
	"time"

	"gatemesh/node"
	"gatemesh/node/nodetest"
	"gatemesh/node/testenv"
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
						time.Sleep(testenv.Size(5*time.Second, 5*time.Minute))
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

// A gateway that reaches the devices, but no other gateway by any way, tries one device, and again only after a minute.
func TestMinorityTriesOneDevice(t *testing.T) {
	t.Parallel()
	for _, skew := range []time.Duration{0, 10 * time.Second}[:testenv.Size(1, 2)] {
		withFleet(t, fmt.Sprint("clock ahead by ", skew), 3, 4, func(f *fleet) {
			g := f.last()
			try := func(length time.Duration) {
				if n := f.calledBy(g, f.devices, func() { f.suffer(g, 0, time.Second, func() { time.Sleep(length) }) }); n != 1 {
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
