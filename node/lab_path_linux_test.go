package node_test

import (
	"testing"
	"time"

	"gatemesh/node/labtest"
)

// joinThrough starts a cluster at first, which the others join.
func joinThrough(first *labtest.Gateway, others ...*labtest.Gateway) {
	first.Start("--name", first.Name, "--public", first.Public().String())
	first.WaitReady()
	for _, g := range others {
		g.Start("--name", g.Name, "--public", g.Public().String(), "--key", first.Key(), "--join", first.Addr.String())
	}
}

// The network drops frames above 1,414 bytes without a word, as a VXLAN does whose hosts have an MTU of 1,500.
func TestLabNarrowMesh(t *testing.T) {
	patient(t)
	lab := newLab(t)
	gws := []*labtest.Gateway{lab.Gateway("gw1"), lab.Gateway("gw2"), lab.Gateway("gw3")}
	lab.DropFramesAbove(1414, nodesOf(gws))
	joinThrough(gws[0], gws[1:]...)
	took := waitOneCluster(lab, gws)
	t.Log("one cluster after", took)
	lab.Require(took <= 7*time.Second, "one cluster ≤ 7 s: %v", took)
}
