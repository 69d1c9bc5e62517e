package failover

import (
	"fmt"
	"net/netip"
	"slices"
	"testing"
	"time"

	"gatemesh/cluster/placement"
	"gatemesh/internal/testenv"
	"gatemesh/node"
	"gatemesh/node/nodetest"
	"gatemesh/vpn/vpntest"
)

// devicesOf returns the devices that send to one of the gateways.
func devicesOf(f *nodetest.Fleet, gateways ...*nodetest.Gateway) []*nodetest.Device {
	return slices.DeleteFunc(slices.Clone(f.Devices), func(d *nodetest.Device) bool { return d.At(f.T, gateways...) == nil })
}

// countContacted runs a fault, and returns how many of the devices have got a datagram from a gateway meanwhile.
func countContacted(f *nodetest.Fleet, g *nodetest.Gateway, devices []*nodetest.Device, fault func()) int {
	seen := nodetest.NewTap(f.World)
	called := map[netip.Addr]bool{}
	fault()
	for _, m := range seen.Take(anyType) {
		if m.From.Addr() == g.Addr && slices.ContainsFunc(devices, func(d *nodetest.Device) bool { return d.Addr == m.To.Addr() }) {
			called[m.To.Addr()] = true
		}
	}
	return len(called)
}

// A gateway that reaches the devices, but no other gateway by any way, tries one device and confirms the result
// with a second. It tries again only after a minute.
func TestMinorityTriesOneDevice(t *testing.T) {
	t.Parallel()
	for _, skew := range []time.Duration{0, 10 * time.Second}[:testenv.Size(1, 2)] {
		nodetest.WithFleet(t, fmt.Sprint("clock ahead by ", skew), 3, 4, func(f *nodetest.Fleet) {
			g := f.Last()
			try := func(length time.Duration) {
				if n := countContacted(f, g, f.Devices, func() { f.Suffer(g, 0, time.Second, func() { time.Sleep(length) }) }); n != 2 {
					f.T.Errorf("the gateway has sent to %d devices, want 2", n)
				}
				nodetest.AtRest(f.T, f.Devices, f.Gateways[:2]...)
			}
			time.AfterFunc(2*time.Second, func() { f.Split(f.Sides(g)) })
			try(testenv.Size(8*time.Second, 50*time.Second))
			if testenv.Long() {
				try(50 * time.Second)
			}
			f.Heal()
			f.WaitReady(15*time.Second, f.Gateways...)
			if moves := f.Overview(g).Moves; len(moves) > 0 {
				f.T.Errorf("the overview lists the moves %+v, want none", moves)
			}
		}, nodetest.AsStandby, func(c *node.Config) { c.Now = func() time.Time { return time.Now().Add(skew) } })
	}
}

// The last survivor does not mistake a distant or sleeping device for one that its serving gateway has called back.
func TestLoneSurvivorSendsTestHandshake(t *testing.T) {
	testenv.SkipUnlessLong(t, "a variant of TestLoneSurvivor")
	t.Parallel()
	othersFail := func(f *nodetest.Fleet) {
		for _, g := range f.Gateways[:2] {
			g.Disconnect()
		}
	}
	nodetest.WithFleet(t, "300 ms of latency", 3, 3, func(f *nodetest.Fleet) {
		f.Internet.SetFaults(vpntest.Faults{Latency: 300 * time.Millisecond, Site: netip.PrefixFrom(f.Last().Addr, 24)})
		othersFail(f)
		time.Sleep(8 * time.Second)
		f.Internet.SetFaults(vpntest.Faults{})
		nodetest.AtRest(f.T, f.Devices, f.Last())
	}, nodetest.AsStandby, answersARP)
	nodetest.WithFleet(t, "the first device falls asleep", 3, 3, func(f *nodetest.Fleet) {
		othersFail(f)
		f.Wait("the trial", 5*time.Second, func() bool { return len(devicesOf(f, f.Last())) > 0 })
		asleep := devicesOf(f, f.Last())[0]
		f.Internet.Cut(asleep.Addr, f.Last().Addr, true)
		time.Sleep(2 * time.Second)
		f.Internet.Cut(asleep.Addr, f.Last().Addr, false)
		time.Sleep(7 * time.Second)
		nodetest.AtRest(f.T, f.Devices, f.Last())
	}, nodetest.AsStandby, answersARP)
	nodetest.WithFleet(t, "only its own quiet device is switched on", 3, 3, func(f *nodetest.Fleet) {
		own := devicesOf(f, f.Last())[0]
		for _, d := range devicesOf(f, f.Gateways[:2]...) {
			f.Internet.Cut(d.Addr, f.Last().Addr, true)
		}
		time.Sleep(2 * time.Second)
		othersFail(f)
		time.Sleep(4 * time.Second)
		if f.Logged("reaches no device and few or no gateways") > 2 { // the other two hear nothing
			f.T.Error("the survivor has isolated itself")
		}
		f.RepliesWithin(110*time.Millisecond, own)
	}, answersARP)
}

// Two of five gateways try the same device. Both pass if the other three are dead, and neither does if those live.
func TestTwoGatewaysSendTestHandshakes(t *testing.T) {
	testenv.SkipUnlessLong(t, "a variant of TestMinorityTriesOneDevice")
	t.Parallel()
	const takenBack = "a device was taken back"
	split := func(f *nodetest.Fleet) (two, three []*nodetest.Gateway) {
		serving := f.Devices[0].At(f.T, f.Gateways...)
		for _, g := range f.Gateways {
			if g != serving && len(two) < 2 {
				two = append(two, g)
			} else {
				three = append(three, g)
			}
		}
		return two, three
	}
	nodetest.WithFleet(t, "the others are dead", 5, 1, func(f *nodetest.Fleet) {
		two, three := split(f)
		_, lost := f.Sides(two...)
		f.Split([]netip.Addr{two[0].Addr}, lost) // the trials begin at different times, so that the device answers both
		time.Sleep(200 * time.Millisecond)
		for _, g := range three {
			g.Disconnect()
		}
		time.Sleep(7 * time.Second)
		if n := f.Logged(takenBack); n > 0 {
			f.T.Errorf("%d trials have failed, want none", n)
		}
		nodetest.AtRest(f.T, f.Devices, two...)
	})
	nodetest.WithFleet(t, "the others live", 5, 1, func(f *nodetest.Fleet) {
		two, three := split(f)
		f.Suffer(two[0], 0, 2*time.Second, func() {
			f.Split(f.Sides(two...))
			time.Sleep(7 * time.Second)
		})
		if n := f.Logged(takenBack); n != 2 {
			f.T.Errorf("%d trials have failed, want 2", n)
		}
		nodetest.AtRest(f.T, f.Devices, three...)
	})
}

// A gateway that is cut off from the others does not mute itself while it serves a quiet device that cannot move.
func TestMinorityKeepsNonRoamingDevice(t *testing.T) {
	testenv.SkipUnlessLong(t, "a variant of TestMinorityTriesOneDevice")
	t.Parallel()
	split := func(f *nodetest.Fleet, known placement.Roaming) {
		f.AddOnePeerDevices(nodetest.Behind(vpntest.Symmetric))
		pinned := f.WantProxied(2)[0]
		g := f.Gateways[0]
		for _, o := range f.Gateways[1:] { // their devices return to the proxy
			o.Stop()
			time.Sleep(time.Second)
			o.Start(nodetest.WithoutKey, nodetest.AsStandby)
			f.WaitReady(15*time.Second, f.Gateways...)
		}
		nodetest.AtRest(f.T, f.Devices, g)
		if row := f.Row(pinned); row.Roaming != known || !row.Proxy.IsZero() {
			f.T.Fatalf("the device is not pinned to its serving gateway: %+v", row)
		}
		time.Sleep(2 * time.Second)
		f.Split(f.Sides(g))
		time.Sleep(8 * time.Second)
		if f.Logged("reaches no device and few or no gateways") > 0 {
			f.T.Error("the gateway has isolated itself")
		}
		f.RepliesWithin(110*time.Millisecond, pinned)
	}
	nodetest.WithFleet(t, "it has one peer", 3, 0, func(f *nodetest.Fleet) { split(f, placement.RoamingUnknown) })
	nodetest.WithFleet(t, "it has failed to follow", 3, 0, func(f *nodetest.Fleet) {
		f.SteerToAnyAddress()
		split(f, placement.Filtered)
	})
}
