//go:build lab

package lab_test

import (
	"flag"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"gatemesh/internal/testenv"
	"gatemesh/node/lab/labtest"
)

func nodesOf(gws []*labtest.Gateway) (nodes []*labtest.Node) {
	for _, g := range gws {
		nodes = append(nodes, g.Node)
	}
	return nodes
}

// TestLabSplit splits six gateways into two groups of three, changes the configuration on both sides, one record on
// both, and reconnects them.
func TestLabSplit(t *testing.T) {
	patient(t)
	lab := newLab(t)
	gws := gatewaysOf(t, lab, 6)
	left, right := gws[:3], gws[3:]
	c := newCrowd(lab, gws[0], size(6, 20))
	c.up(t, time.Second, pingEvery)
	gws[0].CLI("device", "add", "contested")
	lab.Observe(time.Second) // all gateways get the device

	// The split.
	begin := time.Now()
	lab.Cut(nodesOf(left), nodesOf(right))
	seen := lab.Eventually(recoverLimit, "two clusters", func() bool { return sideSees(left) && sideSees(right) })
	left[0].CLI("device", "add", "on-the-left")
	right[0].CLI("device", "add", "on-the-right")
	left[1].CLI("device", "rename", "contested", "left")
	right[1].CLI("device", "rename", "contested", "right")
	lab.Observe(time.Until(begin.Add(size(15*time.Second, 2*time.Minute))))

	// The sides meet again.
	lab.Heal()
	healed := time.Now()
	took := waitOneCluster(lab, gws)
	lab.Eventually(recoverLimit, "the same devices everywhere", func() bool {
		want := enrolled(gws[0])
		for _, g := range gws[1:] {
			if !cmp.Equal(want, enrolled(g)) {
				return false
			}
		}
		return len(want) == len(c.devices)+3
	})
	equal := time.Since(healed)
	lab.Eventually(recoverLimit, "all list the contested change", func() bool {
		for _, g := range gws {
			var conflicts []struct{ Kind, Name, Field, Reason string }
			g.JSON(&conflicts, "cluster", "conflicts")
			if len(conflicts) != 1 || conflicts[0].Kind != "device" || conflicts[0].Field != "name" {
				return false
			}
		}
		return true
	})
	listed := time.Since(healed)
	lab.Observe(5 * time.Second)
	c.waitAnswers(time.Now())
	gaps, _, lost := c.gaps(healed, time.Now(), func(int) bool { return true })
	c.stop()
	var table labtest.Table
	table.Row("apart for", "both sides knew after", "one cluster", "same configuration", "conflict listed", "devices",
		"gap after healing p50", "max", "pings lost")
	table.Row(healed.Sub(begin), seen, took, equal, listed, len(gaps), gaps.P(.5), gaps.P(1), lost)
	t.Log(&table)
	lab.Measure(took <= 10*time.Second, "one cluster ≤ 10 s after healing: %v", took)
	lab.Measure(gaps.P(1) <= time.Second, "no device is silent for more than 1 s after healing: %v", gaps)
}

// sideSees reports whether the gateways of one side see exactly each other.
func sideSees(side []*labtest.Gateway) bool {
	for _, g := range side {
		var s labtest.StatusInfo
		if g.TryJSON(&s, "status") != nil || s.Gateways != len(side) {
			return false
		}
	}
	return true
}

// One gateway receives nothing from another, while a third one reaches both: none is considered down, and no device
// loses a ping.
func TestLabOneWay(t *testing.T) {
	patient(t)
	lab := newLab(t)
	gws := threeGateways(t, lab)
	c := newCrowd(lab, gws[0], 9)
	c.up(t, time.Second, pingEvery)
	lab.Observe(6 * time.Second) // the second handshake of some stock clients
	serving, _ := c.servingGateways(t, gws)
	at := time.Now()
	lab.CutOneWay(nodesOf(gws[:1]), nodesOf(gws[1:2]))
	lab.Observe(size(8*time.Second, time.Minute))
	lab.Heal()
	healed := time.Now()
	lab.Observe(2 * time.Second)
	took := time.Since(healed)
	if !oneCluster(gws) {
		took = waitOneCluster(lab, gws)
	}
	c.waitAnswers(time.Now())
	gaps, _, lost := c.gaps(at, time.Now(), func(int) bool { return true })
	after, _ := c.servingGateways(t, gws)
	c.stop()
	deaths := 0
	for _, g := range gws {
		deaths += len(goneLine.FindAllString(g.Process.Log(), -1))
	}
	moves := 0
	for i := range serving {
		if serving[i] != after[i] {
			moves++
		}
	}
	var table labtest.Table
	table.Row("for", "given up", "devices moved", "longest silence", "pings lost", "one cluster after")
	table.Row(healed.Sub(at), deaths, moves, gaps.P(1), lost, took)
	t.Log(&table)
	if deaths > 0 {
		t.Errorf("%d gateways were given up, want none", deaths)
	}
	if moves > 0 {
		t.Errorf("%d devices moved, want none", moves)
	}
	lab.Must(lost == 0, "0 pings lost: %d", lost)
}

var blockedFor = flag.Duration("lab.blocked", 30*time.Second, "how long TestLabBlockedMeshPort blocks the port")

// blockMesh drops the packets of the mesh at some hooks of a gateway's firewall, until the result is called.
func blockMesh(g *labtest.Gateway, hooks []string) (heal func()) {
	for _, hook := range hooks {
		g.Run("nft", fmt.Sprintf("table inet mesh { chain %[1]s { type filter hook %[1]s priority 0; "+
			"meta l4proto { tcp, udp } th dport %[2]d drop; meta l4proto { tcp, udp } th sport %[2]d drop; }; }", hook, meshPort))
	}
	return func() { g.Run("nft", "delete table inet mesh") }
}

// TestLabBlockedMeshPort blocks the mesh port of one of four gateways. No device moves, and no gateway sends an alert.
// During a second block the others are killed, and the last gateway serves all devices.
func TestLabBlockedMeshPort(t *testing.T) {
	testenv.SkipUnlessLong(t, "TestBlockedMeshPort has it on the fake clock")
	for _, role := range []string{"active", "standby"} {
		for way, hooks := range map[string][]string{"both ways": {"input", "output"}, "inbound": {"input"}} {
			t.Run(role+", "+way, func(t *testing.T) {
				patient(t)
				testBlockedMeshPort(t, role, hooks)
			})
		}
	}
}

func testBlockedMeshPort(t *testing.T, role string, hooks []string) {
	lab := newLab(t)
	gws := gatewaysOf(t, lab, 4)
	blocked := gws[3]
	hook := newWebhook(t, lab, gws[0])
	gws[0].CLI("cluster", "set", "rebalance", "off") // so that only the block moves devices
	if role == "standby" {
		gws[0].CLI("gateway", "set", blocked.Name, "--role", "standby")
	}
	lab.Observe(time.Second)
	c := newCrowd(lab, gws[0], 8)
	c.up(t, time.Second, 2*pingEvery)
	lab.Observe(6 * time.Second) // the second handshake of some stock clients
	serving, _ := c.servingGateways(t, gws)

	// The first block.
	began := time.Now()
	moved := map[int]bool{} // by the device's index
	heal := blockMesh(blocked, hooks)
	for time.Since(began) < *blockedFor {
		lab.Observe(200 * time.Millisecond)
		now, _ := c.servingGateways(t, gws)
		for i := range now {
			if now[i] != serving[i] {
				moved[i] = true
			}
		}
	}
	_, _, lost := c.gaps(began, time.Now(), func(int) bool { return true })
	list := gws[0].CLI("gateway", "list")
	lab.Must(strings.Contains(list, "alive through the trunk"), "gateway list names the trunk: %s", list)
	heal()
	waitOneCluster(lab, gws)
	hook.waitResolved(gws)
	var alerts []string
	for _, a := range hook.alerts() {
		alerts = append(alerts, a.Rule+" "+a.Gateway)
	}
	slices.Sort(alerts)
	lab.Must(len(moved) == 0, "no device moves: %d", len(moved))
	lab.Must(len(alerts) == 0, "no alert: %q", alerts)
	lab.Must(lost == 0, "the devices lose no ping: %d", lost)

	// The second block.
	blockMesh(blocked, hooks)
	lab.Observe(10 * time.Second)
	died := time.Now()
	for _, g := range gws[:3] {
		g.Kill()
	}
	c.waitAnswers(time.Now())
	gaps, _, _ := c.gaps(died, time.Now(), func(int) bool { return true })
	c.stop()
	lab.Measure(gaps.P(1) <= 4*time.Second, "answers within 4 s of the death of the others: %v", gaps)
}
