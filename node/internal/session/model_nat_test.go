package session

import (
	"testing"
	"time"

	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
)

// modelRouter makes paths open one way only: the device reaches every gateway, but hears only those that it has lately
// sent to, or has a backup peer for.
type modelRouter struct {
	mappings int // bit i: gateway i
	sent     map[int]time.Duration
	ignored  bool // gateways rank successors as if there were no router
}

func newModelRouter(mappings int) *modelRouter {
	return &modelRouter{mappings: mappings, sent: map[int]time.Duration{}}
}

// letsIn reports whether the device receives what gateway i sends.
func (m *model) letsIn(i int) bool {
	r := m.router
	return m.reach[i] && (r == nil || r.mappings>>i&1 == 1 || m.now-r.sent[i] < 30*time.Second)
}

// passesOn reports whether an initiation goes to the owner. Behind a router it takes the rule that a retry is answered
// where it arrives, unless the owner has confirmed the device since.
func (g *modelGateway) passesOn(owner placement.Session) bool {
	retried := g.passedOn == owner.Epoch
	g.passedOn = owner.Epoch
	return g.m.router == nil || !retried
}

// successors is Manager.successors.
func (g *modelGateway) successors(owner gateway.ID) []gateway.ID {
	r := g.m.router
	return placement.Prefer(placement.Successors(modelDevice, owner, g.weighted()), func(n gateway.ID) bool {
		return r != nil && !r.ignored && r.mappings>>(n[0]-1)&1 == 1
	})
}

// Whichever gateways have a NAT mapping, one of them has the device soon after its owner dies, goes deaf or drains. Gateways
// that ignore the paths are late, which shows that the model has the router.
func TestOneWayHistories(t *testing.T) {
	for name, fault := range map[string]func(*model){
		"killed":  func(m *model) { m.kill(0) },
		"drained": func(m *model) { m.gws[0].drain() },
		"deaf": func(m *model) {
			m.deafen(0)
			m.run(1200 * ms)
		},
	} {
		late := map[bool]int{}
		for mappings := 2; mappings < 1<<5; mappings++ {
			for _, ignored := range []bool{false, true} {
				m := newModel(uint64(mappings), 5)
				m.router = newModelRouter(mappings)
				m.router.ignored = ignored
				m.run(5 * time.Second)
				fault(m)
				if m.run(400 * ms); m.client.endpoint == 0 || m.broken != "" {
					late[ignored]++
				}
			}
		}
		if late[false] > 0 || late[true] == 0 {
			t.Errorf("%s: late in %d histories, want none; with the paths ignored in %d, want some", name, late[false], late[true])
		}
	}
}
