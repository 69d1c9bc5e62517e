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
	groups    func(entry int) []Group // of a Wish; nil: none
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
			node: testNode(i), placer: NewPlacer(testNode(i)), capacity: c,
			counted: make([]uint64, len(capacities)), peerLoads: make([]PeerLoad, len(capacities)), sent: make([]time.Duration, len(capacities)),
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

func (s *simulation) report(until time.Duration) {
	for i := range s.gateways {
		for at := time.Duration(s.rnd.Int64N(int64(200 * time.Millisecond))); at < until; at += 200 * time.Millisecond {
			s.at(at, func() { s.send(i) })
		}
	}
}

func (s *simulation) send(i int) {
	if s.delay == nil {
		return
	}
	g := s.gateways[i]
	for j, peer := range s.gateways {
		if i == j {
			continue
		}
		made, sessions, counted, load := s.wall(), g.sessions, g.counted[j], g.sessions+g.answering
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
		wish := Criteria{Policy: s.policy, Reaches: reaches}
		if s.groups != nil {
			wish.Groups = s.groups(entry)
		}
		target, here := g.placer.Place(wish, own, peers, s.rnd)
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
	uniform := func(s *simulation, n int, span time.Duration, entries int) {
		for i := range n {
			s.arrive(second+span*time.Duration(i)/time.Duration(n), s.rnd.IntN(entries))
		}
	}
	for _, sc := range []struct {
		name              string
		capacities        []int
		setup             func(*simulation)
		ratio, redirected float64 // limits for the mean of all seeds
	}{
		{"9 devices one by one at one gateway", equalGateways(3, 1024), func(s *simulation) {
			for i := range 9 {
				s.arrive(second+time.Duration(i)*2*second, 0)
			}
		}, 1.05, 1},
		{"60 devices in 10 s at one gateway", equalGateways(3, 1024), func(s *simulation) { uniform(s, 60, 10*second, 1) }, 1.05, 1},
		{"60 devices in 1 s at one gateway", equalGateways(3, 1024), func(s *simulation) { uniform(s, 60, second, 1) }, 1.05, 1},
		{"1,000 devices in 1 s at three entries", equalGateways(3, 1024), func(s *simulation) { uniform(s, 1000, second, 3) }, 1.05, 1},
		{"1,000 devices in 1 s at one gateway", equalGateways(3, 1024), func(s *simulation) { uniform(s, 1000, second, 1) }, 1.05, 1},
		{"a power cut: 10,000 in 2 s at three entries", equalGateways(3, 8192), func(s *simulation) {
			s.delay = func(*rand.Rand) time.Duration { return 5 * time.Millisecond }
			uniform(s, 10_000, 2*second, 3)
		}, 1.03, 0.3},
		{"16 gateways, 10 s, everywhere", equalGateways(16, 1024), func(s *simulation) { uniform(s, 10_000, 10*second, 16) }, 1.05, 0.45},
		{"16 gateways, 10 s, one gateway", equalGateways(16, 1024), func(s *simulation) { uniform(s, 10_000, 10*second, 1) }, 1.10, 1},
		{"a 16th gateway that is empty", equalGateways(16, 4096), func(s *simulation) {
			for _, g := range s.gateways[:15] {
				g.sessions = 600
			}
			uniform(s, 10_000, 10*second, 16)
		}, 1.05, 0.45},
		{"4 of 16 with four times the capacity", append(equalGateways(12, 1024), equalGateways(4, 4096)...), func(s *simulation) { uniform(s, 10_000, 10*second, 16) }, 1.08, 0.7},
		{"16 gateways, a reconnect burst of 1 s at 4 entries", equalGateways(16, 1024), func(s *simulation) { uniform(s, 10_000, second, 4) }, 1.20, 1},
		{"16 gateways, no report ever comes", equalGateways(16, 1024), func(s *simulation) {
			s.delay = nil
			uniform(s, 10_000, 10*second, 16)
		}, 1.12, 0},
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
				sc.setup(s)
				s.run()
				r, x := s.imbalance()
				ratio, redirects, worst = ratio+r/seeds, redirects+x/seeds, max(worst, r)
			}
			t.Logf("max/mean %.3f (worst %.3f), %.3f redirects per device", ratio, worst, redirects)
			if ratio > sc.ratio || redirects > sc.redirected {
				t.Errorf("want at most %.2f and %.2f", sc.ratio, sc.redirected)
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
				t.Fatalf("seed %d: %v", seed, loads)
			}
		}
	}
}

func TestPlaceRules(t *testing.T) {
	own := Load{Node: testNode(0), Sessions: 100, Capacity: 1000}
	peer := func(change func(*Load)) Load {
		l := Load{Node: testNode(1), Capacity: 1000}
		change(&l)
		return l
	}
	for name, c := range map[string]struct {
		own  Load
		peer Load
		here bool
	}{
		"less loaded":         {own, peer(func(l *Load) {}), false},
		"nearly as loaded":    {own, peer(func(l *Load) { l.Sessions = 97 }), true},
		"a little less":       {own, peer(func(l *Load) { l.Sessions = 96 }), false},
		"what was sent":       {own, peer(func(l *Load) { l.Pending = 100 }), true},
		"what is arriving":    {own, peer(func(l *Load) { l.Arriving = 100 }), true},
		"arriving here":       {Load{Node: own.Node, Arriving: 100, Capacity: 1000}, peer(func(l *Load) { l.Sessions = 50 }), false},
		"a queue fills none":  {Load{Node: own.Node, Arriving: 5000, Capacity: 1000}, peer(func(l *Load) { l.Standby = true }), true},
		"growing":             {own, peer(func(l *Load) { l.Sessions, l.Growth, l.Age = 50, 50, time.Second }), true},
		"growth has an end":   {own, peer(func(l *Load) { l.Growth, l.Age = 40, 2900*time.Millisecond }), false},
		"shrinking":           {own, peer(func(l *Load) { l.Sessions, l.Growth, l.Age = 110, -100, time.Second }), true},
		"old report":          {own, peer(func(l *Load) { l.Age = MaxLoadAge }), true},
		"draining":            {own, peer(func(l *Load) { l.Draining = true }), true},
		"full":                {own, peer(func(l *Load) { l.Sessions, l.Capacity = 10, 10 }), true},
		"none":                {own, peer(func(l *Load) { l.Capacity = 0 }), true},
		"ourselves":           {own, peer(func(l *Load) { l.Node = own.Node }), true},
		"larger peer":         {own, peer(func(l *Load) { l.Sessions, l.Capacity = 300, 4000 }), false},
		"smaller peer":        {own, peer(func(l *Load) { l.Sessions, l.Capacity = 50, 100 }), true},
		"we are full":         {Load{Node: own.Node, Sessions: 10, Capacity: 10}, peer(func(l *Load) { l.Sessions = 999 }), false},
		"we are full, all is": {Load{Node: own.Node, Sessions: 10, Capacity: 10}, peer(func(l *Load) { l.Sessions = 1000 }), true},
		"we are draining":     {Load{Node: own.Node, Capacity: 10, Draining: true}, peer(func(l *Load) { l.Sessions = 9 }), false},
		"we have none":        {Load{Node: own.Node}, peer(func(l *Load) { l.Sessions = 9 }), false},
	} {
		target, here := Choose(c.own, []Load{c.peer}, rand.New(rand.NewPCG(1, 1)))
		want := c.peer.Node
		if c.here {
			want = own.Node
		}
		if here != c.here || target != want {
			t.Errorf("%s: here is %v, target %v", name, here, target)
		}
	}
	if target, here := Choose(own, nil, rand.New(rand.NewPCG(1, 1))); !here || target != own.Node {
		t.Error("alone, but not here")
	}
}

// TestPeerLoad: a device that was sent counts until the peer reports it, but not forever.
func TestPeerLoad(t *testing.T) {
	var o PeerLoad
	at := wallStart
	load := func() Load { return o.Load(testNode(1), 10, false, at) }
	if load().hasRoom() {
		t.Error("open without a report")
	}
	o.Report(at, 5, 40) // the peer counted for an earlier run of ours
	for range 3 {
		o.Sent(at)
	}
	if l := load(); l.Pending != 3 || l.Sessions != 5 {
		t.Errorf("%+v", l)
	}
	at = at.Add(time.Second)
	o.Report(at, 7, 42)
	if l := load(); l.Pending != 1 || l.Growth != 0 {
		t.Errorf("%+v", l)
	}
	at = at.Add(time.Second)
	o.Report(at, 17, 42)
	if l := load(); l.Growth != 10 {
		t.Errorf("%+v", l)
	}
	at = at.Add(2 * MaxLoadAge)
	if l := load(); l.Pending != 0 || l.hasRoom() {
		t.Errorf("%+v", l)
	}
	o.Report(at, 0, 0) // the peer restarted
	o.Sent(at)
	if l := load(); l.Pending != 1 {
		t.Errorf("%+v", l)
	}
}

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
		if len(successors) != 3 || slices.Contains(successors, testNode(4)) || slices.Contains(successors, testNode(3)) {
			t.Fatal(successors)
		}
		count[successors[0]]++
		mixed := slices.Clone(alive)
		slices.Reverse(mixed)
		if !slices.Equal(Successors(k, testNode(4), mixed), successors) {
			t.Fatal("the order of the gateways matters")
		}
		// If the next gateway dies, too, the order of the others stays.
		if rest := Successors(k, testNode(4), slices.DeleteFunc(mixed, func(w Candidate) bool { return w.Node == successors[0] })); !slices.Equal(rest, successors[1:]) {
			t.Fatal("a death moved another's devices")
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
