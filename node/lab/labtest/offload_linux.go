package labtest

import "flag"

var offload = flag.Bool("lab.offload", false, "start every gateway with --flow-offload")

// OffloadInfo is the state of flow offload in `status --json`.
type OffloadInfo struct {
	On                      bool
	Reason                  string
	ShortLeases             string `json:"short_leases"`
	Interfaces              []string
	Flows                   int
	Received, Sent, Dropped uint64
}

// offloadEnv returns what -lab.offload adds to the environment of a gateway.
func offloadEnv() []string {
	if !*offload {
		return nil
	}
	return []string{"GATEMESH_FLOW_OFFLOAD=true"}
}

// countOffloaded records the offloaded packets of a gateway that is about to end. It fails the test if a root gateway
// with a TUN interface has no flow offload.
func (g *Gateway) countOffloaded() {
	var s StatusInfo
	if !*offload || g.Process.Ended() || g.TryJSON(&s, "status") != nil || s.FlowOffload == nil || s.Dataplane != "tun" {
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

// logOffloaded logs how much a lab has shown about flow offload. A lab of short flows offloads nothing. The packets of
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
