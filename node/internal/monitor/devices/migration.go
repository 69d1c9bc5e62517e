package devices

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/internal/session/core"
)

// Each gateway counts the devices that it takes over, because no other gateway knows the timing. It passes the counts
// to CollectorConfig.Migrated. The history keeps them, and spreads them to the other gateways.

// reportPause is the minimum time between two reports of one migration.
const reportPause = 500 * time.Millisecond

// migrationWindow is the time within which devices that leave a gateway for the same cause count as one migration. The
// window for api.MoveSpread is long because a standby gateway returns its devices gradually.
var migrationWindow = map[string]time.Duration{
	api.MoveFailover: 30 * time.Second, api.MoveDrain: 30 * time.Second, api.MoveSpread: 3 * time.Minute,
}

// Migration counts the devices that moved from one gateway to this gateway for one cause.
type Migration struct {
	From    gateway.ID
	Cause   string
	Time    int64 // when the first device moved, in milliseconds since 1970
	Devices int
	// longest time between the source gateway's last heartbeat and a device being served; 0 if unknown
	Gap     time.Duration
	Version uint64 // grows with each change

	heard   time.Time // the source gateway's last heartbeat, by the monotonic clock; zero if unknown
	tallied bool      // Counters includes at least one device of this migration
}

// migratingDevice is a device that was taken over and has not responded yet.
type migratingDevice struct {
	*Migration
	counted bool
	tallied bool // included in Counters, even if the claim is withdrawn later
}

// migrationTracker follows the migrations to this gateway that are under way.
type migrationTracker struct {
	now    func() time.Time
	wakeup chan struct{} // capacity 1: there is something to report

	counters *counters

	mu      sync.Mutex                // guards the fields below, and the migrations
	changed []*Migration              // not yet reported
	open    map[gateway.ID]*Migration // migrations to this gateway that more devices may join, keyed by source gateway
	pending map[model.Key]migratingDevice
	heard   map[gateway.ID]time.Time // last heartbeats of gateways that are down
}

func newMigrationTracker(now func() time.Time) *migrationTracker {
	return &migrationTracker{
		now:      now,
		wakeup:   make(chan struct{}, 1),
		counters: newCounters(),
		open:     map[gateway.ID]*Migration{},
		pending:  map[model.Key]migratingDevice{},
		heard:    map[gateway.ID]time.Time{},
	}
}

func (t *migrationTracker) onMeshEvent(e mesh.Event) {
	if e.Kind == mesh.Heartbeat {
		return
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	switch id := e.Member.ID; {
	case e.Kind == mesh.Down && e.Member.Heartbeat != nil:
		t.heard[id] = time.Now().Add(-e.Member.HeartbeatAge)
	case e.Kind == mesh.Synced:
		delete(t.heard, id)
		delete(t.open, id) // that gateway's next failure starts a new migration
	}
}

// begin records that this gateway takes over sessions. The continued argument lists the devices that keep their keys.
// These devices are added to Migration.Devices at once, because an idle device may stay silent for a long time. The
// other devices are added when they respond.
func (t *migrationTracker) begin(cause string, sessions []placement.Session, continued []model.Key) {
	t.mu.Lock()
	defer t.mu.Unlock()
	now := t.now().UnixMilli()
	for _, s := range sessions {
		if s.Gateway.IsZero() { // the device was only just connecting
			continue
		}
		a := t.open[s.Gateway]
		if a == nil || a.Cause != cause || now-a.Time > migrationWindow[cause].Milliseconds() {
			a = &Migration{From: s.Gateway, Cause: cause, Time: now}
			if cause == api.MoveFailover {
				a.heard = t.heard[s.Gateway]
			}
			t.open[s.Gateway] = a
		}
		if t.pending[s.Device].Migration != a {
			t.pending[s.Device] = migratingDevice{Migration: a}
		}
	}
	for _, k := range continued {
		t.count(k, true)
	}
}

// count adds a pending device to its migration if served is true, and removes it otherwise. t.mu is held.
func (t *migrationTracker) count(k model.Key, served bool) {
	p, ok := t.pending[k]
	switch {
	case !ok || p.counted == served:
		return
	case !served:
		p.Devices--
	// too late: this is an ordinary reconnect
	case t.now().UnixMilli()-p.Time > 2*migrationWindow[p.Cause].Milliseconds():
		return
	default:
		p.Devices++
		if !p.heard.IsZero() {
			p.Gap = max(p.Gap, time.Since(p.heard), time.Microsecond)
		}
		if !p.tallied {
			t.counters.served(p.Migration)
		}
	}
	p.Version++
	if !slices.Contains(t.changed, p.Migration) {
		t.changed = append(t.changed, p.Migration)
	}
	t.pending[k] = migratingDevice{p.Migration, served, true}
	loop.Wake(t.wakeup)
}

// confirmed records that a device has responded to this gateway. The two methods below record the other outcomes:
// "failed" that the device will never respond, and "withdrawn" that its claim was withdrawn although it may still
// respond.
func (t *migrationTracker) confirmed(k model.Key) { t.settle(k, true, true) }
func (t *migrationTracker) failed(k model.Key)    { t.settle(k, false, true) }
func (t *migrationTracker) withdrawn(k model.Key) { t.settle(k, false, false) }

func (t *migrationTracker) settle(k model.Key, served, final bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if _, ok := t.pending[k]; ok && final && !served {
		t.counters.add(&t.counters.Abandoned)
	}
	t.count(k, served)
	if final {
		delete(t.pending, k)
	}
}

// takeChanged returns the migrations that have changed since the last call.
func (t *migrationTracker) takeChanged() (all []Migration) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, a := range t.changed {
		all = append(all, *a)
	}
	t.changed = nil
	return all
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

// Run passes each migration that changes to CollectorConfig.Migrated, until ctx ends. Then it returns nil.
func (c *Collector) Run(ctx context.Context) error {
	for loop.Wait(ctx, c.moves.wakeup, nil) {
		if loop.Sleep(ctx, reportPause) != nil { // wait first: a failover has more urgent messages
			return nil
		}
		for _, a := range c.moves.takeChanged() {
			c.cfg.Migrated(a)
		}
	}
	return nil
}

// GapBounds are the upper bounds of the buckets of [Counters.Gaps]. A failover with copied keys takes 0.6 s; a lost
// handshake adds 5 s.
var GapBounds = [...]time.Duration{
	100 * time.Millisecond, 250 * time.Millisecond, 500 * time.Millisecond, 650 * time.Millisecond,
	800 * time.Millisecond,
	time.Second, 1500 * time.Millisecond, 2 * time.Second, 3 * time.Second, 6 * time.Second, 16 * time.Second,
	30 * time.Second,
}

// Counters holds this gateway's event counts since New. They never decrease.
type Counters struct {
	AnsweredHere uint64 // initiations that steering assigned to this gateway
	PassedOn     uint64 // initiations forwarded to another gateway
	NotPassedOn  uint64 // initiations answered here because forwarding them failed
	Returned     uint64 // forwarded initiations that the other gateway could not answer

	Losses    map[gateway.ID]uint64 // how often each other gateway went down
	Failovers uint64                // gateway failures after which this gateway took over devices
	Taken     map[string]uint64     // devices taken over and served, by api.Migration.Cause
	Abandoned uint64                // devices whose takeover was abandoned

	// Gaps is a cumulative histogram, with the buckets GapBounds, of each device's failover time: from the last
	// heartbeat of the failed gateway until this gateway served the device. GapCount and GapSum also include times
	// above all bounds.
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
		core.AnsweredHere: &c.AnsweredHere, core.PassedOn: &c.PassedOn, core.NotPassedOn: &c.NotPassedOn,
		core.Returned: &c.Returned,
	}[outcome])
}

func (c *counters) gatewayDown(gateway gateway.ID) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.Losses[gateway]++
}

// served counts one device of a migration. The migrationTracker's lock is held.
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
	c.GapCount++
	c.GapSum += gap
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
	out.Losses = maps.Clone(n.Losses)
	out.Taken = maps.Clone(n.Taken)
	return out
}
