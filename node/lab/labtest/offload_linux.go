package labtest

import (
	"flag"
	"fmt"
)

var (
	offload = flag.Bool("lab.offload", false, "start every gateway with --flow-offload")
	shards  = flag.Int("lab.shards", 0, "start every gateway with this GOMAXPROCS; 0: the number of processors")
)

// OffloadInfo is the state of flow offload in `status --json`.
type OffloadInfo struct {
	On                      bool
	Reason                  string
	ShortLeases             string `json:"short_leases"`
	Interfaces              []string
	Flows                   int
	Received, Sent, Dropped uint64
}

// flagEnv returns what -lab.offload and -lab.shards add to the environment of a gateway.
func flagEnv() (env []string) {
	if *offload {
		env = append(env, "GATEMESH_FLOW_OFFLOAD=true")
	}
	if *shards > 0 {
		env = append(env, fmt.Sprint("GOMAXPROCS=", *shards))
	}
	return env
}

// countOffloaded records the offloaded packets of a gateway that is about to end. It fails the test if a root gateway
// with a TUN interface has no flow offload.
func (g *Gateway) countOffloaded() {
	if !*offload || g.Process.Ended() {
		return
	}
	var s StatusInfo
	if g.TryJSON(&s, "status") != nil || s.FlowOffload == nil || s.Dataplane != "tun" {
		return
	}
	if !s.FlowOffload.On && g.uid == 0 {
		g.lab.tb.Errorf("%s: flow offload is off: %s", g.Name, s.FlowOffload.Reason)
	}
	if g.lab.offloaded == nil {
		g.lab.offloaded = map[*Process]uint64{}
	}
	g.lab.offloaded[g.Process] = s.FlowOffload.Received + s.FlowOffload.Sent
}

// logOffloaded logs how many packets the lab's gateways have offloaded. A lab of short flows offloads nothing. The packets of
// killed gateways are not counted.
func (l *Lab) logOffloaded() {
	var packets uint64
	for _, n := range l.offloaded {
		packets += n
	}
	if *offload {
		l.tb.Logf("packets were offloaded: %d", packets)
	}
}
