//go:build lab

package lab_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"gatemesh/node/lab/labtest"
)

// joinThrough starts a cluster at first, which the others join.
func joinThrough(first *labtest.Gateway, others ...*labtest.Gateway) {
	first.Start("--name", first.Name, "--public", first.Public().String())
	first.WaitReady()
	for _, g := range others {
		g.Start("--name", g.Name, "--public", g.Public().String(), "--key", first.Key(), "--join", first.Addr.String())
	}
}

// The network drops frames above 1,414 bytes silently, as a VXLAN does whose hosts have an MTU of 1,500.
func TestLabNarrowMesh(t *testing.T) {
	patient(t)
	lab := newLab(t)
	gws := []*labtest.Gateway{lab.Gateway("gw1"), lab.Gateway("gw2"), lab.Gateway("gw3")}
	lab.DropFramesAbove(1414, nodesOf(gws))
	joinThrough(gws[0], gws[1:]...)
	took := waitOneCluster(lab, gws)
	t.Log("one cluster after", took)
	lab.Measure(took <= 7*time.Second, "one cluster ≤ 7 s: %v", took)
}

// relayBetween reports whether two gateways list each other as alive, with this relay; "" means none.
func relayBetween(a, b *labtest.Gateway, relay string) bool {
	lists := func(g, other *labtest.Gateway) bool {
		return slices.ContainsFunc(g.Gateways(), func(i labtest.GatewayInfo) bool {
			return i.Name == other.Name && i.State == "alive" && i.Protocol != 0 && i.Relay == relay
		})
	}
	return lists(a, b) && lists(b, a)
}

// Two gateways cannot reach each other from the start; then they can; then one way fails; then one is killed.
func TestLabRelay(t *testing.T) {
	patient(t)
	lab := newLab(t)
	gws := []*labtest.Gateway{lab.Gateway("gw1"), lab.Gateway("gw2"), lab.Gateway("gw3")}
	relay, a, b := gws[0], gws[1], gws[2]
	lab.Cut(nodesOf(gws[1:2]), nodesOf(gws[2:]))
	joinThrough(relay, a, b)
	formed := waitOneCluster(lab, gws)
	for _, command := range [][]string{{"gateway", "list"}, {"status"}, {"doctor", "--verbose"}} {
		out, _ := a.TryCLI(command...)
		t.Log("\n" + out)
		if !strings.Contains(out, "alive via gw1") && !strings.Contains(out, "(relayed by gw1)") {
			t.Errorf("%v does not name the relay", command)
		}
	}
	c := newCrowd(lab, a, 9)
	c.up(t, time.Second, pingEvery)
	if _, counts := c.servingGateways(t, gws); counts[2] == 0 {
		t.Errorf("no device was steered through the relay: %v", counts)
	}

	// The path opens, and then fails in one direction.
	all := func(int) bool { return true }
	begin := time.Now()
	lab.Heal()
	direct := lab.Eventually(recoverLimit, "direct", func() bool { return relayBetween(a, b, "") })
	lab.CutOneWay(nodesOf(gws[1:2]), nodesOf(gws[2:]))
	relayed := lab.Eventually(recoverLimit, "relayed", func() bool { return relayBetween(a, b, relay.Name) })
	lab.Observe(2 * time.Second)
	c.waitAnswers(time.Now())
	_, _, lost := c.gaps(begin, time.Now(), all)
	deaths := len(goneLine.FindAllString(a.Process.Log()+b.Process.Log(), -1))

	// A gateway behind the relay is killed.
	killed := b.Kill()
	lab.Observe(time.Second)
	c.waitAnswers(time.Now())
	gaps, _, _ := c.gaps(killed, time.Now(), all)
	c.stop()
	var table labtest.Table
	table.Row("one cluster after", "direct after", "relayed again after", "given up", "pings lost", "silence after the kill")
	table.Row(formed, direct, relayed, deaths, lost, gaps.P(1))
	t.Log(&table)
	lab.Must(deaths == 0, "no gateway is given up: %d", deaths)
	lab.Must(lost == 0, "no ping is lost: %d", lost)
	lab.Measure(gaps.P(1) <= time.Second, "answers within 1 s of the kill: %v", gaps)
}
