package failover

import (
	"slices"
	"testing"
	"time"

	"gatemesh/internal/testenv"
	"gatemesh/node/nodetest"
)

// byID returns a copy of the gateways, with the lowest ID first.
func byID(gateways []*nodetest.Gateway) []*nodetest.Gateway {
	return slices.SortedFunc(slices.Values(gateways), func(a, b *nodetest.Gateway) int { return nodetest.IDOf(a).Compare(nodetest.IDOf(b)) })
}

// Two of five gateways lose power, and soon afterwards the mesh port of a third is blocked. That gateway keeps its devices.
func TestBlockedMeshPortAfterTwoDeaths(t *testing.T) {
	testenv.SkipUnlessLong(t, "a variant of TestBlockedMeshPort")
	t.Parallel()
	strike := func(f *nodetest.Fleet, blocked *nodetest.Gateway, dead []*nodetest.Gateway) {
		for _, g := range dead {
			g.Disconnect()
		}
		time.Sleep(2 * time.Second)
		f.Net.Cut(f.Sides(blocked))
		time.Sleep(3 * time.Second)
	}
	for name, i := range map[string]int{"it has the lowest ID": 0, "it has the highest ID": 2} {
		run := nodetest.WithLongFleet
		if i == 0 {
			run = nodetest.WithFleet
		}
		run(t, name, 5, 10, func(f *nodetest.Fleet) {
			alive := byID(f.Gateways[:3])
			if len(devicesOf(f, alive[i])) == 0 {
				f.T.Fatal("the gateway has no device")
			}
			f.Suffer(alive[i], nodetest.Unharmed, 2*time.Second, func() { strike(f, alive[i], f.Gateways[3:]) })
			nodetest.AtRest(f.T, f.Devices, alive...)
		})
	}
	withVirtual(t, "it holds the virtual address, and then fails too", 5, func(f *nodetest.Fleet, holder *nodetest.Gateway) {
		strike(f, holder, f.Gateways[3:])
		outlast(f, 3*time.Second, holder.Disconnect)
	})
}

// A gateway loses power just before a partition heals. The other gateways do not wait for it as for a link that is slow to return.
func TestDeathAsPartitionHeals(t *testing.T) {
	testenv.SkipUnlessLong(t, "the core's script death-as-split-heals has this fault")
	t.Parallel()
	for _, before := range []time.Duration{1200, 800, 1500}[:testenv.Size(1, 3)] {
		before *= time.Millisecond
		nodetest.WithFleet(t, before.String(), 3, 6, func(f *nodetest.Fleet) {
			dead := f.Gateways[0]
			limit := before + 1500*time.Millisecond
			f.Suffer(dead, limit, limit, func() {
				f.Split(f.Sides(f.Last()))
				time.Sleep(2 * time.Second)
				dead.Disconnect()
				time.Sleep(before)
				f.Heal()
				time.Sleep(4 * time.Second)
			})
			nodetest.AtRest(f.T, f.Devices, f.Gateways[1:]...)
		})
	}
}

// The holder of the virtual address hears the other gateways, but they do not hear it and take the address.
func TestHolderIsNotHeard(t *testing.T) {
	testenv.SkipUnlessLong(t, "a variant of TestVirtualAddress")
	t.Parallel()
	withVirtual(t, "it yields to the majority", 3, func(f *nodetest.Fleet, holder *nodetest.Gateway) {
		if outlast(f, 2500*time.Millisecond, func() { f.CutOneWay(f.Sides(holder)) }) == holder {
			f.T.Error("the holder that is not heard has kept the address")
		}
	})
}

// A gateway hears devices but no other gateway, while the other gateways hear it. It must not lock their devices out.
func TestGatewayHearsOnlyDevices(t *testing.T) {
	testenv.SkipUnlessLong(t, "the core's script holder-hears-no-gateway has this fault")
	t.Parallel()
	withVirtual(t, "it holds the virtual address", 3, func(f *nodetest.Fleet, holder *nodetest.Gateway) {
		roaming := f.RepliesWithin(150*time.Millisecond, f.OnePeerDevice(7)(nodetest.Toward(nodetest.Virtual)))
		f.Devices = append(f.Devices, roaming)
		f.Suffer(holder, 2500*time.Millisecond, 2500*time.Millisecond, func() {
			deaf, others := f.Sides(holder)
			f.CutOneWay(others, deaf)
			time.Sleep(8 * time.Second)
		})
		outlast(f, time.Second, f.Heal)
	})
}

// The holder of the virtual address loses its mesh port, and later its power. By then the serving gateways of its proxied devices
// have used up their quick re-handshakes.
func TestBlockedHolderDies(t *testing.T) {
	testenv.SkipUnlessLong(t, "the core's script blocked-holder-dies has this fault")
	t.Parallel()
	withVirtual(t, "the re-handshakes start over", 3, func(f *nodetest.Fleet, holder *nodetest.Gateway) {
		outlast(f, 2500*time.Millisecond, func() {
			f.Net.Cut(f.Sides(holder))
			time.Sleep(8500 * time.Millisecond)
			holder.Disconnect()
		})
	})
}
