//go:build lab

package lab_test

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"gatemesh/node/lab/labtest"
)

// comparedBuilds returns the names of the builds to measure: this build, and the one of -lab.last if that names a program.
func comparedBuilds(t *testing.T) []string {
	if !labtest.Full() {
		t.Skip("runs with -lab.full")
	}
	if *lastRelease == "" {
		return []string{"this"}
	}
	return []string{"this", "last"}
}

// clusterOfBuild starts n gateways of a build in a lab of their own.
func clusterOfBuild(t *testing.T, build string, n int) (*labtest.Lab, []*labtest.Gateway) {
	lab := newLab(t)
	gws := make([]*labtest.Gateway, n)
	for i := range gws {
		gws[i] = lab.Gateway(fmt.Sprint("gw", i+1))
		if build == "last" {
			gws[i].Use(*lastRelease)
		}
	}
	startCluster(lab, gws, func(g *labtest.Gateway) []string { return []string{"--name", g.Name, "--public", g.Public().String()} })
	return lab, gws
}

// idleCost is what the gateways of a cluster have used together.
type idleCost struct {
	at    time.Time
	bytes uint64 // sent and received
	cpu   time.Duration
}

func costOf(gws []*labtest.Gateway) (c idleCost) {
	for _, g := range gws {
		c.bytes += trafficOf(g)
		c.cpu += g.Process.Footprint().CPU
	}
	c.at = time.Now()
	return c
}

// TestLabFlatCost measures the traffic and the CPU time of an idle gateway among 3 and among 16, at the same time.
func TestLabFlatCost(t *testing.T) {
	const settle, window = 12 * time.Second, 30 * time.Second
	for _, build := range comparedBuilds(t) {
		t.Run(build, func(t *testing.T) {
			_, few := clusterOfBuild(t, build, 3)
			lab, many := clusterOfBuild(t, build, 16)
			lab.Observe(settle)
			before := []idleCost{costOf(few), costOf(many)}
			lab.Observe(window)
			var table labtest.Table
			table.Row("gateways", "B/s sent and received", "% of a core")
			var traffic, cpu [2]float64
			for i, gws := range [][]*labtest.Gateway{few, many} {
				is, was := costOf(gws), before[i]
				seconds := is.at.Sub(was.at).Seconds() * float64(len(gws))
				traffic[i] = float64(is.bytes-was.bytes) / seconds
				cpu[i] = 100 * (is.cpu - was.cpu).Seconds() / seconds
				table.Row(len(gws), int(traffic[i]), fmt.Sprintf("%.2f", cpu[i]))
			}
			t.Log(&table)
			if build == "this" {
				lab.Measure(traffic[1] <= 2*traffic[0], "idle traffic among 16, at most 2 × that among 3: %.2f ×", traffic[1]/traffic[0])
				lab.Report(cpu[1] <= 2*cpu[0], "idle CPU among 16, at most 2 × that among 3: %.2f ×", cpu[1]/cpu[0])
			}
		})
	}
}

// TestLabGapsAmongSixteen measures how long clients are cut off when one of 16 gateways is killed or frozen.
func TestLabGapsAmongSixteen(t *testing.T) {
	const rounds = 4
	for _, build := range comparedBuilds(t) {
		t.Run(build, func(t *testing.T) {
			lab, gws := clusterOfBuild(t, build, 16)
			clients := addClients(t, lab, gws[0], 8)
			connect(t, lab, clients)
			var gaps [2]labtest.Durations // after a kill, after a freeze
			for i := range 2 * rounds {
				victim, longest := failBusiest(t, lab, gws, clients, stoppers[i%2])
				gaps[i%2] = append(gaps[i%2], longest)
				if i%2 == 1 { // the victim is only frozen
					gws[victim].Kill()
				}
				gws = slices.Delete(gws, victim, victim+1)
			}
			t.Logf("gaps after a kill: %v; after a freeze: %v", []time.Duration(gaps[0]), []time.Duration(gaps[1]))
		})
	}
}

// stoppers are a kill and a freeze.
var stoppers = [...]func(*labtest.Gateway) time.Time{(*labtest.Gateway).Kill, (*labtest.Gateway).Freeze}

// failBusiest applies a fault to the gateway with the most clients. It returns the index of that gateway, and the longest gap
// of its clients.
func failBusiest(
	t *testing.T, lab *labtest.Lab, gws []*labtest.Gateway, clients []*labtest.Client, fault func(*labtest.Gateway) time.Time,
) (victim int, longest time.Duration) {
	counts, serving := servingGateways(t, gws, clients)
	victim = largest(counts)
	p := startPings(lab, clients)
	lab.Observe(2 * time.Second) // until each gateway watches only three others again
	at := fault(gws[victim])
	p.waitBack(at, func(c *labtest.Client) bool { return serving[c] == victim })
	end := time.Now()
	for c, log := range p.stop() {
		if gap, _ := log.Gap(at, end); serving[clients[c]] == victim {
			longest = max(longest, gap)
		}
	}
	return victim, longest
}

// TestLabGapsAmongFew measures how long clients are cut off when one of three or of five gateways is killed or frozen. With
// -lab.last, the two builds take turns.
func TestLabGapsAmongFew(t *testing.T) {
	builds := comparedBuilds(t)
	for _, n := range []int{3, 5} {
		t.Run(fmt.Sprint("gateways=", n), func(t *testing.T) {
			t.Parallel()
			var all []*gapSeries
			for _, build := range builds {
				s := new(gapSeries)
				s.lab, s.gws = clusterOfBuild(t, build, n)
				s.clients = addClients(t, s.lab, s.gws[0], 4)
				connect(t, s.lab, s.clients)
				all = append(all, s)
			}
			for round := range 9 * len(stoppers) {
				for _, s := range all {
					s.measure(t, round%len(stoppers))
				}
			}
			for i, fault := range []string{"kill", "freeze"} {
				this := all[0].gaps[i]
				last := all[len(all)-1].gaps[i]
				ratio := this.P(.5).Seconds() / last.P(.5).Seconds()
				t.Logf("gaps after a %s: %v; of the last build: %v", fault, []time.Duration(this), []time.Duration(last))
				all[0].lab.Report(ratio <= 1.1, "median gap after a %s, at most 1.1 × that of the last build: %.2f ×", fault, ratio)
			}
		})
	}
}

// gapSeries is a cluster, and the gaps that were measured there.
type gapSeries struct {
	lab     *labtest.Lab
	gws     []*labtest.Gateway
	clients []*labtest.Client
	gaps    [len(stoppers)]labtest.Durations
}

// measure applies one of the stoppers, and then starts the gateway again.
func (s *gapSeries) measure(t *testing.T, stopper int) {
	victim, gap := failBusiest(t, s.lab, s.gws, s.clients, stoppers[stopper])
	s.gaps[stopper] = append(s.gaps[stopper], gap.Round(time.Millisecond))
	g := s.gws[victim]
	g.Kill()
	g.Start()
	g.WaitReady()
	waitOneCluster(s.lab, s.gws)
}
