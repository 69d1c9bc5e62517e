package session

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/placement"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/loop"
)

// A gateway records which devices it takes over, for only it knows when. It tells the others, and each tells all that it
// knows to a gateway that connects. So the record is the same everywhere, and outlives a rolling update.

// kindMoves is a message with a list of Arrival.
const kindMoves mesh.Message[arrivalBatch] = "moves"

const (
	maxMoves    = 20
	maxArrivals = 256
	tellPause   = 500 * time.Millisecond // between two messages
)

// moveWindow is the time in which devices that leave a gateway for one cause count as one move. A standby gateway returns
// its devices one by one.
var moveWindow = map[string]time.Duration{api.MoveFailover: 30 * time.Second, api.MoveDrain: 30 * time.Second, api.MoveSpread: 3 * time.Minute}

// Arrival is one gateway's part of a move. Only that gateway changes it.
type Arrival struct {
	From    cluster.GatewayID `cbor:"1,keyasint"`
	To      cluster.GatewayID `cbor:"2,keyasint"`
	Cause   string            `cbor:"3,keyasint"`
	Time    int64             `cbor:"4,keyasint"` // of the first device, in milliseconds since 1970
	Devices int32             `cbor:"5,keyasint"`
	Gap     time.Duration     `cbor:"6,keyasint"` // the longest from From's last heartbeat until a device was served; 0: unknown
	Version uint64            `cbor:"7,keyasint"` // grows with each change

	heard    time.Time // From's last heartbeat, by the monotonic clock; zero: unknown
	reported uint64    // the Version that Config.Arrived has got
	tallied  bool      // Counters have one of its devices
}

// arriving is a device that was taken over and has not answered yet.
type arriving struct {
	*Arrival
	counted bool
	tallied bool // Counters have it, and keep it if it is withdrawn
}

// moveLog is the last arrivals at all gateways.
type moveLog struct {
	self   cluster.GatewayID
	now    func() time.Time
	wakeup chan struct{} // capacity 1: there is something to tell

	counters *counters

	mu       sync.Mutex                     // guards the fields below, and the arrivals
	arrivals []*Arrival                     // by Time
	open     map[cluster.GatewayID]*Arrival // own ones that further devices may join, by From
	pending  map[cluster.Key]arriving
	heard    map[cluster.GatewayID]time.Time // last heartbeats of gateways that are down
}

func newMoveLog(self cluster.GatewayID, now func() time.Time) *moveLog {
	return &moveLog{
		self: self, now: now, wakeup: make(chan struct{}, 1), counters: newCounters(),
		open: map[cluster.GatewayID]*Arrival{}, pending: map[cluster.Key]arriving{}, heard: map[cluster.GatewayID]time.Time{},
	}
}

func (l *moveLog) onMeshEvent(e mesh.Event) {
	if e.Kind == mesh.Heartbeat {
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	switch id := cluster.GatewayID(e.Member.ID); {
	case e.Kind == mesh.Down && e.Member.Heartbeat != nil:
		l.heard[id] = time.Now().Add(-e.Member.HeartbeatAge)
	case e.Kind == mesh.Synced:
		delete(l.heard, id)
		delete(l.open, id) // its next death is another one
		loop.Wake(l.wakeup)
	}
}

// begin notes that this gateway takes over sessions. Those that it continues under their keys count at once, because an
// idle device is not heard for long. The others count when they answer.
func (l *moveLog) begin(cause string, sessions []placement.Session, continued []cluster.Key) {
	l.mu.Lock()
	defer l.mu.Unlock()
	now := l.now().UnixMilli()
	for _, s := range sessions {
		if s.Owner.IsZero() { // it was just connecting
			continue
		}
		a := l.open[s.Owner]
		if a == nil || a.Cause != cause || now-a.Time > moveWindow[cause].Milliseconds() {
			a = &Arrival{From: s.Owner, To: l.self, Cause: cause, Time: now}
			if cause == api.MoveFailover {
				a.heard = l.heard[s.Owner]
			}
			l.open[s.Owner] = a
			l.insert(a)
		}
		if l.pending[s.Device].Arrival != a {
			l.pending[s.Device] = arriving{Arrival: a}
		}
	}
	for _, k := range continued {
		l.count(k, true)
	}
}

// count includes a pending device in its arrival, or leaves it out. l.mu is held.
func (l *moveLog) count(k cluster.Key, served bool) {
	p, ok := l.pending[k]
	switch {
	case !ok || p.counted == served:
		return
	case !served:
		p.Devices--
	case l.now().UnixMilli()-p.Time > 2*moveWindow[p.Cause].Milliseconds(): // it has connected again
		return
	default:
		if p.Devices++; !p.heard.IsZero() {
			p.Gap = max(p.Gap, time.Since(p.heard), time.Microsecond)
		}
		if !p.tallied {
			l.counters.served(p.Arrival)
		}
	}
	p.Version++
	l.pending[k] = arriving{p.Arrival, served, true}
	loop.Wake(l.wakeup)
}

// confirmed notes that a device has answered this gateway, failed that it will not, and withdrawn that it has not so far.
func (l *moveLog) confirmed(k cluster.Key) { l.settle(k, true, true) }
func (l *moveLog) failed(k cluster.Key)    { l.settle(k, false, true) }
func (l *moveLog) withdrawn(k cluster.Key) { l.settle(k, false, false) }

func (l *moveLog) settle(k cluster.Key, served, final bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if _, ok := l.pending[k]; ok && final && !served {
		l.counters.add(&l.counters.Abandoned)
	}
	if l.count(k, served); final {
		delete(l.pending, k)
	}
}

// insert adds an arrival. If there are too many it drops the oldest, preferably one without devices. l.mu is held.
func (l *moveLog) insert(a *Arrival) {
	if len(l.arrivals) >= maxArrivals {
		i := max(0, slices.IndexFunc(l.arrivals[:maxArrivals/2], func(o *Arrival) bool { return o.Devices == 0 }))
		if a.To != l.self && a.Time < l.arrivals[0].Time {
			return
		}
		l.arrivals = slices.Delete(l.arrivals, i, i+1)
	}
	i, _ := slices.BinarySearchFunc(l.arrivals, a, func(a, b *Arrival) int {
		return cmp.Or(cmp.Compare(a.Time, b.Time), slices.Compare(a.From[:], b.From[:]), slices.Compare(a.To[:], b.To[:]))
	})
	l.arrivals = slices.Insert(l.arrivals, i, a)
}

func (l *moveLog) merge(told []Arrival) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, a := range told {
		same := func(o *Arrival) bool {
			return o.Time == a.Time && o.From == a.From && o.To == a.To && o.Cause == a.Cause
		}
		if i := slices.IndexFunc(l.arrivals, same); i < 0 {
			l.insert(&a)
		} else if known := l.arrivals[i]; a.Version > known.Version {
			known.Devices, known.Gap, known.Version = a.Devices, a.Gap, a.Version
		}
	}
}

func (l *moveLog) all() []Arrival {
	l.mu.Lock()
	defer l.mu.Unlock()
	out := make([]Arrival, len(l.arrivals))
	for i, a := range l.arrivals {
		out[i] = *a
	}
	return out
}

// moveLoop tells the other gateways of arrivals.
func (m *Manager) moveLoop(ctx context.Context) error {
	for loop.Wait(ctx, m.moves.wakeup, nil) {
		if loop.Sleep(ctx, tellPause) != nil { // first: a failover has more urgent messages
			return nil
		}
		m.reportArrivals()
		all := m.moves.all()
		if len(all) == 0 {
			continue
		}
		for _, member := range m.mesh.Members() {
			_ = kindMoves.Send(m.mesh, member.ID, all) // the next message has it all again
		}
	}
	return nil
}

// reportArrivals gives Config.Arrived the arrivals here that have changed.
func (m *Manager) reportArrivals() {
	m.moves.mu.Lock()
	defer m.moves.mu.Unlock()
	for _, a := range m.moves.arrivals {
		if a.To == m.self && a.reported < a.Version {
			a.reported = a.Version
			m.cfg.Arrived(*a)
		}
	}
}

func (m *Manager) onMoves(_ mesh.GatewayID, told arrivalBatch) error {
	m.moves.merge(told)
	return nil
}

type arrivalBatch []Arrival

// Valid also removes the arrivals that make no sense, such as those with the causes of later versions.
func (b *arrivalBatch) Valid() bool {
	const year10000 = 253_402_300_800_000 // from which on a time has no JSON
	n := len(*b)
	*b = slices.DeleteFunc(*b, func(a Arrival) bool {
		return moveWindow[a.Cause] == 0 || a.Devices < 0 || a.Gap < 0 || a.Time < 0 || a.Time >= year10000
	})
	return n <= maxArrivals
}

// Moves returns the last moves in the cluster, the newest first. name returns what a gateway is called.
func (m *Manager) Moves(name func(cluster.GatewayID) string) []api.Move {
	return joinArrivals(m.moves.all(), name)
}

// joinArrivals makes one move of the arrivals from one gateway, for one cause, at about one time. They are sorted by Time.
func joinArrivals(arrivals []Arrival, name func(cluster.GatewayID) string) []api.Move {
	moves, last := []api.Move{}, map[cluster.GatewayID]int{}
	for _, a := range arrivals {
		if a.Devices == 0 {
			continue
		}
		at, to := time.UnixMilli(a.Time).UTC(), name(a.To)
		i, ok := last[a.From]
		if !ok || moves[i].Cause != a.Cause || at.Sub(moves[i].Time) > moveWindow[a.Cause] || slices.Contains(moves[i].To, to) {
			i, last[a.From] = len(moves), len(moves)
			moves = append(moves, api.Move{Time: at, Cause: a.Cause, From: name(a.From)})
		}
		m := &moves[i]
		m.To, m.Devices = append(m.To, to), m.Devices+int(a.Devices)
		slices.Sort(m.To)
		if ms := float64(a.Gap.Microseconds()) / 1000; ms > 0 && (m.Gap == nil || ms > *m.Gap) {
			m.Gap = &ms
		}
	}
	slices.Reverse(moves)
	return moves[:min(len(moves), maxMoves)]
}
