package node_test

import (
	"context"
	"flag"
	"fmt"
	"math/rand/v2"
	"net/netip"
	"slices"
	"testing"
	"time"

	"gatemesh/internal/testenv"
	"gatemesh/node"
	"gatemesh/node/internal/problem"
	"gatemesh/node/nodetest"
)

// answersARP is a host whose own firewall drops what comes in.
func answersARP(c *node.Config) { c.Probe = func(context.Context, []netip.Addr) bool { return true } }

// A gateway that sends but hears nothing leaves the devices of the others alone. Where it cannot know, it tries once and
// their owners re-handshake with them.
func TestDeafGateway(t *testing.T) {
	t.Parallel()
	deaf := func(others, length time.Duration) func(*fleet) {
		return func(f *fleet) {
			f.suffer(f.last(), 2*time.Second, others, func() {
				f.deafen(f.last())
				time.Sleep(length)
				s, _ := f.last().Status(context.Background())
				if !slices.ContainsFunc(s.Problems, problem.GatewayIsolated.Is) {
					f.t.Errorf("status does not say it: %+v", s.Problems)
				}
				if s.Ready {
					f.t.Error("status says ready")
				}
				f.heal()
				time.Sleep(7 * time.Second)
			})
			atRest(f.t, f.devices, f.gateways...)
		}
	}
	withLongFleet(t, "of five", 5, 8, deaf(unharmed, 20*time.Second))
	withFleet(t, "of two", 2, 4, deaf(unharmed, 20*time.Second))
	withLongFleet(t, "idle", 3, 4, deaf(unharmed, 10*time.Second), asStandby)
	withLongFleet(t, "firewall", 3, 6, deaf(time.Second, 70*time.Second), answersARP)
	withLongFleet(t, "firewall, idle", 3, 4, deaf(time.Second, 10*time.Second), answersARP, asStandby)
	withFleet(t, "firewall, of two", 2, 4, deaf(time.Second, 10*time.Second), answersARP)
	withLongFleet(t, "firewall, clock ahead", 3, 2, deaf(time.Second, 5*time.Second), answersARP, asStandby, func(c *node.Config) {
		c.Now = func() time.Time { return time.Now().Add(10 * time.Second) }
	})
}

// A gateway behind its own firewall tries again after a minute. Then too the owners re-handshake with their devices.
func TestDeafGatewayTriesAgain(t *testing.T) {
	t.Parallel()
	deaf := func(f *fleet, g *nodetest.Gateway) {
		f.suffer(g, 2*time.Second, time.Second, func() {
			f.deafen(g)
			time.Sleep(70 * time.Second)
		})
	}
	withFleet(t, "it seems to have exited", 3, 2, func(f *fleet) {
		f.Net.Reject(f.last().Addr)
		deaf(f, f.last())
	}, answersARP, asStandby)
	withLongFleet(t, "the owner has restarted", 3, 2, func(f *fleet) {
		f.deafen(f.last())
		for _, g := range f.gateways[:2] {
			time.Sleep(5 * time.Second)
			g.Stop()
			g.Start(withoutKey)
		}
		deaf(f, f.last())
	}, answersARP, asStandby)
	withFleet(t, "the owner yields", 2, 0, func(f *fleet) {
		g := slices.MinFunc(f.gateways, func(a, b *nodetest.Gateway) int { return meshID(a).Compare(meshID(b)) })
		g.Stop()
		g.Start(withoutKey, answersARP)
		f.WaitReady(15*time.Second, f.gateways...)
		f.devices = connected(f.t, f.World, 2, g)
		deaf(f, g)
	})
}

// The last gateway takes over when all others lose power, with or without devices of its own.
func TestLoneSurvivor(t *testing.T) {
	t.Parallel()
	survive := func(limit time.Duration) func(*fleet) {
		return func(f *fleet) {
			f.suffer(f.last(), unharmed, limit, func() {
				for _, g := range f.gateways[:len(f.gateways)-1] {
					g.Disconnect()
				}
				time.Sleep(6 * time.Second)
			})
			atRest(f.t, f.devices, f.last())
		}
	}
	withFleet(t, "of two", 2, 4, survive(900*time.Millisecond))
	withFleet(t, "of two, idle", 2, 4, survive(900*time.Millisecond), asStandby)
	withFleet(t, "of three", 3, 6, survive(3*time.Second))
	withFleet(t, "of three, idle", 3, 4, survive(3*time.Second), asStandby)
	withFleet(t, "of three, idle of late", 3, 3, func(f *fleet) {
		f.suffer(f.last(), unharmed, unharmed, func() {})
		f.devices = slices.DeleteFunc(f.devices, func(d *nodetest.Device) bool { return d.At(f.t, f.last()) != nil })
		survive(3 * time.Second)(f)
	})
}

// A gateway dies while it is cut off from the others, which never learn what it has claimed.
func TestDeathWhileCutOff(t *testing.T) {
	t.Parallel()
	// Of two, one gets all devices. If that one dies, the other learns it when the split ends, or tries after a minute.
	pair := func(split, limit time.Duration) func(*fleet) {
		return func(f *fleet) {
			f.suffer(f.last(), limit, limit, func() {
				f.Net.Cut(f.sides(f.last()))
				time.Sleep(2 * time.Second)
				f.devices[0].At(f.t, f.gateways...).Kill()
				time.Sleep(split)
				f.heal()
				time.Sleep(5 * time.Second)
			})
		}
	}
	withFleet(t, "of two", 2, 4, pair(500*time.Millisecond, 3*time.Second))
	withFleet(t, "of two, for good", 2, 2, pair(65*time.Second, 61*time.Second))
}

// A gateway that comes back to the network draws no device away from the others.
func TestReturnDisturbsNobody(t *testing.T) {
	t.Parallel()
	withFleet(t, "of three", 3, 6, func(f *fleet) {
		for i, away := range []time.Duration{1500, 2500, 5900, 6100} {
			g := f.gateways[i%3]
			f.suffer(g, time.Second, unharmed, func() {
				g.Disconnect()
				time.Sleep(away * time.Millisecond)
				g.Reconnect()
				time.Sleep(6 * time.Second)
			})
			atRest(f.t, f.devices, f.gateways...)
		}
	})
}

// A successor hears the other gateways but no device. It gives the devices back, and the next successor serves them.
func TestUnansweredClaimIsGivenBack(t *testing.T) {
	t.Parallel()
	withFleet(t, "failover", 3, 4, func(f *fleet) {
		owner, deaf := f.gateways[0], f.gateways[1]
		f.devices = slices.DeleteFunc(f.devices, func(d *nodetest.Device) bool { return d.At(f.t, owner) == nil })
		f.suffer(owner, 8*time.Second, 0, func() {
			f.Internet.Deafen(deaf.Addr, true)
			owner.Kill()
			time.Sleep(20 * time.Second)
		})
	}, asStandby)
}

var splits = flag.Int("node.splits", 1, "histories of TestSplitHistories")

// Splits of every shape and length, some with a death in them, silence no device for more than 3 s.
func TestSplitHistories(t *testing.T) {
	t.Parallel()
	for seed := range uint64(*splits) {
		rnd := rand.New(rand.NewPCG(seed, 12))
		withFleet(t, fmt.Sprint(seed), 3+rnd.IntN(3), 6, func(f *fleet) {
			for i := 0; i < testenv.Size(2, 8) && !f.t.Failed(); i++ {
				f.suffer(f.last(), 3*time.Second, 3*time.Second, func() { f.randomSplit(rnd) })
				atRest(f.t, f.devices, f.gateways...)
			}
		})
	}
}

func (f *fleet) randomSplit(rnd *rand.Rand) {
	pause := func() { time.Sleep(time.Duration(rnd.IntN([]int{1500, 3000, 7000}[rnd.IntN(3)])) * time.Millisecond) }
	order, kind, dies := rnd.Perm(len(f.gateways)), rnd.IntN(6), rnd.IntN(3) == 0
	g := f.gateways[order[0]]
	it, others := f.sides(g)
	f.t.Logf("%s: fault %d of %s (and %s), dies: %v", time.Now().Format("04:05.000"), kind, g.Name, f.gateways[order[1]].Name, dies)
	switch kind {
	case 0:
		f.Net.Cut(it, others)
	case 1:
		f.Net.CutOneWay(it, others)
	case 2:
		f.Net.CutOneWay(others, it)
	case 3:
		f.Net.Cut(f.sides(g, f.gateways[order[1]]))
	case 4:
		f.deafen(g)
	case 5:
		g.Disconnect()
	}
	if pause(); dies {
		f.t.Logf("%s: kill", time.Now().Format("04:05.000"))
		g.Kill()
		pause()
	}
	f.t.Logf("%s: heal", time.Now().Format("04:05.000"))
	f.heal()
	if g.Reconnect(); dies {
		g.Start(withoutKey)
	}
	f.WaitReady(15*time.Second, f.gateways...)
	time.Sleep(2 * time.Second)
}
