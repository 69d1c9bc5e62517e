package routers

import (
	"log/slog"
	"net/netip"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
)

// tester is the part of testing.T and rapid.T that a world uses.
type tester interface {
	Helper()
	Fatalf(format string, args ...any)
}

// firstPool has the addresses of the routers, and is all that their files route.
var firstPool = netip.MustParsePrefix("100.96.0.0/16")

// world is three gateways and one branch with two routers. Time passes only in run. Probes and rows arrive at once.
type world struct {
	t        tester
	now      time.Time
	gateways [3]*testGateway
	branch   cluster.Branch
	switches []Switch
	pool     cluster.Pool

	primary, standby *testRouter
	targetIsDead     bool
	master           *testRouter // under VRRP, the router through which all replies return; nil: both routers masquerade
	unlinked         bool        // the routers' gateways do not reach each other, but get each other's rows from the third gateway
}

type testRouter struct {
	key      model.Key
	at       *testGateway // the gateway to which the router sends; nil: the router has no power
	lostLAN  bool
	disabled bool
	probes   int // that were sent to the router
}

type testGateway struct {
	*Selector
	world *world
	id    gateway.ID
	table *placement.Table
	side  int // gateways on different sides of a split do not reach each other
	dead  bool
}

// newWorld connects the primary to gateway 0 and the standby to gateway 1.
func newWorld(t tester) *world {
	w := &world{
		t:       t,
		now:     time.Unix(1e9, 0),
		pool:    cluster.Pool{Prefixes: []netip.Prefix{firstPool}},
		primary: &testRouter{key: model.Key{1}},
		standby: &testRouter{key: model.Key{2}},
	}
	w.branch = cluster.Branch{
		Key:     w.primary.key,
		Name:    "br1",
		Standby: cluster.Standby{Key: w.standby.key, Name: "br1b", Probe: netip.MustParseAddr("10.20.0.1"), Pairing: 1},
	}
	for i := range w.gateways {
		w.gateways[i] = &testGateway{world: w, id: gateway.ID{byte(i + 1)}}
		w.gateways[i].start()
	}
	w.connect(w.primary, w.gateways[0])
	w.connect(w.standby, w.gateways[1])
	return w
}

// start starts or restarts a gateway, with an empty session table.
func (g *testGateway) start() {
	w := g.world
	g.dead = false
	g.table = placement.NewTable(g.id, w.stamp(), slog.New(slog.DiscardHandler))
	g.Selector = New(Config{
		Self:     g.id,
		Store:    w,
		Table:    g.table,
		IsAlive:  func(id gateway.ID) bool { return g.reaches(w.gateways[id[0]-1]) },
		Admits:   func(k model.Key) bool { return !w.router(k).disabled },
		Switched: func(s Switch) { w.switches = append(w.switches, s) },
	})
}

func (g *testGateway) reaches(o *testGateway) bool {
	if third := g.world.gateways[2]; g.world.unlinked && g != o && g != third && o != third {
		return false
	}
	return !g.dead && !o.dead && g.side == o.side
}

// ProbeLAN implements Engine.
func (g *testGateway) ProbeLAN(k model.Key, from, _ netip.Addr, tag uint8) {
	w := g.world
	r := w.router(k)
	r.probes++
	if r.at != g || r.lostLAN || w.targetIsDead || !firstPool.Contains(from) {
		return
	}
	back := r
	if w.master != nil {
		back = w.master
	}
	if back.at != nil && !back.at.dead && !back.lostLAN {
		back.at.OnReply(back.key, tag)
	}
}

// Branches implements Store.
func (w *world) Branches() []cluster.Branch { return []cluster.Branch{w.branch} }

// PoolInUse implements Store.
func (w *world) PoolInUse() (cluster.Pool, error) {
	return w.pool, nil
}

// Device implements Store.
func (w *world) Device(k model.Key) (model.Device, error) {
	return model.Device{Key: k, Addresses: []netip.Addr{netip.AddrFrom4([4]byte{100, 96, 1, k[0]})}}, nil
}

func (w *world) router(k model.Key) *testRouter {
	if k == w.primary.key {
		return w.primary
	}
	return w.standby
}

// stamp returns a number that grows with each call.
func (w *world) stamp() uint64 {
	w.now = w.now.Add(time.Nanosecond)
	return uint64(w.now.UnixNano())
}

// connect makes a gateway the one that serves a router.
func (w *world) connect(r *testRouter, g *testGateway) {
	r.at = g
	g.table.ConfirmBatched(placement.Session{Device: r.key, Handshake: w.now}, w.stamp())
	g.table.Publish()
}

// run lets time pass. After each interval the gateways exchange their rows and review the branch.
func (w *world) run(d time.Duration) {
	for range d / reviewInterval {
		w.now = w.now.Add(reviewInterval)
		for _, g := range w.gateways {
			if g.dead {
				continue
			}
			w.replicateTo(g)
			pairs := g.pairs()
			g.review(pairs, g, w.now)
			g.publish(pairs)
		}
	}
}

func (w *world) replicateTo(g *testGateway) {
	for _, from := range w.gateways {
		if from == g || !g.reaches(from) {
			continue
		}
		for part, err := range from.table.Delta(g.table.Digest()) {
			if err == nil {
				_, err = g.table.Merge(part)
			}
			if err != nil {
				w.t.Fatalf("replicate the session table: %v", err)
			}
		}
	}
}

// active returns the router to which a gateway routes the branch's networks.
func (g *testGateway) active() *testRouter { return g.world.router(g.Active(g.world.branch)) }

func (w *world) name(r *testRouter) string {
	if r == w.primary {
		return "the primary"
	}
	return "the standby"
}

// wantActive checks the active router at the given gateways, or at all live gateways.
func (w *world) wantActive(when string, want *testRouter, at ...*testGateway) {
	w.t.Helper()
	if at == nil {
		at = w.gateways[:]
	}
	for _, g := range at {
		if got := g.active(); !g.dead && got != want {
			w.t.Fatalf("%s: gateway %d routes to %s, want %s", when, g.id[0]-1, w.name(got), w.name(want))
		}
	}
}

// wantSwitches checks how many switches there have been.
func (w *world) wantSwitches(when string, want int) {
	w.t.Helper()
	if len(w.switches) != want {
		w.t.Fatalf("%s: the switches are %q, want %d", when, w.switches, want)
	}
}
