package placement

import (
	"container/heap"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/internal/testenv"
)

// simulation runs gateways that place devices with Placer and PeerLoad, on a clock of its own. Reports are made every
// 200 ms and arrive late. A device that is sent elsewhere counts there after the redirect.
type simulation struct {
	rnd       *rand.Rand
	gateways  []*simGateway
	now       time.Duration
	events    eventQueue
	order     int
	redirects int
	arrivals  int
	delay     func(*rand.Rand) time.Duration // of a report; nil: reports are never delivered
	paths     func() []gateway.ID            // that a new device holds open; nil: every gateway reaches it
	unreached int                            // devices sent to a gateway without a path
	policy    string
	groups    func(entry int) []Group // for Criteria.Groups; nil: none
}

type simGateway struct {
	node      gateway.ID
	placer    *Placer
	capacity  int
	sessions  int
	answering int      // devices that were sent here and have not confirmed
	counted   []uint64 // devices taken from each peer
	peerLoads []PeerLoad
	sent      []time.Duration // when the last report reaches each peer
}

type event struct {
	at    time.Duration
	order int
	do    func()
}

type eventQueue []event

func (q eventQueue) Len() int { return len(q) }
func (q eventQueue) Less(i, j int) bool {
	return q[i].at < q[j].at || (q[i].at == q[j].at && q[i].order < q[j].order)
}
func (q eventQueue) Swap(i, j int) { q[i], q[j] = q[j], q[i] }
func (q *eventQueue) Push(x any)   { *q = append(*q, x.(event)) }
func (q *eventQueue) Pop() any {
	e := (*q)[len(*q)-1]
	*q = (*q)[:len(*q)-1]
	return e
}

func simulate(seed uint64, capacities ...int) *simulation {
	s := &simulation{
		rnd: rand.New(rand.NewPCG(seed, 3)),
		delay: func(r *rand.Rand) time.Duration {
			return 200*time.Millisecond + time.Duration(r.Int64N(int64(800*time.Millisecond)))
		},
	}
	for i, c := range capacities {
		s.gateways = append(s.gateways, &simGateway{
			node:      testNode(i),
			placer:    NewPlacer(testNode(i)),
			capacity:  c,
			counted:   make([]uint64, len(capacities)),
			peerLoads: make([]PeerLoad, len(capacities)),
			sent:      make([]time.Duration, len(capacities)),
		})
	}
	return s
}

func equalGateways(n, capacity int) []int { return slices.Repeat([]int{capacity}, n) }

func (s *simulation) at(d time.Duration, do func()) {
	s.order++
	heap.Push(&s.events, event{d, s.order, do})
}

// wall returns a time for PeerLoad, which must not be zero.
func (s *simulation) wall() time.Time { return wallStart.Add(s.now) }

// report schedules the load reports of all gateways, up to the given time.
func (s *simulation) report(until time.Duration) {
	for i := range s.gateways {
		for at := time.Duration(s.rnd.Int64N(int64(200 * time.Millisecond))); at < until; at += 200 * time.Millisecond {
			s.at(at, func() { s.send(i) })
		}
	}
}

// send sends a load report of gateway i to all its peers.
func (s *simulation) send(i int) {
	if s.delay == nil {
		return
	}
	g := s.gateways[i]
	for j, peer := range s.gateways {
		if i == j {
			continue
		}
		made := s.wall()
		sessions := g.sessions
		counted := g.counted[j]
		load := g.sessions + g.answering
		// A stream delivers in order.
		g.sent[j] = max(g.sent[j], s.now+s.delay(s.rnd))
		s.at(g.sent[j], func() {
			peer.peerLoads[i].Report(made, sessions, counted)
			peer.peerLoads[i].SetTotal(made, load)
		})
	}
}

// arrive lets a device send its handshake to a gateway.
func (s *simulation) arrive(at time.Duration, entry int) {
	s.at(at, func() {
		s.arrivals++
		g := s.gateways[entry]
		own := Load{Node: g.node, Sessions: g.sessions + g.answering, Capacity: g.capacity}
		var peers []Load
		for i, p := range s.gateways {
			if i != entry {
				peers = append(peers, g.peerLoads[i].Load(p.node, p.capacity, false, s.wall()))
			}
		}
		reaches := func(gateway.ID) bool { return true }
		if s.paths != nil {
			open := s.paths()
			reaches = func(n gateway.ID) bool { return slices.Contains(open, n) }
		}
		criteria := Criteria{Policy: s.policy, Reaches: reaches}
		if s.groups != nil {
			criteria.Groups = s.groups(entry)
		}
		target, here := g.placer.Place(criteria, own, peers, s.rnd)
		if here {
			g.sessions++
			return
		}
		s.redirects++
		if !reaches(target) {
			s.unreached++
		}
		i := slices.IndexFunc(s.gateways, func(p *simGateway) bool { return p.node == target })
		g.peerLoads[i].Sent(s.wall())
		if s.rnd.IntN(100) == 0 {
			return // it never appears there
		}
		late := 30*time.Millisecond + time.Duration(s.rnd.Int64N(int64(120*time.Millisecond)))
		s.at(s.now+late/10, func() {
			s.gateways[i].answering++
			s.gateways[i].peerLoads[entry].SetTotal(s.wall(), own.Sessions)
		})
		s.at(s.now+late, func() {
			s.gateways[i].answering--
			s.gateways[i].sessions++
			s.gateways[i].counted[entry]++
		})
	})
}

func (s *simulation) run() {
	for s.events.Len() > 0 {
		e := heap.Pop(&s.events).(event)
		s.now = e.at
		e.do()
	}
}

// imbalance returns the maximum load relative to the mean, and the share of redirected devices.
func (s *simulation) imbalance() (ratio, redirects float64) {
	var most, sessions, capacity float64
	for _, g := range s.gateways {
		most = max(most, float64(g.sessions)/float64(g.capacity))
		sessions += float64(g.sessions)
		capacity += float64(g.capacity)
	}
	return most / (sessions / capacity), float64(s.redirects) / float64(max(s.arrivals, 1))
}

// TestPlacement holds the placement rule to the figures by which it was chosen.
func TestPlacement(t *testing.T) {
	const second = time.Second
	for _, sc := range []struct {
		name       string
		capacities []int
		setup      func(*simulation) // may be nil
		devices    int
		span       time.Duration // in which the devices arrive, evenly spaced
		entries    int           // number of gateways to which they send, at random; 0: the first, without a draw

		// Limits for the mean of all seeds; see simulation.imbalance.
		maxRatio, maxRedirects float64
	}{
		{
			name:       "9 devices one by one at one gateway",
			capacities: equalGateways(3, 1024),
			devices:    9, span: 18 * second,
			maxRatio: 1.05, maxRedirects: 1,
		},
		{
			name:       "60 devices in 10 s at one gateway",
			capacities: equalGateways(3, 1024),
			devices:    60, span: 10 * second, entries: 1,
			maxRatio: 1.05, maxRedirects: 1,
		},
		{
			name:       "60 devices in 1 s at one gateway",
			capacities: equalGateways(3, 1024),
			devices:    60, span: second, entries: 1,
			maxRatio: 1.05, maxRedirects: 1,
		},
		{
			name:       "1,000 devices in 1 s at three entries",
			capacities: equalGateways(3, 1024),
			devices:    1000, span: second, entries: 3,
			maxRatio: 1.05, maxRedirects: 1,
		},
		{
			name:       "1,000 devices in 1 s at one gateway",
			capacities: equalGateways(3, 1024),
			devices:    1000, span: second, entries: 1,
			maxRatio: 1.05, maxRedirects: 1,
		},
		{
			name:       "a power cut: 10,000 in 2 s at three entries",
			capacities: equalGateways(3, 8192),
			setup:      func(s *simulation) { s.delay = func(*rand.Rand) time.Duration { return 5 * time.Millisecond } },
			devices:    10_000, span: 2 * second, entries: 3,
			maxRatio: 1.03, maxRedirects: 0.3,
		},
		{
			name:       "16 gateways, 10 s, everywhere",
			capacities: equalGateways(16, 1024),
			devices:    10_000, span: 10 * second, entries: 16,
			maxRatio: 1.05, maxRedirects: 0.45,
		},
		{
			name:       "16 gateways, 10 s, one gateway",
			capacities: equalGateways(16, 1024),
			devices:    10_000, span: 10 * second, entries: 1,
			maxRatio: 1.10, maxRedirects: 1,
		},
		{
			name:       "a 16th gateway that is empty",
			capacities: equalGateways(16, 4096),
			setup: func(s *simulation) {
				for _, g := range s.gateways[:15] {
					g.sessions = 600
				}
			},
			devices: 10_000, span: 10 * second, entries: 16,
			maxRatio: 1.05, maxRedirects: 0.45,
		},
		{
			name:       "4 of 16 with four times the capacity",
			capacities: append(equalGateways(12, 1024), equalGateways(4, 4096)...),
			devices:    10_000, span: 10 * second, entries: 16,
			maxRatio: 1.08, maxRedirects: 0.7,
		},
		{
			name:       "16 gateways, a reconnect burst of 1 s at 4 entries",
			capacities: equalGateways(16, 1024),
			devices:    10_000, span: second, entries: 4,
			maxRatio: 1.20, maxRedirects: 1,
		},
		{
			name:       "16 gateways, no report ever comes",
			capacities: equalGateways(16, 1024),
			setup:      func(s *simulation) { s.delay = nil },
			devices:    10_000, span: 10 * second, entries: 16,
			maxRatio: 1.12, maxRedirects: 0,
		},
	} {
		t.Run(sc.name, func(t *testing.T) {
			if len(sc.capacities) > 3 {
				testenv.SkipUnlessLong(t, "10,000 devices at 16 gateways")
			}
			seeds := testenv.Size[float64](2, 5)
			var ratio, redirects, worst float64
			for seed := range uint64(seeds) {
				s := simulate(seed, sc.capacities...)
				s.report(30 * second)
				if sc.setup != nil {
					sc.setup(s)
				}
				for i := range sc.devices {
					entry := 0
					if sc.entries > 0 {
						entry = s.rnd.IntN(sc.entries)
					}
					s.arrive(second+sc.span*time.Duration(i)/time.Duration(sc.devices), entry)
				}
				s.run()
				r, x := s.imbalance()
				ratio += r / seeds
				redirects += x / seeds
				worst = max(worst, r)
			}
			t.Logf("max/mean %.3f (worst %.3f), %.3f redirects per device", ratio, worst, redirects)
			if ratio > sc.maxRatio {
				t.Errorf("the greatest load is %.3f times the mean, want at most %.2f", ratio, sc.maxRatio)
			}
			if redirects > sc.maxRedirects {
				t.Errorf("%.3f redirects per device, want at most %.2f", redirects, sc.maxRedirects)
			}
		})
	}
}

// TestNineDevices: without losses, nine devices that arrive one by one are always three per gateway.
func TestNineDevices(t *testing.T) {
	for seed := range uint64(200) {
		rnd := rand.New(rand.NewPCG(seed, 4))
		loads := []Load{{Node: testNode(0), Capacity: 1024}, {Node: testNode(1), Capacity: 1024}, {Node: testNode(2), Capacity: 1024}}
		for range 9 {
			target, _ := Choose(loads[0], loads[1:], rnd)
			for i := range loads {
				if loads[i].Node == target {
					loads[i].Sessions++
				}
			}
		}
		for _, l := range loads {
			if l.Sessions != 3 {
				t.Fatalf("seed %d: the loads are %+v, want 3 sessions each", seed, loads)
			}
		}
	}
}

// Each row says whether Choose keeps a device at this gateway, or sends it to the only peer.
func TestPlaceRules(t *testing.T) {
	own := Load{Sessions: 100, Capacity: 1000}
	full := Load{Sessions: 10, Capacity: 10}
	for name, c := range map[string]struct {
		own  Load
		peer Load // testNode(1), unless it names a node
		here bool
	}{
		"the peer is empty":                {own, Load{Capacity: 1000}, false},
		"the peer has less than 1/32 less": {own, Load{Sessions: 97, Capacity: 1000}, true},
		"the peer has more than 1/32 less": {own, Load{Sessions: 96, Capacity: 1000}, false},
		"devices sent to the peer count":   {own, Load{Pending: 100, Capacity: 1000}, true},
		"the peer's handshakes count":      {own, Load{Arriving: 100, Capacity: 1000}, true},
		"our handshakes count":             {Load{Arriving: 100, Capacity: 1000}, Load{Sessions: 50, Capacity: 1000}, false},
		"handshakes do not make us full":   {Load{Arriving: 5000, Capacity: 1000}, Load{Standby: true, Capacity: 1000}, true},
		"the peer's growth counts":         {own, Load{Sessions: 50, Growth: 50, Age: time.Second, Capacity: 1000}, true},
		"growth counts up to the horizon":  {own, Load{Growth: 40, Age: 2900 * time.Millisecond, Capacity: 1000}, false},
		"shrinking does not count":         {own, Load{Sessions: 110, Growth: -100, Age: time.Second, Capacity: 1000}, true},
		"the peer's report is old":         {own, Load{Age: MaxLoadAge, Capacity: 1000}, true},
		"the peer is draining":             {own, Load{Draining: true, Capacity: 1000}, true},
		"the peer is full":                 {own, full, true},
		"the peer has no capacity":         {own, Load{}, true},
		"the peer is this gateway":         {own, Load{Node: testNode(0), Capacity: 1000}, true},
		"the peer is larger":               {own, Load{Sessions: 300, Capacity: 4000}, false},
		"the peer is smaller":              {own, Load{Sessions: 50, Capacity: 100}, true},
		"we are full":                      {full, Load{Sessions: 999, Capacity: 1000}, false},
		"both are full":                    {full, Load{Sessions: 1000, Capacity: 1000}, true},
		"we are draining":                  {Load{Capacity: 10, Draining: true}, Load{Sessions: 9, Capacity: 1000}, false},
		"we have no capacity":              {Load{}, Load{Sessions: 9, Capacity: 1000}, false},
	} {
		t.Run(name, func(t *testing.T) {
			c.own.Node = testNode(0)
			if c.peer.Node.IsZero() {
				c.peer.Node = testNode(1)
			}
			want := c.peer.Node
			if c.here {
				want = c.own.Node
			}
			if got, here := Choose(c.own, []Load{c.peer}, rand.New(rand.NewPCG(1, 1))); got != want || here != c.here {
				t.Errorf("Choose() = %v, %t, want %v, %t", got, here, want, c.here)
			}
		})
	}
	own.Node = testNode(0)
	if got, here := Choose(own, nil, rand.New(rand.NewPCG(1, 1))); got != own.Node || !here {
		t.Errorf("Choose(no peers) = %v, %t, want %v, true", got, here, own.Node)
	}
}

// TestPeerLoad: a device that was sent counts until the peer reports it, but not forever.
func TestPeerLoad(t *testing.T) {
	var o PeerLoad
	at := wallStart
	load := func() Load { return o.Load(testNode(1), 10, false, at) }
	if load().hasRoom() {
		t.Error("a peer that has sent no report counts as having room")
	}
	wantPending := func(when string, want int) {
		t.Helper()
		if got := load().Pending; got != want {
			t.Errorf("%s, Pending = %d, want %d", when, got, want)
		}
	}

	o.Report(at, 5, 40) // the peer counted for an earlier run of ours
	for range 3 {
		o.Sent(at)
	}
	wantPending("after three devices were sent", 3)
	if got := load().Sessions; got != 5 {
		t.Errorf("Sessions = %d, want the reported 5", got)
	}

	at = at.Add(time.Second)
	o.Report(at, 7, 42)
	wantPending("after the peer has confirmed two", 1)
	if got := load().Growth; got != 0 {
		t.Errorf("with only our own devices, Growth = %v, want 0", got)
	}

	at = at.Add(time.Second)
	o.Report(at, 17, 42)
	if got := load().Growth; got != 10 {
		t.Errorf("after ten devices from elsewhere in a second, Growth = %v, want 10", got)
	}

	at = at.Add(2 * MaxLoadAge)
	wantPending("long after the third device was sent", 0)
	if load().hasRoom() {
		t.Error("a peer whose report is old counts as having room")
	}

	o.Report(at, 0, 0) // the peer restarted
	o.Sent(at)
	wantPending("after the peer's restart and one more device", 1)
}

// Successors take over devices in proportion to their capacities, and their order depends only on who is alive.
func TestSuccessors(t *testing.T) {
	var alive []Candidate
	for i, capacity := range []int{100, 100, 200, 0, 100} {
		alive = append(alive, Candidate{Node: testNode(i), Capacity: capacity})
	}
	count := map[gateway.ID]int{}
	const n = 20_000
	for i := range n {
		k := model.Key{byte(i), byte(i >> 8), byte(i >> 16)}
		successors := Successors(k, testNode(4), alive)
		// Node 3 has no capacity, and node 4 is the dead gateway.
		want := []gateway.ID{testNode(0), testNode(1), testNode(2)}
		if !slices.Equal(slices.SortedFunc(slices.Values(successors), gateway.ID.Compare), want) {
			t.Fatalf("Successors() = %v, want %v in any order", successors, want)
		}
		count[successors[0]]++
		mixed := slices.Clone(alive)
		slices.Reverse(mixed)
		if got := Successors(k, testNode(4), mixed); !slices.Equal(got, successors) {
			t.Fatalf("Successors(the candidates reversed) = %v, want %v", got, successors)
		}
		// If the next gateway dies, too, the order of the others stays.
		survivors := slices.DeleteFunc(mixed, func(w Candidate) bool { return w.Node == successors[0] })
		if got := Successors(k, testNode(4), survivors); !slices.Equal(got, successors[1:]) {
			t.Fatalf("Successors(without the first successor) = %v, want %v", got, successors[1:])
		}
	}
	for i, want := range map[int]float64{0: 0.25, 1: 0.25, 2: 0.5} {
		if got := float64(count[testNode(i)]) / n; got < want-0.02 || got > want+0.02 {
			t.Errorf("node %d takes over %.3f, want %.2f", i, got, want)
		}
	}
	if len(Successors(model.Key{}, gateway.ID{}, nil)) != 0 {
		t.Error("a successor without candidates")
	}
}
