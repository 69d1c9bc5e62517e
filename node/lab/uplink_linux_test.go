//go:build lab

package lab_test

import (
	"maps"
	"math/rand/v2"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"gatemesh/node/lab/labtest"
)

// TestLabUplink cuts gateways from the host that stock clients ping behind them.
func TestLabUplink(t *testing.T) {
	patient(t)
	lab := newLab(t)
	server := lab.Host("server")
	gws := threeGateways(t, lab)
	probes := []string{server.LAN.String(), server.LAN.String(), netip.AddrPortFrom(server.LAN, labtest.EchoPort).String()}
	for i, g := range gws {
		gws[0].CLI("gateway", "set", g.Name, "--probe", probes[i])
	}
	clients := addClients(t, lab, gws[0], 3)
	connect(t, lab, clients)
	cut := func(some ...*labtest.Gateway) {
		var nodes []*labtest.Node
		for _, g := range some {
			nodes = append(nodes, g.Node)
		}
		lab.Cut(nodes, []*labtest.Node{server.Node})
	}
	waitProbes := func(state string) {
		lab.Eventually(recoverLimit, "all probes are "+state, func() bool {
			return strings.Count(gws[0].CLI("gateway", "list"), "("+state+")") == len(gws)
		})
	}

	// All gateways are cut off alike, so no device gains by a move.
	_, before := servingGateways(t, gws, clients)
	cut(gws...)
	waitProbes("failing")
	lab.Observe(size(time.Second, 10*time.Second))
	lab.Heal()
	waitProbes("answered")
	if _, after := servingGateways(t, gws, clients); !maps.Equal(before, after) {
		t.Error("devices have moved while all gateways failed alike")
	}
	for _, g := range gws {
		if strings.Contains(g.Process.Log(), "devices move to other gateways") {
			t.Errorf("%s has left while all gateways failed alike", g.Name)
		}
	}

	// Only the gateway with the most devices is cut off.
	var gaps labtest.Durations
	for range size(1, 20) {
		counts, _ := servingGateways(t, gws, clients)
		i := slices.Index(counts, slices.Max(counts))
		gaps = append(gaps, longestGap(lab, clients, server.LAN, func() { cut(gws[i]) }))
		lab.Heal()
		for _, probe := range []string{"none", probes[i]} { // resets the hold time, which doubles at each evacuation
			gws[i].CLI("gateway", "set", gws[i].Name, "--probe", probe)
			waitOneCluster(lab, gws)
		}
	}
	t.Logf("from the last answer before the cut to the first after it: %v", gaps)
	lab.Measure(gaps.P(1) <= 3*time.Second, "devices reach the target again within 3 s: %v", gaps)
}

// longestGap returns the longest time for which any client's pings go unanswered after a fault.
func longestGap(lab *labtest.Lab, clients []*labtest.Client, target netip.Addr, fault func()) (longest time.Duration) {
	var pings []*labtest.Ping
	for _, c := range clients {
		p := c.Ping(target, pingEvery)
		lab.Eventually(recoverLimit, c.Name+" reaches the target", func() bool { return len(p.Log().Replies) > 0 })
		pings = append(pings, p)
	}
	lab.Observe(rand.N(time.Second / 2)) // anywhere between two probes
	begin := time.Now()
	fault()
	done := time.Now()
	for i, p := range pings {
		lab.Eventually(recoverLimit, clients[i].Name+" reaches the target again", func() bool {
			_, ok := p.Log().FirstAfter(done)
			return ok
		})
	}
	end := time.Now()
	for _, p := range pings {
		gap, _ := p.Stop().Gap(begin, end)
		longest = max(longest, gap)
	}
	return longest
}
