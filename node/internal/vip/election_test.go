package vip

import (
	"net/netip"
	"testing"
	"time"

	"pgregory.net/rapid"

	"gatemesh/internal/gateway"
	"gatemesh/internal/testenv/seeded"
)

var testAddr = netip.MustParseAddr("192.0.2.100")

// segmentModel is gateways on one segment, their kernels, and a router that believes the last announcement.
type segmentModel struct {
	now      time.Time
	gateways []*modelGateway
	router   *modelGateway
	foreign  bool // a host that is no gateway has the address
	moves    int  // how often the router has changed its destination
}

type modelGateway struct {
	election
	view
	dead, frozen, unplugged bool
	side                    int  // heartbeats pass within a side
	woken                   bool // a step of its election is due
	heard                   map[gateway.ID]time.Time
	inbox                   []Frame
	kernel                  time.Time // until when its kernel has the address
}

func newSegmentModel(macs ...byte) *segmentModel {
	m := &segmentModel{now: time.Unix(1e9, 0)}
	for i, mac := range macs {
		g := &modelGateway{election: election{self: gateway.ID{byte(i + 1)}, mac: MAC{mac}}}
		g.start()
		m.gateways = append(m.gateways, g)
	}
	return m
}

func (g *modelGateway) start() {
	*g = modelGateway{
		election: election{self: g.self, mac: g.mac, own: Claim{Addr: testAddr}},
		side:     g.side,
		view:     view{Fitness: Fitness{Priority: Active}, peers: claims{}},
		heard:    map[gateway.ID]time.Time{},
	}
}

func (g *modelGateway) runs() bool { return !g.dead && !g.frozen }

func (m *segmentModel) run(d time.Duration) {
	for end := m.now.Add(d); m.now.Before(end); m.now = m.now.Add(hurriedStep) {
		for _, g := range m.gateways {
			if g.runs() {
				m.turn(g)
			}
		}
	}
}

func (m *segmentModel) turn(g *modelGateway) {
	for n := range g.peers {
		if m.now.Sub(g.heard[n]) >= 600*time.Millisecond {
			delete(g.peers, n)
			g.woken = true
		}
	}
	if m.now.Sub(g.heartbeat) >= 200*time.Millisecond {
		m.heartbeat(g)
	}
	if !g.woken && len(g.inbox) == 0 && !g.hurried(g.stepped) {
		return
	}
	for _, f := range g.inbox {
		g.hear(f, m.now)
	}
	g.inbox = nil
	g.woken = false
	was := g.own
	do := g.step(g.view, m.now)
	if do.remove {
		g.kernel = time.Time{}
	}
	if do.renew {
		g.kernel = m.now.Add(Lifetime + 250*time.Millisecond)
	}
	if do.announce {
		m.broadcast(g, Announcement)
	}
	if do.probe {
		m.broadcast(g, Probe)
	}
	if g.own != was {
		m.heartbeat(g)
	}
}

func (m *segmentModel) heartbeat(g *modelGateway) {
	g.heartbeat = m.now
	g.woken = true
	for _, o := range m.gateways {
		if o != g && o.side == g.side && o.runs() {
			o.woken = o.woken || o.peers[g.self] != g.own
			o.peers[g.self] = g.own
			o.heard[g.self] = m.now
		}
	}
}

func (m *segmentModel) broadcast(g *modelGateway, kind Kind) {
	if g.unplugged {
		return
	}
	if kind == Announcement && m.router != g {
		m.router = g
		m.moves++
	}
	if kind == Probe && m.foreign {
		g.inbox = append(g.inbox, Frame{Answer, MAC{0xf0}})
	}
	for _, o := range m.gateways {
		if o == g || o.unplugged {
			continue
		}
		o.inbox = append(o.inbox, Frame{kind, g.mac})
		if kind == Probe && o.kernel.After(m.now) {
			g.inbox = append(g.inbox, Frame{Answer, o.mac})
		}
	}
}

// served reports whether the router sends to a holder that runs.
func (m *segmentModel) served() bool {
	return m.router != nil && m.router.runs() && m.router.own.Holds && m.router.kernel.After(m.now)
}

// wantHolder checks that the router sends to the given gateway, that this gateway serves, and how often the address has moved.
func (m *segmentModel) wantHolder(t *testing.T, when string, holder *modelGateway, moves int) {
	t.Helper()
	if !m.served() {
		t.Errorf("%s, the address is not served", when)
	}
	if m.router != holder {
		t.Errorf("%s, the router sends to %v, want %v", when, m.router.mac, holder.mac)
	}
	if m.moves != moves {
		t.Errorf("%s, the address has moved %d times, want %d", when, m.moves, moves)
	}
}

// kernels returns the number of hosts whose kernel has the address.
func (m *segmentModel) kernels() (n int) {
	for _, g := range m.gateways {
		if g.kernel.After(m.now) {
			n++
		}
	}
	return n
}

// After any faults the address settles at one gateway, to which the router sends.
func TestElectionHistories(t *testing.T) {
	seeded.Check(t, func(t *rapid.T) {
		m := newSegmentModel(rapid.Permutation([]byte{1, 2, 3, 4}).Draw(t, "MACs")...)
		settling := time.Second
		for range rapid.IntRange(1, 12).Draw(t, "faults") {
			g := m.gateways[rapid.IntRange(0, 3).Draw(t, "gateway")]
			switch rapid.SampledFrom([]string{"kill", "start", "freeze", "split", "unplug", "role"}).Draw(t, "fault") {
			case "kill":
				g.dead = true
			case "start":
				g.start()
			case "freeze":
				g.frozen = !g.frozen
			case "split":
				g.side = rapid.IntRange(0, 2).Draw(t, "side")
			case "unplug":
				g.unplugged = true
				g.side = 3
				settling = remindInterval // the router may have missed announcements
			case "role":
				g.Priority = Priority(rapid.IntRange(1, 3).Draw(t, "priority"))
			}
			m.run(time.Duration(rapid.IntRange(0, 80).Draw(t, "pause")) * 50 * time.Millisecond)
		}
		alive := false
		for _, g := range m.gateways {
			g.unplugged = false
			alive = alive || g.runs()
		}
		m.run(3 * time.Second)
		if m.kernels() > 1 {
			t.Fatalf("%d hosts have the address after 3 s", m.kernels())
		}
		m.run(settling)
		moves := m.moves
		m.run(4 * time.Second)
		if m.moves != moves {
			t.Fatalf("the address has moved %d times without a fault", m.moves-moves)
		}
		if m.served() != alive {
			t.Fatalf("served() = %v, but a gateway runs: %v", m.served(), alive)
		}
	})
}

// The next in line takes over within a second, and the former holder does not take the address back.
func TestElectionMovesOnce(t *testing.T) {
	for name, c := range map[string]struct {
		fault, mend func(*modelGateway)
		moves       int
	}{
		"kill":     {func(g *modelGateway) { g.dead = true }, (*modelGateway).start, 1},
		"freeze":   {func(g *modelGateway) { g.frozen = true }, func(g *modelGateway) { g.frozen = false }, 1},
		"drain":    {func(g *modelGateway) { g.Priority = Leaving }, func(g *modelGateway) { g.Priority = Active }, 1},
		"isolated": {func(g *modelGateway) { g.Isolated = true }, func(g *modelGateway) { g.Isolated = false }, 1},
		"mesh cut": {func(g *modelGateway) { g.side = 1 }, func(g *modelGateway) { g.side = 0 }, 0},
	} {
		t.Run(name, func(t *testing.T) {
			m := newSegmentModel(1, 2, 3)
			m.run(5 * time.Second)
			m.moves = 0
			c.fault(m.gateways[0])
			m.run(time.Second)
			m.wantHolder(t, "after the fault", m.gateways[c.moves], c.moves)
			c.mend(m.gateways[0])
			m.run(time.Second)
			m.wantHolder(t, "after the repair", m.gateways[c.moves], c.moves)
		})
	}
}

// The announcements of a holder that has just left make it no rival.
func TestFreshHolderDrains(t *testing.T) {
	m := newSegmentModel(1, 2)
	m.run(time.Second)
	term := m.gateways[0].own.Term
	m.gateways[0].Priority = Leaving
	m.run(time.Second)
	if m.gateways[1].own.Term != term+1 {
		t.Errorf("the address was taken %d times, want once", m.gateways[1].own.Term-term)
	}
}

// The heartbeat of a third gateway that knows of the next holder overtakes that holder's own.
func TestNewsByThirdGateway(t *testing.T) {
	m := newSegmentModel(1, 2, 3)
	m.run(5 * time.Second)
	old, next, third := m.gateways[0], m.gateways[1], m.gateways[2]
	old.Priority = Leaving
	old.woken = true
	m.turn(old)
	stale := next.own
	m.turn(next)
	m.turn(third)
	old.peers[next.self] = stale
	m.turn(old)
	if m.router != next {
		t.Error("the holder that leaves took the address back")
	}
}

// A holder that is slow to answer a probe keeps the address, when a former holder thaws and when the mesh is cut.
func TestBusyHolder(t *testing.T) {
	m := newSegmentModel(1, 2)
	former, holder := m.gateways[0], m.gateways[1]
	busy := func(when string, d time.Duration) {
		holder.frozen = true
		m.run(d)
		if former.own.Holds {
			t.Fatal("the address was taken after", when)
		}
		holder.frozen = false
		m.run(time.Second)
	}
	m.run(time.Second)
	former.frozen = true
	m.run(4 * time.Second)
	former.frozen = false
	busy("a thaw", 300*time.Millisecond)

	former.side = 1
	former.Split = true
	former.peers = claims{}
	former.woken = true
	busy("a cut", 100*time.Millisecond)
}

func TestElectionWaitsForForeignHost(t *testing.T) {
	m := newSegmentModel(1, 2)
	m.foreign = true
	m.run(10 * time.Second)
	if m.moves > 0 {
		t.Error("the address was taken from a foreign host")
	}
	m.foreign = false
	m.run(time.Second)
	if !m.served() {
		t.Error("the address is free and was not taken")
	}
}

// A last survivor that hears no device would otherwise never hear the devices that know only the virtual address.
func TestIsolatedGatewayAnswersRepeatedRequest(t *testing.T) {
	m := newSegmentModel(1)
	g := m.gateways[0]
	g.Unsure, g.Isolated = true, true
	for questions := range 3 {
		m.run(time.Second)
		if want := questions == 2; m.served() != want {
			t.Errorf("after %d questions, served() = %v, want %v", questions, m.served(), want)
		}
		g.inbox = append(g.inbox, Frame{Question, MAC{9}})
	}
}

// A holder that cedes gives the address up only if another gateway keeps probing for it.
func TestHolderCedes(t *testing.T) {
	t.Run("no gateway wants the address", func(t *testing.T) {
		m := newSegmentModel(1, 2, 3)
		m.run(5 * time.Second)
		m.moves = 0
		holder := m.gateways[0]
		holder.Cedes = true
		m.gateways[1].dead = true
		m.gateways[2].dead = true
		m.run(3 * time.Second)
		m.broadcast(m.gateways[1], Probe) // as a gateway does when it starts
		m.run(100 * time.Millisecond)
		m.wantHolder(t, "after a single probe", holder, 0)
	})
	t.Run("the mesh is cut", func(t *testing.T) {
		m := newSegmentModel(1, 2, 3)
		m.run(5 * time.Second)
		m.moves = 0
		holder := m.gateways[0]
		holder.Cedes = true
		holder.side = 1
		m.run(2500 * time.Millisecond)
		m.wantHolder(t, "soon after the cut", m.gateways[1], 1)
		m.run(30 * time.Second)
		m.wantHolder(t, "long after the cut", m.gateways[1], 1)
	})
}

// Two gateways hear each other only on the segment. The probes decide who has the address, and then the ranks.
func TestHolderThatCannotSend(t *testing.T) {
	for name, c := range map[string]struct {
		holder, other Fitness
		moves         int
	}{
		"the holder fails":                         {Fitness{Fails: true}, Fitness{}, 1},
		"the holder fails, and ranks higher":       {Fitness{Fails: true}, Fitness{Cedes: true}, 1},
		"the other gateway may not take addresses": {Fitness{Fails: true}, Fitness{Cedes: true, Unsure: true}, 0},
		"the holder works, and ranks higher":       {Fitness{}, Fitness{Cedes: true}, 0},
		"both fail, and the holder ranks higher":   {Fitness{Fails: true}, Fitness{Fails: true, Cedes: true}, 0},
		"both fail, and the holder ranks lower":    {Fitness{Fails: true, Cedes: true}, Fitness{Fails: true}, 1},
		"both fail, and neither is outranked":      {Fitness{Fails: true}, Fitness{Fails: true}, 1},
	} {
		t.Run(name, func(t *testing.T) {
			m := newSegmentModel(1, 2)
			m.run(5 * time.Second)
			m.moves = 0
			m.gateways[0].side = 1
			for i, f := range []Fitness{c.holder, c.other} {
				f.Priority = Active
				f.Split = true
				m.gateways[i].Fitness = f
			}
			m.run(2500 * time.Millisecond)
			m.wantHolder(t, "soon after the cut", m.gateways[c.moves], c.moves)
			m.run(30 * time.Second)
			m.wantHolder(t, "long after the cut", m.gateways[c.moves], c.moves)
		})
	}
}

// A second holder has drawn the router to itself. It gives the address up before the rightful holder has heard of it.
func TestUnnoticedHolderGivesUp(t *testing.T) {
	m := newSegmentModel(1, 2)
	m.run(5 * time.Second)
	former, holder := m.gateways[0], m.gateways[1]
	former.unplugged = true
	former.side = 1
	m.run(5 * time.Second)

	// The former holder is plugged in again, and gets one heartbeat of the holder.
	former.unplugged = false
	m.router = former
	former.peers[holder.self] = holder.own
	former.heard[holder.self] = m.now
	former.woken = true
	m.run(100 * time.Millisecond)
	if former.own.Holds {
		t.Error("the former holder keeps the address")
	}
	if !m.served() {
		t.Error("the router still sends to the former holder")
	}
}
