package vpn

import (
	"fmt"
	"net/netip"
	"testing"
	"time"

	"gatemesh/internal/testenv/seeded"
	"gatemesh/vpn/noise"
	"gatemesh/vpn/vpntest"

	"golang.zx2c4.com/wireguard/conn"
	"pgregory.net/rapid"
)

// heldRange is a range of one key's counters that a gateway uses.
type heldRange struct {
	gateway  int
	receiver uint32     // of the key, at the device
	lo       uint64     // the first counter of the range
	parent   *heldRange // the exporter's range; nil for the gateway that made the key
	before   *heldRange // earlier range of the key at this incarnation of the gateway; nil: none
	min, max uint64     // counters used
	used     bool
}

// tree has every range of one session's keys that any gateway has ever used.
type tree struct {
	t        *rapid.T
	gateways [4]*Engine
	device   Device
	at       [4]map[uint32]*heldRange // each gateway's latest ranges, by receiver index
	held     [4]*exportInFlight       // each gateway's last import
	flying   []*exportInFlight        // exports that have not arrived, or may arrive again
	all      []*heldRange
	used     map[[2]uint64]bool // receiver and counter
	given    map[[2]uint64]bool // receiver and first counter of a range
	clock    time.Duration
	last     int // who took over last
}

// exportInFlight is an export on its way.
type exportInFlight struct {
	export []byte
	to     uint64 // incarnation
	target int
	made   time.Duration
	parent map[uint32]*heldRange
}

// tapBind records the counters that are sent.
type tapBind struct {
	conn.Bind
	tap func(receiver uint32, counter uint64)
}

func (b tapBind) Send(messages [][]byte, _ conn.Endpoint) error {
	for _, m := range messages {
		if messageType(m) == typeTransport {
			b.tap(le.Uint32(m[4:]), le.Uint64(m[8:]))
		}
	}
	return nil
}

// start replaces gateway i by a new incarnation.
func (x *tree) start(t *testing.T, i int) {
	e := newStoppedEngine(t)
	e.start = e.start.Add(-x.clock)
	e.SetSendDeadline(time.Now().Add(time.Hour))
	e.cfg.Bind = tapBind{e.cfg.Bind, func(receiver uint32, counter uint64) { x.sealed(i, receiver, counter) }}
	e.cfg.Lookup = func(k Key) (Device, bool) { return x.device, k == x.device.Key }
	e.cfg.Forward = func(Key, []byte) {}
	x.gateways[i] = e
	x.at[i] = make(map[uint32]*heldRange)
	x.held[i] = nil
}

// sealed records that gateway i has sent a message, and fails the test if its counter was used before.
func (x *tree) sealed(i int, receiver uint32, counter uint64) {
	n := [2]uint64{uint64(receiver), counter}
	if x.used[n] {
		x.t.Fatalf("gateway %d used counter %x of key %d again", i, counter, receiver)
	}
	x.used[n] = true
	h := x.at[i][receiver]
	if h == nil {
		x.t.Fatalf("gateway %d seals under key %d, which it does not hold", i, receiver)
	}
	if !h.used {
		h.used = true
		h.min, h.max = counter, counter
	}
	h.min, h.max = min(h.min, counter), max(h.max, counter)
}

func (x *tree) hold(i int, receiver uint32, lo uint64, parent *heldRange) {
	h := &heldRange{gateway: i, receiver: receiver, lo: lo, parent: parent, before: x.at[i][receiver]}
	x.at[i][receiver] = h
	x.all = append(x.all, h)
}

// begin gives gateway 0 a session with two keypairs.
func (x *tree) begin(t *testing.T) {
	e := x.gateways[0]
	p, _ := addSession(t, e, netip.MustParseAddr("10.0.0.9"))
	local, _ := e.indices.reserve()
	a, _ := vpntest.NewKey()
	b, _ := vpntest.NewKey()
	kp := newKeypair(p, e.identities.current(), &noise.Keys{Send: a, Receive: b, Local: local, Remote: 8}, e.now(), true)
	p.mu.Lock()
	p.install(kp)
	e.indices.put(kp)
	p.mu.Unlock()
	x.device = Device{Key: p.Key, Addresses: p.addresses}
	x.hold(0, 7, 0, nil)
	x.hold(0, 8, 0, nil)
}

func (x *tree) export(i, j int, final bool) {
	e := x.gateways[i]
	m, err := e.Export(x.device.Key, x.gateways[j].Incarnation(), final)
	if err != nil {
		return
	}
	s, err := decode(m)
	if err != nil {
		x.t.Fatal(err)
	}
	sent := &exportInFlight{export: m, to: s.to, target: j, made: x.clock, parent: make(map[uint32]*heldRange)}
	for _, q := range s.pairs[:s.n] {
		n := [2]uint64{uint64(q.remote), q.counters.first}
		if x.given[n] {
			x.t.Fatalf("gateway %d gave range %x of key %d away again", i, q.counters.first, q.remote)
		}
		x.given[n] = true
		sent.parent[q.remote] = x.at[i][q.remote]
	}
	x.flying = append(x.flying, sent)
}

// arrive imports an export, which may arrive again.
func (x *tree) arrive(n int, again bool) {
	e := x.flying[n]
	if !again {
		x.flying = append(x.flying[:n:n], x.flying[n+1:]...)
	}
	if x.clock-e.made > 20*time.Second {
		return // the caller of Import must drop an export that was under way for so long
	}
	_, err := x.gateways[e.target].Import(e.export)
	if err != nil {
		return
	}
	if x.gateways[e.target].Incarnation() != e.to {
		x.t.Fatal("imported for an earlier run")
	}
	x.held[e.target] = e
}

func (x *tree) takeOver(i int) {
	e := x.gateways[i]
	sent := x.held[i]
	x.held[i] = nil
	// Record the ranges first, because the announcements leave at once.
	old := x.at[i]
	x.at[i] = make(map[uint32]*heldRange)
	for r, h := range old {
		x.at[i][r] = h
	}
	if sent != nil {
		s, _ := decode(sent.export)
		for _, q := range s.pairs[:s.n] {
			x.hold(i, q.remote, q.counters.first, sent.parent[q.remote])
		}
	}
	if err := e.TakeOver(x.device.Key, Route{}); err != nil {
		x.at[i] = old
		return
	}
	if sent == nil {
		x.t.Fatal("took over what was not imported")
	}
	x.last = i
	p := e.peer(x.device.Key)
	for _, kp := range [...]*keypair{p.current.Load(), p.previous} {
		if kp != nil && x.at[i][kp.sealer.remote].lo != kp.sealer.counters.first {
			x.at[i][kp.sealer.remote] = old[kp.sealer.remote]
		}
	}
}

// age lets time pass everywhere.
func (x *tree) age(d time.Duration) {
	x.clock += d
	for _, e := range x.gateways {
		e.start = e.start.Add(-d)
		e.SetSendDeadline(time.Now().Add(time.Hour))
		now := e.now()
		e.imports.expire(now)
		for p, _ := e.schedule.pop(now); p != nil; p, _ = e.schedule.pop(now) {
			e.fireTimers(p, now)
		}
	}
}

// step makes one random change, and then lets each gateway try to send.
func (x *tree) step(t *testing.T) {
	i, j := rapid.IntRange(0, 3).Draw(x.t, "i"), rapid.IntRange(0, 3).Draw(x.t, "j")
	e := x.gateways[i]
	k := x.device.Key
	switch rapid.IntRange(0, 18).Draw(x.t, "step") {
	case 0, 1, 2:
		x.export(i, j, false)
	case 3:
		x.export(i, j, true)
	case 4, 5, 6:
		if n := len(x.flying); n > 0 {
			x.arrive(rapid.IntRange(0, n-1).Draw(x.t, "n"), rapid.Bool().Draw(x.t, "again"))
		}
	case 7, 8, 9:
		x.takeOver(i)
	case 10:
		e.Drop(k)
	case 11:
		e.Pause(k)
	case 12:
		e.Unpause(k)
	case 13:
		x.age(time.Duration(rapid.IntRange(0, 10_000).Draw(x.t, "ms")) * time.Millisecond)
	case 14:
		if rapid.IntRange(0, 3).Draw(x.t, "restart") == 0 {
			e.Close()
			x.start(t, i)
		}
	default: // in sequence, from the last serving gateway
		x.export(x.last, j, i == 0)
		if n := len(x.flying); n > 0 {
			x.arrive(n-1, rapid.Bool().Draw(x.t, "again"))
			x.takeOver(j)
		}
	}
	for _, e := range x.gateways {
		e.Keepalive(k)
		e.Deliver(k, vpntest.Packet(netip.MustParseAddr("10.0.0.1"), netip.MustParseAddr("10.0.0.9"), 17, make([]byte, 8)))
	}
}

// check verifies that a successor is above all its predecessors, a later successor above an earlier one with all its
// successors, and what a gateway is given again above what it had.
func (x *tree) check() {
	top := make(map[*heldRange]uint64) // greatest counter of a range and its successors
	for _, h := range x.all {
		for a := h; a != nil && h.used; a = a.parent {
			top[a] = max(top[a], h.max)
		}
	}
	for _, h := range x.all {
		if !h.used {
			continue
		}
		for a := h.parent; a != nil; a = a.parent {
			if a.used && h.min <= a.max {
				x.t.Fatalf("%s is not above the serving range %s", h, a)
			}
		}
		if h.before != nil && h.before.used && h.min <= h.before.max {
			x.t.Fatalf("%s is not above %s", h, h.before)
		}
		for _, o := range x.all {
			if o != h && o.parent == h.parent && o.receiver == h.receiver && o.lo < h.lo && h.parent != nil && top[o] >= h.min {
				x.t.Fatalf("%s is not above the earlier successor %s", h, o)
			}
		}
	}
}

func (h *heldRange) String() string {
	return fmt.Sprintf("gateway %d's part %x (%x to %x) of key %d", h.gateway, h.lo, h.min, h.max, h.receiver)
}

// TestNoHistoryUsesACounterTwice drives real gateways through random trees of exports, retries, duplicates, losses,
// takeovers, returns, restarts and time.
func TestNoHistoryUsesACounterTwice(t *testing.T) {
	var taken, deep int // takeovers, and the longest chain of them
	seeded.Check(t, func(rt *rapid.T) {
		x := &tree{t: rt, used: make(map[[2]uint64]bool), given: make(map[[2]uint64]bool)}
		for i := range x.gateways {
			x.start(t, i)
		}
		x.begin(t)
		for range rapid.IntRange(1, 60).Draw(rt, "steps") {
			x.step(t)
		}
		x.check()
		for _, h := range x.all {
			depth := 0
			for a := h.parent; a != nil; a = a.parent {
				depth++
			}
			deep = max(deep, depth)
			if h.used && h.parent != nil {
				taken++
			}
		}
		for _, e := range x.gateways {
			e.Close()
		}
	})
	if taken == 0 || deep == 0 {
		t.Errorf("%d takeovers, up to %d in a row: the histories test nothing", taken, deep)
	}
	t.Logf("%d takeovers, up to %d in a row", taken, deep)
}
