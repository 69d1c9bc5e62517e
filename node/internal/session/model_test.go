package session

import (
	"container/heap"
	"flag"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"pgregory.net/rapid"

	"gatemesh/cluster"
	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/internal/testenv"
)

var histories = flag.Int("model.histories", testenv.Size(50, 250), "histories of TestClaimHistories")

// The model has one device and a few gateways, on a simulated clock. The session tables and the ownership state machine
// are the real ones. The engine, the client and the network are as small as possible.

const (
	modelParts  = 32
	modelWindow = 64
	modelHelp   = 20 * time.Second  // after all links are back, if the client's gateway has its keys. Rarely that gateway gives way to one with older keys and a faster clock, and the client notices only 15 s after it sent something
	modelRest   = 40 * time.Second  // after all links are back: two handshake attempts of the client
	modelLife   = 180 * time.Second // of keys
	ms          = time.Millisecond
)

type model struct {
	rnd     *rand.Rand
	now     time.Duration
	queue   modelQueue
	order   int
	gws     []*modelGateway
	linked  map[[2]int]bool
	reach   []bool       // whether the device and gateway i reach each other
	deaf    map[int]bool // gateways that receive nothing
	router  *modelRouter // nil: none
	naive   bool         // gateways do without partition.go and rehandshake.go
	loss    float64
	used    map[[2]uint64]int // (key, counter) ► gateway
	keys    uint64            // made so far
	born    map[uint64]time.Duration
	client  modelClient
	trace   []string
	broken  string
	tracing bool
}

type modelEvent struct {
	at    time.Duration
	order int
	fn    func()
}

type modelQueue []modelEvent

func (q modelQueue) Len() int { return len(q) }
func (q modelQueue) Less(i, j int) bool {
	return q[i].at < q[j].at || (q[i].at == q[j].at && q[i].order < q[j].order)
}
func (q modelQueue) Swap(i, j int) { q[i], q[j] = q[j], q[i] }
func (q *modelQueue) Push(x any)   { *q = append(*q, x.(modelEvent)) }
func (q *modelQueue) Pop() any {
	old := *q
	x := old[len(old)-1]
	*q = old[:len(old)-1]
	return x
}

var modelDevice = cluster.Key{7}

// modelKey is a keypair at one gateway. The gateway sends with the counters [next, end); exports get ranges above them.
type modelKey struct {
	next, end uint64 // of the first range
	size      uint64
	exports   uint64
	lo, hi    uint64
	imported  bool
	received  map[uint64]bool
}

func newModelKey(lo, hi uint64, imported bool) *modelKey {
	size := (hi - lo) / modelParts
	return &modelKey{next: lo, end: lo + size, size: size, lo: lo, hi: hi, imported: imported, received: map[uint64]bool{}}
}

// modelExport is an exported session: the counter range of each key.
type modelExport struct {
	boot  int // the run of the successor for which it was made
	parts map[uint64][2]uint64
}

type modelGateway struct {
	m         *model
	i         int
	node      gateway.ID
	boot      int
	up        bool
	skew      time.Duration
	stamped   uint64
	table     *placement.Table
	ownership ownership // none: as the table row says
	alive     []bool
	fallen    []bool
	watch     modelWatch

	keys          map[uint64]*modelKey
	current       uint64
	next          uint64 // as responder, not confirmed
	known         bool   // the engine has reported a session
	paused        bool
	pausedUntil   time.Duration // then HeardWhilePaused is reported; 0: not paused
	initiating    uint64        // key of the handshake in progress
	initiated     time.Duration
	heard         time.Duration
	held          *modelExport
	ends          map[uint64]uint64
	successor     [2]int // gateway + 1 and run that has the last copy
	transferredTo int    // gateway + 1 that took the device over
	transferredAt time.Duration
	passedOn      uint64 // epoch of the owner that got the last initiation
}

type modelClient struct {
	keys      map[uint64]map[uint64]bool // counters accepted, by key
	highest   map[uint64]uint64
	current   uint64
	next      uint64
	endpoint  int
	sent      uint64 // counter of its packets
	unheard   time.Duration
	waiting   bool
	handshake time.Duration // when it last sent an initiation
	crossed   bool          // it has answered an initiation since, which replaces its own handshake
	pings     map[uint64]time.Duration
	answered  int
	lost      int
}

func newModel(seed uint64, n int) *model {
	m := &model{
		rnd: rand.New(rand.NewPCG(seed, 1)), linked: map[[2]int]bool{}, used: map[[2]uint64]int{}, born: map[uint64]time.Duration{},
		reach: make([]bool, n), deaf: map[int]bool{}, now: time.Hour,
	}
	m.client = modelClient{keys: map[uint64]map[uint64]bool{}, highest: map[uint64]uint64{}, pings: map[uint64]time.Duration{}, handshake: -time.Hour}
	for i := range n {
		g := &modelGateway{m: m, i: i, node: gateway.ID{byte(i + 1)}, skew: time.Duration(m.rnd.IntN(60)-30) * time.Second}
		m.gws = append(m.gws, g)
		m.reach[i] = true
	}
	for _, g := range m.gws {
		g.start()
	}
	m.after(0, m.antiEntropy)
	m.after(0, m.heartbeat)
	m.after(0, m.clientTick)
	return m
}

func (m *model) after(d time.Duration, fn func()) {
	m.order++
	heap.Push(&m.queue, modelEvent{m.now + d, m.order, fn})
}

func (m *model) logf(format string, args ...any) {
	if m.tracing {
		m.trace = append(m.trace, fmt.Sprintf("%9v ", m.now-time.Hour)+fmt.Sprintf(format, args...))
	}
}

// run lets time pass.
func (m *model) run(d time.Duration) {
	end := m.now + d
	for len(m.queue) > 0 && m.queue[0].at <= end {
		e := heap.Pop(&m.queue).(modelEvent)
		m.now = max(m.now, e.at)
		e.fn()
	}
	m.now = end
}

// net delivers a message once, twice, or not at all.
func (m *model) net(fn func()) {
	if m.rnd.Float64() < m.loss {
		return
	}
	m.after(time.Duration(1+m.rnd.IntN(40))*ms, fn)
	if m.rnd.Float64() < m.loss/4 {
		m.after(time.Duration(1+m.rnd.IntN(3000))*ms, fn)
	}
}

func pairOf(a, b int) [2]int { return [2]int{min(a, b), max(a, b)} }

func (g *modelGateway) linkedTo(b int) bool {
	return g.m.linked[pairOf(g.i, b)] && g.up && g.m.gws[b].up
}

// start begins a run of a gateway.
func (g *modelGateway) start() {
	m := g.m
	g.boot++
	g.watch = modelWatch{fell: map[int]time.Duration{}, exited: map[int]bool{}}
	g.up, g.ownership = true, none
	g.alive, g.fallen = make([]bool, len(m.gws)), make([]bool, len(m.gws))
	g.keys, g.current, g.next, g.known, g.paused, g.pausedUntil = map[uint64]*modelKey{}, 0, 0, false, false, 0
	g.initiating, g.held, g.ends, g.successor = 0, nil, map[uint64]uint64{}, [2]int{}
	g.table = placement.NewTable(g.node, g.stamp(), slog.New(slog.DiscardHandler))
	g.table.Subscribe(func(s placement.Session) {
		g.applyTableRow()
		if owner := int(s.Owner[0]) - 1; s.Owner != g.node && !s.Released && g.fallen[owner] && !g.linkedTo(owner) {
			g.ownerDown(owner)
		}
	})
	for b := range m.gws {
		if b != g.i && m.gws[b].up {
			m.gws[b].fall(g.i) // the run that it was linked to
			m.link(g.i, b)
		}
	}
}

func (g *modelGateway) stamp() uint64 {
	wall := uint64((g.m.now+g.skew)/ms) << 16
	g.stamped = max(g.stamped+1, wall)
	return g.stamped
}

// link connects two gateways, which then sync.
func (m *model) link(a, b int) {
	if !m.gws[a].up || !m.gws[b].up || m.deaf[a] || m.deaf[b] {
		return
	}
	m.linked[pairOf(a, b)] = true
	for _, at := range [2][2]int{{a, b}, {b, a}} {
		g, o := m.gws[at[0]], at[1]
		m.after(20*ms, func() {
			if !g.linkedTo(o) {
				return
			}
			g.alive[o], g.watch.exited[o] = true, false
			g.pull(o)
			g.cancelFailover(o)
			if g.fallen[o] {
				g.fallen[o] = false
				g.keepaliveAll()
			}
			g.look()
		})
	}
}

// cut breaks a link. Both ends detect the failure some time later, unless the link is back.
func (m *model) cut(a, b int, detection time.Duration) {
	if !m.linked[pairOf(a, b)] {
		return
	}
	m.linked[pairOf(a, b)] = false
	for _, at := range [2][2]int{{a, b}, {b, a}} {
		g, o, boot := m.gws[at[0]], at[1], m.gws[at[0]].boot
		m.after(detection+time.Duration(m.rnd.IntN(30))*ms, func() {
			if g.boot == boot && !g.linkedTo(o) {
				g.fall(o)
			}
		})
	}
}

// fall marks another gateway as down.
func (g *modelGateway) fall(o int) {
	if !g.up || !g.alive[o] {
		return
	}
	g.alive[o], g.fallen[o], g.watch.fell[o] = false, true, g.m.now
	g.assess()
	g.m.logf("%d marks %d as down", g.i, o)
	if g.ownership == transferred && g.transferredTo == o+1 {
		if successors := g.successors(g.node); len(successors) > 0 {
			g.transition(active, resume)
			g.drain()
		} else {
			g.transition(active, rehandshake)
		}
	}
	g.ownerDown(o)
	g.look()
}

func (m *model) kill(i int) {
	m.logf("%d dies", i)
	g := m.gws[i]
	if !g.up {
		return
	}
	g.up = false
	for b := range m.gws {
		if m.linked[pairOf(i, b)] { // the others do not learn of it
			m.gws[b].watch.exited[i] = true
			m.cut(i, b, 5*ms)
		}
	}
}

// wrote pushes the table.
func (g *modelGateway) wrote() {
	for b := range g.m.gws {
		if b != g.i {
			o := g.m.gws[b]
			g.m.net(func() { o.pull(g.i) })
		}
	}
}

func (g *modelGateway) pull(from int) {
	if !g.linkedTo(from) {
		return
	}
	for part, err := range g.m.gws[from].table.Delta(g.table.Digest()) {
		if err != nil {
			panic(err)
		}
		if _, err := g.table.Merge(part); err != nil {
			panic(err)
		}
	}
}

func (m *model) antiEntropy() {
	for _, g := range m.gws {
		for b := range m.gws {
			if b != g.i {
				g.pull(b)
			}
		}
	}
	m.after(5*time.Second, m.antiEntropy)
}

// The Manager's half, as in ownership.go, failover.go, copies.go and drain.go.

func (g *modelGateway) ownershipNow() ownership {
	if g.ownership != none {
		return g.ownership
	}
	if own, ok := g.table.Own(modelDevice); ok && !own.Released {
		return active
	}
	return none
}

func (g *modelGateway) applyTableRow() {
	row, known := g.table.Latest(modelDevice)
	g.transition(g.ownershipNow().afterRow(g.node, row, known))
}

func (g *modelGateway) transition(s ownership, mv action) {
	g.ownership = s
	if s == active {
		g.ownership = none
	}
	switch mv {
	case noAction:
	case pause:
		g.m.logf("%d is paused", g.i)
		g.paused, g.pausedUntil = true, g.m.now+600*ms
	case drop:
		row, _ := g.table.Latest(modelDevice)
		g.m.logf("%d drops, because %d has epoch %x, claimed %v", g.i, row.Owner[0]-1, row.Epoch, row.Claimed)
		g.forget(true)
	case rehandshake, resume:
		own, ok := g.table.Own(modelDevice)
		if !ok {
			return
		}
		g.m.logf("%d claims the device again", g.i)
		g.table.Claim([]placement.Session{own}, g.stamp())
		g.wrote()
		if mv == resume {
			g.paused, g.pausedUntil = false, 0
			return
		}
		g.initiate()
	}
}

// confirmed is the engine's event Confirmed.
func (g *modelGateway) confirmed() {
	g.known = true
	g.watch.claim++
	own, _ := g.table.Own(modelDevice)
	own.Device, own.Released, own.Handshake = modelDevice, false, time.Unix(1e9, 0)
	own.Index, own.Previous = uint32(g.current), own.Index
	boot := g.boot
	g.m.after(0, func() {
		if g.boot != boot || !g.up {
			return
		}
		g.table.Confirm(own, g.stamp())
		own, _ := g.table.Own(modelDevice)
		g.m.logf("%d confirms, epoch %x", g.i, own.Epoch)
		g.ownership = none
		g.wrote()
		g.export()
	})
}

func (g *modelGateway) forget(dropped bool) {
	known := g.known
	g.keys, g.current, g.next, g.paused, g.pausedUntil, g.initiating, g.known = map[uint64]*modelKey{}, 0, 0, false, 0, 0, false
	if !known {
		return
	}
	boot := g.boot
	g.m.after(0, func() { // Ended
		if g.boot != boot || !g.up || g.known {
			return
		}
		own, ok := g.table.Own(modelDevice)
		owner, owned := g.table.Owner(modelDevice)
		g.ownership, g.successor = none, [2]int{}
		if ok {
			own.Released = true
			g.table.Put(own)
			g.wrote()
		}
		if owned && owner.Owner == g.node && dropped {
			g.transition(active, rehandshake)
		}
	})
}

func (g *modelGateway) weighted() []placement.Candidate {
	out := []placement.Candidate{{Node: g.node, Capacity: 1}}
	for b, ok := range g.alive {
		if ok {
			out = append(out, placement.Candidate{Node: g.m.gws[b].node, Capacity: 1})
		}
	}
	return out
}

// look copies the session to another successor, if there is one.
func (g *modelGateway) look() {
	successors := g.successors(g.node)
	if len(successors) > 0 && g.ownershipNow() == active {
		if h := int(successors[0][0]); g.successor != [2]int{h, g.m.gws[h-1].boot} {
			g.export()
		}
	}
}

func (g *modelGateway) export() {
	successors := g.successors(g.node)
	if len(successors) == 0 || g.ownershipNow() != active {
		return
	}
	h := g.m.gws[int(successors[0][0])-1]
	e := g.cut(h.boot)
	if e == nil {
		return
	}
	g.m.net(func() {
		if g.linkedTo(h.i) && h.keep(e) {
			g.m.net(func() { g.successor = [2]int{h.i + 1, e.boot} })
		}
	})
}

// drain transfers the device.
func (g *modelGateway) drain() {
	successors := g.successors(g.node)
	if len(successors) == 0 || g.ownershipNow() != active {
		return
	}
	h := g.m.gws[int(successors[0][0])-1]
	e := g.cut(h.boot)
	if e == nil {
		return
	}
	g.m.logf("%d drains to %d", g.i, h.i)
	g.paused, g.ownership, g.transferredTo, g.pausedUntil = true, transferred, 0, g.m.now+200*ms
	acked := false
	g.m.net(func() {
		if g.linkedTo(h.i) && h.keep(e) {
			h.takeOverDevice()
			g.m.net(func() { acked, g.transferredTo, g.transferredAt = true, h.i+1, g.m.now })
		}
	})
	boot := g.boot
	g.m.after(time.Second, func() {
		if acked || g.boot != boot || g.ownership != transferred {
			return
		}
		g.m.logf("%d resumes", g.i)
		g.ownership, g.paused, g.pausedUntil = none, false, 0
		g.applyTableRow()
	})
}

func (g *modelGateway) ownerDown(dead int) {
	for rank, h := range g.successors(g.m.gws[dead].node) {
		if h != g.node {
			continue
		}
		boot := g.boot
		g.m.after(time.Duration(rank)*rankDelay, func() {
			owner, ok := g.table.Owner(modelDevice)
			if g.up && g.boot == boot && ok && owner.Owner == g.m.gws[dead].node && !g.alive[dead] && !g.linkedTo(dead) {
				if g.watch.holdsBack(owner.Owner) {
					g.m.after(failoverInterval, func() { g.ownerDown(dead) })
					return
				}
				g.takeOverDevice()
			}
		})
	}
}

func (g *modelGateway) takeOverDevice() {
	if g.held == nil {
		if g.ownershipNow() == none {
			g.ownership = initiating
		}
		g.initiate()
		return
	}
	s, _ := g.table.Owner(modelDevice)
	s.Device, s.Handshake = modelDevice, time.Unix(1e9, 0)
	g.table.Claim([]placement.Session{s}, g.stamp())
	g.wrote()
	g.ownership = none
	g.takeOver()
	g.expireClaim()
	for _, d := range keepaliveRetries {
		g.m.after(d, g.keepalive)
	}
	g.m.after(copyAfterTakeover, g.export)
}

func (g *modelGateway) cancelFailover(o int) {
	if owner, ok := g.table.Owner(modelDevice); g.ownership == initiating && ok && owner.Owner == g.m.gws[o].node {
		g.ownership = none
		if g.current == 0 || g.ownershipNow() == none {
			g.forget(true)
		}
	}
}

func (g *modelGateway) keepaliveAll() {
	if owner, ok := g.table.Owner(modelDevice); ok && owner.Owner == g.node {
		g.keepalive()
		for _, d := range keepaliveRetries {
			g.m.after(d, g.keepalive)
		}
	}
}

// The engine's half.

func (g *modelGateway) cut(boot int) *modelExport {
	e := &modelExport{boot: boot, parts: map[uint64][2]uint64{}}
	if g.current == 0 || g.paused {
		return nil
	}
	for id, k := range g.keys {
		if id == g.next || k.exports+1 >= modelParts || k.size < modelParts {
			continue
		}
		k.exports++
		lo := k.lo + k.exports*k.size
		e.parts[id] = [2]uint64{lo, lo + k.size}
		g.ends[id] = max(g.ends[id], k.end)
	}
	if _, ok := e.parts[g.current]; !ok {
		return nil
	}
	return e
}

func (g *modelGateway) keep(e *modelExport) bool {
	if e.boot != g.boot {
		return false
	}
	for id, p := range e.parts {
		if p[0] < g.ends[id] {
			return false
		}
	}
	for id, p := range e.parts {
		g.ends[id] = p[1]
	}
	g.held = e
	g.m.logf("%d holds a copy", g.i)
	return true
}

func (g *modelGateway) takeOver() {
	e := g.held
	g.held = nil
	fresh := false
	for id, p := range e.parts {
		if g.m.now-g.m.born[id] > 180*time.Second {
			continue
		}
		g.keys[id] = newModelKey(p[0], p[1], true)
		g.current = max(g.current, id)
		fresh = true
	}
	if !fresh {
		g.initiate()
		return
	}
	g.m.logf("%d takes over", g.i)
	g.known, g.paused, g.pausedUntil = true, false, 0
	g.heard = g.m.now
	g.keepalive()
	boot, current := g.boot, g.current
	g.m.after(time.Second+time.Duration(g.m.rnd.IntN(2000))*ms, func() { g.renew(boot, current) })
}

// renew is the paced rekey after a takeover.
func (g *modelGateway) renew(boot int, current uint64) {
	switch {
	case g.boot != boot || g.current != current:
	case g.paused, g.watch.inMinority && g.keys[current] != nil && !g.keys[current].imported && g.m.now-g.heard > 300*ms:
		g.m.after(time.Second, func() { g.renew(boot, current) })
	default:
		g.initiate()
	}
}

// keepalive sends an empty message under each key, the oldest first.
func (g *modelGateway) keepalive() {
	ids := make([]uint64, 0, 2)
	for id := range g.keys {
		ids = append(ids, id)
	}
	slices.Sort(ids)
	for _, id := range ids {
		if id != g.next {
			g.send(id, 0)
		}
	}
}

func (g *modelGateway) send(id, reply uint64) {
	k := g.keys[id]
	if !g.up || k == nil || g.paused || g.watch.muted || k.next >= k.end || g.m.now-g.m.born[id] > 180*time.Second {
		return
	}
	counter := k.next
	k.next++
	if by, twice := g.m.used[[2]uint64{id, counter}]; twice {
		g.m.broken = fmt.Sprintf("counter %d of key %d was sent by %d and %d", counter, id, by, g.i)
	}
	g.m.used[[2]uint64{id, counter}] = g.i
	g.m.net(func() { g.m.clientReceives(g.i, id, counter, reply) })
}

func (g *modelGateway) initiate() {
	if !g.up {
		return
	}
	g.paused, g.pausedUntil = false, 0
	if g.initiating != 0 && g.m.now-g.initiated < 5*time.Second {
		return
	}
	g.m.keys++
	id := g.m.keys
	g.initiating, g.initiated = id, g.m.now
	boot := g.boot
	g.m.logf("%d initiates key %d", g.i, id)
	if !g.watch.muted {
		g.watch.initiated = true
		g.m.net(func() { g.m.clientAnswers(g.i, boot, id) })
	}
	g.m.after(5*time.Second+time.Duration(g.m.rnd.IntN(300))*ms, func() { // retransmission
		if g.boot == boot && g.initiating == id && !g.paused && g.up {
			g.initiating = 0
			if g.ownershipNow() != none {
				g.initiate()
			}
		}
	})
}

// completed receives the response to our initiation.
func (g *modelGateway) completed(boot int, id uint64) {
	if !g.up || g.boot != boot || g.initiating != id {
		return
	}
	g.initiating = 0
	g.install(id)
	g.current = id
	g.paused, g.pausedUntil = false, 0
	g.m.logf("%d has key %d as initiator", g.i, id)
	g.heard = g.m.now
	g.send(id, 0)
	g.confirmed()
}

func (g *modelGateway) install(id uint64) {
	for old := range g.keys {
		if old != g.current {
			delete(g.keys, old)
		}
	}
	g.keys[id] = newModelKey(0, 1<<60, false)
}

// answer receives a client's initiation, and passes it to the owner once.
func (g *modelGateway) answer(hops int) {
	if !g.up {
		return
	}
	owner, owned := g.table.Owner(modelDevice)
	if o := int(owner.Owner[0]) - 1; owned && o != g.i && g.alive[o] && hops == 0 && g.passesOn(owner) {
		g.m.net(func() {
			if g.linkedTo(o) {
				g.m.gws[o].answer(1)
			}
		})
		return
	}
	g.m.keys++
	id, boot := g.m.keys, g.boot
	g.install(id)
	g.m.born[id] = g.m.now
	g.next = id
	g.m.net(func() {
		if g.m.letsIn(g.i) {
			g.m.clientInitiated(g.i, boot, id)
		}
	})
}

// receives opens a packet of the client.
func (g *modelGateway) receives(id, counter, ping uint64, hops int) {
	if !g.up {
		return
	}
	k := g.keys[id]
	if k == nil {
		g.misrouted(id, counter, ping, hops)
		return
	}
	if k.received[counter] {
		return
	}
	k.received[counter] = true
	g.heard = g.m.now
	if id == g.next {
		g.next, g.current = 0, id
		g.paused, g.pausedUntil = false, 0
		g.m.logf("%d has key %d as responder", g.i, id)
		g.confirmed()
	} else if k.imported && id == g.current {
		k.imported = false
		g.m.logf("%d hears the device under imported keys", g.i)
		if g.ownershipNow().confirmedBy(true) {
			g.confirmed()
		}
	}
	if g.pausedUntil != 0 && g.m.now >= g.pausedUntil {
		g.pausedUntil = 1<<63 - 1
		g.hearsAgain()
	}
	if ping != 0 && g.current != 0 {
		g.send(g.current, ping)
	}
}

// hearsAgain reacts to a device that sends to this gateway although another one owns it.
func (g *modelGateway) hearsAgain() {
	is := g.ownershipNow()
	if is == transferred {
		g.pausedUntil = g.m.now + 100*ms
		if g.transferredTo == 0 {
			return
		}
	}
	next, m := is.afterHeard(g.m.now-g.transferredAt, false)
	if o := g.transferredTo - 1; m == askSuccessorToRetry {
		g.m.net(func() {
			if h := g.m.gws[o]; g.linkedTo(o) && h.ownershipNow() == active {
				h.keepalive()
			}
		})
	}
	g.transition(next, m)
}

// misrouted receives a packet under an unknown key.
func (g *modelGateway) misrouted(id, counter, ping uint64, hops int) {
	owner, ok := g.table.ByIndex(uint32(id))
	if o := int(owner.Owner[0]) - 1; !ok || (hops > 0 && o != g.i) {
		return
	}
	if o := int(owner.Owner[0]) - 1; o == g.i {
		if g.ownershipNow() == active {
			g.initiate()
		}
	} else if g.alive[o] {
		g.m.net(func() {
			if g.linkedTo(o) {
				g.m.gws[o].receives(id, counter, ping, 1)
			}
		})
	}
}

// The client.

// shaking reports whether the client has given up its gateway and starts handshakes, or is about to.
func (c *modelClient) shaking(now time.Duration) bool {
	return now-c.handshake < 30*time.Second || (c.waiting && now-c.unheard > 5*time.Second)
}

func (m *model) clientReceives(from int, id, counter, reply uint64) {
	c := &m.client
	seen := c.keys[id]
	if !m.letsIn(from) || seen == nil || seen[counter] || counter+modelWindow < c.highest[id] {
		return
	}
	seen[counter] = true
	c.highest[id] = max(c.highest[id], counter)
	c.endpoint, c.waiting = from, false
	if id == c.next {
		c.current, c.next = id, 0
		m.trim()
	}
	if _, ok := c.pings[reply]; ok {
		delete(c.pings, reply)
		c.answered++
	}
}

// trim keeps the current, the previous and the next key.
func (m *model) trim() {
	c := &m.client
	previous := uint64(0)
	for id := range c.keys {
		if id < c.current {
			previous = max(previous, id)
		}
	}
	for id := range c.keys {
		if id != previous && id != c.current && id != c.next {
			delete(c.keys, id)
			delete(c.highest, id)
		}
	}
}

// clientAnswers answers an initiation of a gateway, which its client follows.
func (m *model) clientAnswers(from, boot int, id uint64) {
	c := &m.client
	if !m.letsIn(from) || id <= c.next || id <= c.current {
		return
	}
	c.endpoint, c.next, c.crossed = from, id, true
	c.keys[id] = map[uint64]bool{}
	m.born[id] = m.now
	m.trim()
	g := m.gws[from]
	m.net(func() {
		if m.hears(from) {
			g.completed(boot, id)
		}
	})
}

// clientInitiated receives the response to the client's initiation.
func (m *model) clientInitiated(from, boot int, id uint64) {
	c := &m.client
	if id <= c.current || c.crossed {
		return
	}
	c.current, c.next, c.endpoint, c.waiting = id, 0, from, false
	c.keys[id] = map[uint64]bool{}
	m.trim()
	m.clientSends(0)
}

func (m *model) clientSends(ping uint64) {
	c := &m.client
	c.sent++
	id, counter, to := c.current, c.sent, c.endpoint
	if id == 0 || m.now-m.born[id] > 180*time.Second {
		return
	}
	m.net(func() {
		if m.hears(to) {
			m.gws[to].receives(id, counter, ping, 0)
		}
	})
}

// clientTick is a ping a second, and the client's own handshakes.
func (m *model) clientTick() {
	c := &m.client
	defer m.after(time.Duration(500+m.rnd.IntN(1000))*ms, m.clientTick)
	for p, at := range c.pings {
		if m.now-at > 2*time.Second {
			delete(c.pings, p)
			c.lost++
		}
	}
	if !c.waiting {
		c.waiting, c.unheard = true, m.now
	}
	old := c.current == 0 || m.now-m.born[c.current] > 120*time.Second
	if (old || m.now-c.unheard > 15*time.Second) && m.now-c.handshake > 5*time.Second {
		c.handshake, c.crossed = m.now, false
		to := c.endpoint
		m.logf("client sends an initiation to %d", to)
		m.net(func() {
			if m.hears(to) {
				m.gws[to].answer(0)
			}
		})
	}
	m.clientSends(c.sent + 1)
	c.pings[c.sent] = m.now
}

// expire erases old keys, as the engine does, and ends sessions without keys.
func (m *model) expire() {
	for _, g := range m.gws {
		for id := range g.keys {
			if m.now-m.born[id] > 180*time.Second {
				delete(g.keys, id)
				if id == g.current {
					g.current = 0
				}
			}
		}
		if g.up && g.known && len(g.keys) == 0 && g.initiating == 0 {
			g.forget(false)
			g.current = 0
		}
	}
}

// disturb causes one fault or repair.
func (m *model) disturb(what, a, b int) {
	n := len(m.gws)
	a %= n
	b = (a + 1 + b%(n-1)) % n
	switch what {
	case 0:
		m.kill(a)
	case 1:
		if !m.gws[a].up {
			m.logf("%d starts", a)
			m.gws[a].start()
		}
	case 2:
		m.logf("%d and %d are cut", a, b)
		m.cut(a, b, time.Duration(600+m.rnd.IntN(400))*ms)
	case 3:
		m.logf("%d and %d are linked", a, b)
		m.link(a, b)
	case 4:
		m.cutOff(a)
	case 5:
		m.deaf[a] = false
		for o := range n {
			if o != a {
				m.link(a, o)
			}
		}
	case 6:
		m.reach[a] = !m.reach[a]
		m.logf("the device reaches %d: %v", a, m.reach[a])
	case 7:
		m.gws[a].drain()
	case 8: // the owner dies
		if owner, ok := m.gws[a].table.Owner(modelDevice); ok {
			m.kill(int(owner.Owner[0]) - 1)
		}
	case 9:
		m.cutOneWay(a, b)
	case 10:
		m.deafen(a)
	case 11:
		m.cutOff(a)
		m.run(time.Duration(m.rnd.IntN(3000)) * ms)
		m.kill(a)
	}
	m.expire()
}

// rest ends all faults, lets time pass and returns what is wrong then.
func (m *model) rest() string {
	m.loss = 0
	clear(m.deaf)
	at := m.gws[m.client.endpoint] // if it has the client's keys, it or the gateway that claimed the device helps before the client's timers do
	known := at.up && at.keys[m.client.current] != nil && !m.client.shaking(m.now)
	for i, g := range m.gws {
		m.reach[i] = true
		if !g.up {
			g.start()
		}
	}
	for a := range m.gws {
		for b := range a {
			if !m.linked[pairOf(a, b)] {
				m.link(a, b)
			}
		}
	}
	m.client.answered = 0
	for begin := m.now; known && m.client.answered == 0; m.run(100 * ms) {
		if m.now-begin > modelHelp {
			return fmt.Sprintf("the client is without an answer %v after all links are back", modelHelp)
		}
	}
	for range modelRest / (5 * time.Second) {
		m.run(5 * time.Second)
		m.expire()
	}
	m.client.lost, m.client.answered = 0, 0
	m.run(20 * time.Second)
	lost, answered := m.client.lost, m.client.answered
	for range modelLife / (5 * time.Second) { // a paused session ends with the next handshake or with its keys
		if m.parted() == "" {
			break
		}
		m.run(5 * time.Second)
		m.expire()
	}
	if wrong := m.parted(); wrong != "" {
		return wrong
	}
	if lost > 1 || answered < 10 { // a handshake may cost one
		return fmt.Sprintf("%d pings lost and %d answered at rest", lost, answered)
	}
	return m.broken
}

// parted returns where the gateways and the client disagree on the owner and its keys.
func (m *model) parted() string {
	owner, ok := m.gws[0].table.Owner(modelDevice)
	if !ok {
		return fmt.Sprintf("no owner after %v", m.now)
	}
	for _, g := range m.gws {
		if o, ok := g.table.Owner(modelDevice); !ok || o != owner {
			return fmt.Sprintf("%d says that the owner is %v, %d says %v", g.i, o.Owner[0], 0, owner.Owner[0])
		}
		if g.node != owner.Owner && (g.current != 0 || g.ownershipNow() != none) {
			return fmt.Sprintf("%d has keys and ownership %d, but %d is the owner", g.i, g.ownershipNow(), owner.Owner[0]-1)
		}
	}
	o := m.gws[owner.Owner[0]-1]
	if k := o.keys[o.current]; owner.Claimed && (k == nil || k.imported) { // its own keys need no confirmation
		return fmt.Sprintf("the claim of %d was not confirmed after %v", o.i, m.now)
	}
	if m.client.endpoint != o.i || m.client.current != o.current || o.paused {
		return fmt.Sprintf("the client is at %d with key %d, the owner %d has %d, paused %v", m.client.endpoint, m.client.current, o.i, o.current, o.paused)
	}
	return ""
}

// history runs one history, drawn by rapid or from a seed.
func history(seed uint64, routed, tracing bool, draw func(label string, n int) int) (*model, string) {
	m := newModel(seed, 3+draw("gateways", 3))
	m.tracing = tracing
	if routed {
		m.router = newModelRouter(int(seed / 3))
	}
	m.run(5 * time.Second)
	m.loss = []float64{0, 0.05, 0.2}[draw("loss", 3)]
	for range 1 + draw("events", 20) {
		m.disturb(draw("what", 12), draw("a", 5), draw("b", 5))
		m.run(time.Duration([]int{1, 30, 150, 400, 900, 3000, 20000}[draw("pause", 7)]) * ms)
		if m.broken != "" {
			return m, m.broken
		}
	}
	return m, m.rest()
}

// Whatever the history of copies, lost and repeated messages, changes of successor, false failure detections, partitions,
// crashes and restarts: no counter is used twice, and the session ends up with one owner.
func TestClaimHistories(t *testing.T) {
	for seed := range uint64(*histories) {
		rnd := rand.New(rand.NewPCG(seed, 2))
		draw := func(_ string, n int) int { return rnd.IntN(n) }
		if _, wrong := history(seed, seed%3 == 2, false, draw); wrong != "" {
			rnd = rand.New(rand.NewPCG(seed, 2))
			m, _ := history(seed, seed%3 == 2, true, draw)
			for _, line := range m.trace[max(0, len(m.trace)-150):] {
				t.Log(line)
			}
			t.Fatalf("seed %d: %s", seed, wrong)
		}
	}
}

// The same, with histories that rapid shrinks.
func TestClaimLaws(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		seed := rapid.Uint64Range(0, 1000).Draw(t, "seed")
		draw := func(label string, n int) int { return rapid.IntRange(0, n-1).Draw(t, label) }
		if m, wrong := history(seed, false, true, draw); wrong != "" {
			for _, line := range m.trace[max(0, len(m.trace)-80):] {
				t.Log(line)
			}
			t.Fatal(wrong)
		}
	})
}
