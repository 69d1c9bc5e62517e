package node_test

import (
	"slices"
	"testing"
	"time"

	"gatemesh/cluster"
	"gatemesh/internal/testenv"
	"gatemesh/node/nodetest"
)

// byID returns a copy of the gateways, with the lowest ID first.
func byID(gateways []*nodetest.Gateway) []*nodetest.Gateway {
	return slices.SortedFunc(slices.Values(gateways), func(a, b *nodetest.Gateway) int { return meshID(a).Compare(meshID(b)) })
}

// Two of five gateways lose power, and soon afterwards the mesh port of a third is blocked. The remaining two are the larger side.
func TestBlockedMeshPortAfterTwoDeaths(t *testing.T) {
	t.Parallel()
	strike := func(f *fleet, blocked *nodetest.Gateway, dead []*nodetest.Gateway) {
		for _, g := range dead {
			g.Disconnect()
		}
		time.Sleep(2 * time.Second)
		f.Net.Cut(f.sides(blocked))
		time.Sleep(3 * time.Second)
	}
	for name, i := range map[string]int{"it has the lowest ID": 0, "it has the highest ID": 2} {
		run := withLongFleet
		if i == 0 {
			run = withFleet
		}
		run(t, name, 5, 10, func(f *fleet) {
			alive := byID(f.gateways[:3])
			if len(f.devicesOf(alive[i])) == 0 {
				f.t.Fatal("the gateway has no device")
			}
			f.suffer(alive[i], 2*time.Second, 2*time.Second, func() { strike(f, alive[i], f.gateways[3:]) })
			atRest(f.t, f.devices, slices.Delete(alive, i, i+1)...)
		})
	}
	withVirtual(t, "it holds the virtual address, and then fails too", 5, func(f *fleet, holder *nodetest.Gateway) {
		strike(f, holder, f.gateways[3:])
		f.outlast(3*time.Second, holder.Disconnect)
	})
}

// A gateway loses power just before a partition heals. The other gateways do not wait for it as for a link that is slow to return.
func TestDeathAsPartitionHeals(t *testing.T) {
	t.Parallel()
	for _, before := range []time.Duration{1200, 800, 1500}[:testenv.Size(1, 3)] {
		before *= time.Millisecond
		withFleet(t, before.String(), 3, 6, func(f *fleet) {
			dead := f.gateways[0]
			limit := before + 1500*time.Millisecond
			f.suffer(dead, limit, limit, func() {
				f.Net.Cut(f.sides(f.last()))
				f.cutTrunks(f.last(), true)
				time.Sleep(2 * time.Second)
				dead.Disconnect()
				time.Sleep(before)
				f.healAll()
				time.Sleep(4 * time.Second)
			})
			atRest(f.t, f.devices, f.gateways[1:]...)
		})
	}
}

// A gateway that is back in the majority leaves its devices to a gateway whose trunk is back before its link.
func TestLinksReturnOneByOne(t *testing.T) {
	t.Parallel()
	withFleet(t, "the last takes two seconds", 3, 6, func(f *fleet) {
		all := byID(f.gateways) // the others yield to the first
		set(f.t, all[0], cluster.SettingRebalance, "off")
		for _, g := range all {
			f.Net.Cut(f.sides(g))
		}
		stop := steadily(f.devices)
		time.Sleep(2 * time.Second)
		its := f.devicesOf(all[0])
		f.Net.Heal(addrs(all[1].Addr), addrs(all[2].Addr))
		time.Sleep(2500 * time.Millisecond)
		stop()
		if left := f.devicesOf(all[0]); len(its) == 0 || !all[1].Ready(2) || !slices.Equal(left, its) {
			f.t.Errorf("it has %d of %d devices left; the others are linked: %v", len(left), len(its), all[1].Ready(2))
		}
	})
}

// In an even split, the side with the lowest ID takes all devices. When that side dies, the other side also takes back its own devices.
func TestWinnerOfEvenSplitDies(t *testing.T) {
	t.Parallel()
	withFleet(t, "two of four", 4, 8, func(f *fleet) {
		all := byID(f.gateways)
		f.suffer(all[0], 3*time.Second, 3*time.Second, func() {
			f.Net.Cut(f.sides(all[:2]...))
			time.Sleep(3 * time.Second)
			atRest(f.t, f.devices, all[:2]...)
			all[0].Disconnect()
			all[1].Disconnect()
			time.Sleep(4 * time.Second)
		})
	})
}

// The holder of the virtual address hears the other gateways, but they do not hear it and take the address.
func TestHolderIsNotHeard(t *testing.T) {
	t.Parallel()
	withVirtual(t, "it yields to the majority", 3, func(f *fleet, holder *nodetest.Gateway) {
		if f.outlast(2500*time.Millisecond, func() { f.cutOneWay(f.sides(holder)) }) == holder {
			f.t.Error("it has kept the address")
		}
	})
}

// A gateway hears devices but no other gateway, while the other gateways hear it. It must not lock their devices out.
func TestGatewayHearsOnlyDevices(t *testing.T) {
	t.Parallel()
	withVirtual(t, "it holds the virtual address", 3, func(f *fleet, holder *nodetest.Gateway) {
		roaming := f.repliesWithin(150*time.Millisecond, f.oldFile(7)(nodetest.Toward(nodetest.Virtual)))
		f.devices = append(f.devices, roaming)
		f.suffer(holder, 2500*time.Millisecond, 2500*time.Millisecond, func() {
			it, others := f.sides(holder)
			f.cutOneWay(others, it)
			time.Sleep(8 * time.Second)
		})
		f.outlast(time.Second, f.healAll)
	})
}

// The holder of the virtual address loses its mesh port, and later its power. By then the owners of its proxied devices have used up
// their quick re-handshakes.
func TestBlockedHolderDies(t *testing.T) {
	t.Parallel()
	withVirtual(t, "the re-handshakes start over", 3, func(f *fleet, holder *nodetest.Gateway) {
		f.outlast(2500*time.Millisecond, func() {
			f.Net.Cut(f.sides(holder))
			time.Sleep(8500 * time.Millisecond)
			holder.Disconnect()
		})
	})
}
