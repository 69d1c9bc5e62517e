package session

import (
	"maps"
	"testing"
	"time"

	"gatemesh/cluster"
	"gatemesh/mesh"
	"gatemesh/node/internal/peers"
)

// modelWatch is the half of a model gateway that partition.go and rehandshake.go are. Their decisions are the real ones.
type modelWatch struct {
	partition
	rehandshakes
	device, initiated bool                  // since the last observation
	tried             bool                  // the device was called in this trial
	fell              map[int]time.Duration // when other gateways were marked as down
	exited            map[int]bool
	claim             int // counts takeovers and confirmations
}

func modelTime(d time.Duration) time.Time { return time.Unix(0, 0).Add(d) }

// hears reports whether gateway i receives what the device sends.
func (m *model) hears(i int) bool {
	if m.router != nil {
		m.router.sent[i] = m.now
	}
	ok := m.reach[i] && !m.deaf[i]
	m.gws[i].watch.device = m.gws[i].watch.device || ok
	return ok
}

// cutOff cuts all links of a gateway.
func (m *model) cutOff(a int) {
	m.logf("%d is cut off", a)
	for o := range m.gws {
		if o != a {
			m.cut(a, o, time.Duration(600+m.rnd.IntN(400))*ms)
		}
	}
}

// cutOneWay lets nothing pass from a to b. b gives a up first, and a notices only that.
func (m *model) cutOneWay(a, b int) {
	m.logf("%d does not hear %d", b, a)
	m.cut(a, b, 1200*ms)
	m.after(600*ms, func() {
		if !m.gws[b].linkedTo(a) {
			m.gws[b].fall(a)
		}
	})
}

// deafen lets a gateway receive nothing, while the device still receives from it.
func (m *model) deafen(b int) {
	m.deaf[b] = true
	for a := range m.gws {
		if a != b {
			m.cutOneWay(a, b)
		}
	}
}

func (g *modelGateway) view() (v peers.View) {
	for i, o := range g.m.gws {
		member := mesh.Member{ID: o.node, Key: []byte{1}, Status: mesh.Alive, Linked: g.linkedTo(i), Synced: true}
		if g.fallen[i] {
			member.Status, member.Since, member.Exited = mesh.Failed, modelTime(g.watch.fell[i]), g.watch.exited[i]
		}
		if g.alive[i] || g.fallen[i] {
			v = v.After(modelTime(g.m.now), peers.Observed{Event: mesh.Event{Kind: mesh.Changed, Member: member}})
		}
	}
	return v
}

// assess is Manager.assess, onPartitionState and the re-handshakes of the failover loop.
func (g *modelGateway) assess() {
	w, now := &g.watch, modelTime(g.m.now)
	if !g.up || g.m.naive {
		return
	}
	if w.wantsProbe(now) && !g.m.deaf[g.i] {
		w.network = now
	}
	was := w.state
	if was == testingPeers {
		g.advancePeerTest(now.Sub(w.since))
	}
	w.observe(g.node, g.view(), w.device, w.initiated, now)
	w.device, w.initiated = false, false
	if w.state != was {
		w.tried = false
		g.m.logf("%d has state %d", g.i, w.state)
		if w.state == trying {
			g.m.after(failoverInterval, g.sendRehandshake)
		} else if w.state == isolated && g.ownership == initiating {
			g.transition(none, drop)
		}
	}
	if w.wanted(w.partition, now) && g.current != 0 && !g.paused {
		for range w.due(w.partition, maps.All(map[cluster.Key]time.Duration{modelDevice: g.m.now - g.heard}), now) {
			g.sendRehandshake()
		}
	}
}

// advancePeerTest is Manager.runPeerTest for the one device. The client's endpoint stands for the answer to the second initiation.
func (g *modelGateway) advancePeerTest(age time.Duration) {
	w := &g.watch
	owner, owned := g.table.Owner(modelDevice)
	switch answered := g.ownershipNow() == active; {
	case !w.tried && (!owned || !w.isUnreachable(owner.Owner)):
		w.peerTest = peerTestPassed
	case !w.tried:
		if w.tried = true; g.ownershipNow() == none {
			g.ownership = initiating
		}
		g.initiate()
	case !answered && age >= tryTime:
		w.peerTest = peerTestUnanswered
	case age >= peerTestStay+recheckCount*peerTestStep && g.m.client.endpoint == g.i:
		w.peerTest = peerTestPassed
	case age >= peerTestStay+recheckCount*peerTestStep:
		w.peerTest = peerTestTakenBack
		g.table.Withdraw(modelDevice)
		g.transition(none, drop)
		g.wrote()
	}
}

func (m *model) heartbeat() {
	for _, g := range m.gws {
		g.assess()
	}
	m.after(rehandshakeInterval, m.heartbeat)
}

func (g *modelGateway) sendRehandshake() {
	if g.ownershipNow() == active && g.m.now-g.initiated >= 500*ms {
		g.initiating = 0
		g.initiate()
	}
}

// expireClaim gives the device back unless it answers the takeover that has just begun.
func (g *modelGateway) expireClaim() {
	g.watch.claim++
	boot, claim := g.boot, g.watch.claim
	g.m.after(3*time.Second+claimTimeout, func() {
		if g.up && g.boot == boot && g.watch.claim == claim && g.ownershipNow() == active && !g.m.naive {
			g.m.logf("%d gives the device back", g.i)
			g.table.Withdraw(modelDevice)
			g.ownership = initiating
			g.wrote()
		}
	})
}

// While a gateway stays deaf, or stays dead after it was cut off, the others serve the device. Gateways that believe their
// failure detector strand it, which shows that the model has the fault.
func TestHalfBrokenHistories(t *testing.T) {
	for name, fault := range map[string]func(m *model, g int){
		"deaf": (*model).deafen,
		"death while cut off": func(m *model, g int) {
			m.cutOff(g)
			m.run(time.Duration(m.rnd.IntN(5000)) * ms)
			m.kill(g)
		},
	} {
		stranded := map[bool]int{}
		n := max(*histories/5, 10)
		for seed := range uint64(n) {
			for _, naive := range []bool{false, true} {
				m := newModel(seed, 3+int(seed%3))
				m.naive = naive
				m.run(10 * time.Second)
				fault(m, m.rnd.IntN(len(m.gws)))
				m.run(3 * time.Second)
				m.client.answered = 0
				if m.run(10 * time.Second); m.client.answered < 5 || m.broken != "" {
					stranded[naive]++
				}
			}
		}
		t.Logf("%s: stranded in %d of %d histories; without the precautions in %d", name, stranded[false], n, stranded[true])
		if stranded[false] > 0 || stranded[true] == 0 {
			t.Fail()
		}
	}
}
