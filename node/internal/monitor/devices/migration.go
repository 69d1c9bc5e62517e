package devices

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/internal/session/core"
)

// Each gateway records the devices that it takes over, because no other gateway knows the timing. It broadcasts these records.
// In addition, every gateway sends its whole log to any gateway that connects. So the log is the same everywhere and survives a
// rolling update.

// kindMigrations is a message that carries a list of Migration.
const kindMigrations mesh.Message[arrivalBatch] = "moves"

const (
	maxMoves       = 20
	maxMigrations  = 256
	broadcastPause = 500 * time.Millisecond // minimum time between two broadcasts
)

// migrationWindow is the time within which devices that leave a gateway for the same cause count as one migration. The window
// for api.MoveSpread is long because a standby gateway returns its devices gradually.
var migrationWindow = map[string]time.Duration{api.MoveFailover: 30 * time.Second, api.MoveDrain: 30 * time.Second, api.MoveSpread: 3 * time.Minute}

// Migration counts the devices that moved from one gateway to another for one cause. Only the destination gateway (To) modifies
// it.
type Migration struct {
	From    gateway.ID    `cbor:"1,keyasint"`
	To      gateway.ID    `cbor:"2,keyasint"`
	Cause   string        `cbor:"3,keyasint"`
	Time    int64         `cbor:"4,keyasint"` // when the first device moved, in milliseconds since 1970
	Devices int32         `cbor:"5,keyasint"`
	Gap     time.Duration `cbor:"6,keyasint"` // longest time between the source gateway's last heartbeat and a device being served; 0 if unknown
	Version uint64        `cbor:"7,keyasint"` // grows with each change

	heard    time.Time // the source gateway's last heartbeat, by the monotonic clock; zero if unknown
	reported uint64    // the Version last passed to CollectorConfig.Migrated
	tallied  bool      // Counters includes at least one device of this migration
}

// migratingDevice is a device that was taken over and has not responded yet.
type migratingDevice struct {
	*Migration
	counted bool
	tallied bool // included in Counters, even if the claim is withdrawn later
}

// migrationLog holds the most recent migrations of all gateways.
type migrationLog struct {
	self   gateway.ID
	now    func() time.Time
	wakeup chan struct{} // capacity 1: there is something to broadcast

	counters *counters

	mu         sync.Mutex                // guards the fields below, and the migrations
	migrations []*Migration              // sorted by Time
	open       map[gateway.ID]*Migration // migrations to this gateway that more devices may join, keyed by source gateway
	pending    map[cluster.Key]migratingDevice
	heard      map[gateway.ID]time.Time // last heartbeats of gateways that are down
}

func newMigrationLog(self gateway.ID, now func() time.Time) *migrationLog {
	return &migrationLog{
		self: self, now: now, wakeup: make(chan struct{}, 1), counters: newCounters(),
		open: map[gateway.ID]*Migration{}, pending: map[cluster.Key]migratingDevice{}, heard: map[gateway.ID]time.Time{},
	}
}

func (l *migrationLog) onMeshEvent(e mesh.Event) {
	if e.Kind == mesh.Heartbeat {
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	switch id := e.Member.ID; {
	case e.Kind == mesh.Down && e.Member.Heartbeat != nil:
		l.heard[id] = time.Now().Add(-e.Member.HeartbeatAge)
	case e.Kind == mesh.Synced:
		delete(l.heard, id)
		delete(l.open, id) // that gateway's next failure starts a new migration
		loop.Wake(l.wakeup)
	}
}

// begin records that this gateway takes over sessions. The continued argument lists the devices that keep their keys.
// These devices are added to Migration.Devices at once, because an idle device may stay silent for a long time. The other
// devices are added when they respond.
func (l *migrationLog) begin(cause string, sessions []placement.Session, continued []cluster.Key) {
	l.mu.Lock()
	defer l.mu.Unlock()
	now := l.now().UnixMilli()
	for _, s := range sessions {
		if s.Owner.IsZero() { // the device was only just connecting
			continue
		}
		a := l.open[s.Owner]
		if a == nil || a.Cause != cause || now-a.Time > migrationWindow[cause].Milliseconds() {
			a = &Migration{From: s.Owner, To: l.self, Cause: cause, Time: now}
			if cause == api.MoveFailover {
				a.heard = l.heard[s.Owner]
			}
			l.open[s.Owner] = a
			l.insert(a)
		}
		if l.pending[s.Device].Migration != a {
			l.pending[s.Device] = migratingDevice{Migration: a}
		}
	}
	for _, k := range continued {
		l.count(k, true)
	}
}

// count adds a pending device to its migration if served is true, and removes it otherwise. l.mu is held.
func (l *migrationLog) count(k cluster.Key, served bool) {
	p, ok := l.pending[k]
	switch {
	case !ok || p.counted == served:
		return
	case !served:
		p.Devices--
	case l.now().UnixMilli()-p.Time > 2*migrationWindow[p.Cause].Milliseconds(): // too late: this is an ordinary reconnect
		return
	default:
		p.Devices++
		if !p.heard.IsZero() {
			p.Gap = max(p.Gap, time.Since(p.heard), time.Microsecond)
		}
		if !p.tallied {
			l.counters.served(p.Migration)
		}
	}
	p.Version++
	l.pending[k] = migratingDevice{p.Migration, served, true}
	loop.Wake(l.wakeup)
}

// confirmed records that a device has responded to this gateway. The two methods below record the other outcomes: "failed" that the
// device will never respond, and "withdrawn" that its claim was withdrawn although it may still respond.
func (l *migrationLog) confirmed(k cluster.Key) { l.settle(k, true, true) }
func (l *migrationLog) failed(k cluster.Key)    { l.settle(k, false, true) }
func (l *migrationLog) withdrawn(k cluster.Key) { l.settle(k, false, false) }

func (l *migrationLog) settle(k cluster.Key, served, final bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if _, ok := l.pending[k]; ok && final && !served {
		l.counters.add(&l.counters.Abandoned)
	}
	l.count(k, served)
	if final {
		delete(l.pending, k)
	}
}

// insert adds a migration. If the log is full, it drops the oldest, preferably one without devices. l.mu is held.
func (l *migrationLog) insert(a *Migration) {
	if len(l.migrations) >= maxMigrations {
		i := max(0, slices.IndexFunc(l.migrations[:maxMigrations/2], func(o *Migration) bool { return o.Devices == 0 }))
		if a.To != l.self && a.Time < l.migrations[0].Time {
			return
		}
		l.migrations = slices.Delete(l.migrations, i, i+1)
	}
	i, _ := slices.BinarySearchFunc(l.migrations, a, func(a, b *Migration) int {
		return cmp.Or(cmp.Compare(a.Time, b.Time), slices.Compare(a.From[:], b.From[:]), slices.Compare(a.To[:], b.To[:]))
	})
	l.migrations = slices.Insert(l.migrations, i, a)
}

func (l *migrationLog) merge(received []Migration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, a := range received {
		same := func(o *Migration) bool {
			return o.Time == a.Time && o.From == a.From && o.To == a.To && o.Cause == a.Cause
		}
		if i := slices.IndexFunc(l.migrations, same); i < 0 {
			l.insert(&a)
		} else if known := l.migrations[i]; a.Version > known.Version {
			known.Devices, known.Gap, known.Version = a.Devices, a.Gap, a.Version
		}
	}
}

func (l *migrationLog) all() []Migration {
	l.mu.Lock()
	defer l.mu.Unlock()
	out := make([]Migration, len(l.migrations))
	for i, a := range l.migrations {
		out[i] = *a
	}
	return out
}

// Record counts a report of the session core. It does not block.
func (c *Collector) Record(r core.Report) {
	switch n := c.moves.counters; r := r.(type) {
	case core.Steered:
		n.steered(r.Outcome)
	case core.TakenOver:
		c.moves.begin(r.Cause, r.Sessions, r.Continued)
	case core.Kept:
		c.moves.begin(api.MoveFailover, []placement.Session{placement.Session(r)}, nil)
		c.moves.confirmed(r.Device)
	case core.Confirmed:
		c.moves.confirmed(r.Device)
	case core.Withdrawn:
		c.moves.withdrawn(r)
	case core.Abandoned:
		c.moves.failed(r)
	}
}

// OnMeshEvent counts the failures of gateways. It does not block.
func (c *Collector) OnMeshEvent(e mesh.Event) {
	c.moves.onMeshEvent(e)
	if e.Kind == mesh.Down || e.Kind == mesh.Left {
		c.moves.counters.gatewayDown(e.Member.ID)
	}
}

// Run broadcasts the migration log when it changes, until ctx ends. Then it returns nil.
func (c *Collector) Run(ctx context.Context) error {
	for loop.Wait(ctx, c.moves.wakeup, nil) {
		if loop.Sleep(ctx, broadcastPause) != nil { // wait first: a failover has more urgent messages
			return nil
		}
		c.reportMigrations()
		all := c.moves.all()
		if len(all) == 0 {
			continue
		}
		for _, member := range c.cfg.Peers.View().Linked() {
			_ = kindMigrations.Send(c.mesh, member.ID, all) // the next message repeats the whole log
		}
	}
	return nil
}

// reportMigrations calls CollectorConfig.Migrated for each changed migration to this gateway.
func (c *Collector) reportMigrations() {
	c.moves.mu.Lock()
	defer c.moves.mu.Unlock()
	for _, a := range c.moves.migrations {
		if a.To == c.cfg.Self && a.reported < a.Version {
			a.reported = a.Version
			c.cfg.Migrated(*a)
		}
	}
}

func (c *Collector) onMigrations(_ gateway.ID, received arrivalBatch) error {
	c.moves.merge(received)
	return nil
}

// year10000 is in milliseconds since 1970. Later times cannot be encoded as JSON.
const year10000 = 253_402_300_800_000

type arrivalBatch []Migration

// Valid reports whether the batch is within the size limit. It also removes invalid migrations, such as those with a cause that
// only later versions know.
func (b *arrivalBatch) Valid() bool {
	n := len(*b)
	*b = slices.DeleteFunc(*b, func(a Migration) bool {
		return migrationWindow[a.Cause] == 0 || a.Devices < 0 || a.Gap < 0 || a.Time < 0 || a.Time >= year10000
	})
	return n <= maxMigrations
}

// Moves returns the most recent migrations in the cluster, newest first. The name function maps a gateway's ID to its name.
func (c *Collector) Moves(name func(gateway.ID) string) []api.Move {
	return groupMigrations(c.moves.all(), name)
}

// groupMigrations combines migrations with the same source and cause, at about the same time, into one api.Move each. The input
// must be sorted by Time.
func groupMigrations(migrations []Migration, name func(gateway.ID) string) []api.Move {
	moves, last := []api.Move{}, map[gateway.ID]int{}
	for _, a := range migrations {
		if a.Devices == 0 {
			continue
		}
		at, to := time.UnixMilli(a.Time).UTC(), name(a.To)
		i, ok := last[a.From]
		if !ok || moves[i].Cause != a.Cause || at.Sub(moves[i].Time) > migrationWindow[a.Cause] || slices.Contains(moves[i].To, to) {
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

// GapBounds are the upper bounds of the buckets of [Counters.Gaps]. A failover with copied keys takes 0.6 s; a lost handshake
// adds 5 s.
var GapBounds = [...]time.Duration{
	100 * time.Millisecond, 250 * time.Millisecond, 500 * time.Millisecond, 650 * time.Millisecond, 800 * time.Millisecond,
	time.Second, 1500 * time.Millisecond, 2 * time.Second, 3 * time.Second, 6 * time.Second, 16 * time.Second, 30 * time.Second,
}

// Counters holds this gateway's event counts since New. They never decrease.
type Counters struct {
	AnsweredHere uint64 // initiations that steering assigned to this gateway
	PassedOn     uint64 // initiations forwarded to another gateway
	NotPassedOn  uint64 // initiations answered here because forwarding them failed
	Returned     uint64 // forwarded initiations that the other gateway could not answer

	Losses    map[gateway.ID]uint64 // how often each other gateway went down
	Failovers uint64                // gateway failures after which this gateway took over devices
	Taken     map[string]uint64     // devices taken over and served, by api.Move.Cause
	Abandoned uint64                // devices whose takeover was abandoned

	// Gaps is a cumulative histogram, with the buckets GapBounds, of each device's failover time: from the last heartbeat of the
	// failed gateway until this gateway served the device. GapCount and GapSum also include times above all bounds.
	Gaps     [len(GapBounds)]uint64
	GapCount uint64
	GapSum   time.Duration
}

// counters is Counters with a lock.
type counters struct {
	mu sync.Mutex // guards the field below; no other lock is taken while it is held
	Counters
}

func newCounters() *counters {
	return &counters{Counters: Counters{Losses: map[gateway.ID]uint64{}, Taken: map[string]uint64{}}}
}

// add increments one of c's own fields.
func (c *counters) add(field *uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	*field++
}

func (c *counters) steered(outcome core.SteeringOutcome) {
	c.add([...]*uint64{
		core.AnsweredHere: &c.AnsweredHere, core.PassedOn: &c.PassedOn, core.NotPassedOn: &c.NotPassedOn, core.Returned: &c.Returned,
	}[outcome])
}

func (c *counters) gatewayDown(gateway gateway.ID) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.Losses[gateway]++
}

// served counts one device of a migration. The migrationLog's lock is held.
func (c *counters) served(a *Migration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.Taken[a.Cause]++
	if a.Cause == api.MoveFailover && !a.tallied {
		c.Failovers++
	}
	a.tallied = true
	if a.heard.IsZero() {
		return
	}
	gap := time.Since(a.heard)
	c.GapCount, c.GapSum = c.GapCount+1, c.GapSum+gap
	for i, bound := range GapBounds {
		if gap <= bound {
			c.Gaps[i]++
		}
	}
}

// Counters returns a snapshot of the counters.
func (c *Collector) Counters() Counters {
	n := c.moves.counters
	n.mu.Lock()
	defer n.mu.Unlock()
	out := n.Counters
	out.Losses, out.Taken = maps.Clone(n.Losses), maps.Clone(n.Taken)
	return out
}
