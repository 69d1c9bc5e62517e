// Package alert turns problems that last into alerts, and sees to it that each receiver hears of each once.
//
// Every gateway has the whole ledger of alerts, in memory and in a file, and tells the others what it changes. It is not in
// the store, since it must work while that refuses writes. A gateway raises and solves the alerts of its own problems; the
// first of the living ones, by ID, those of the cluster. The first also sends. Each of the others does so a while later if
// the ledger does not say by then that the message has arrived.
package alert

import (
	"context"
	"log/slog"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"gatemesh/cluster"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/loop"
	"gatemesh/node/monitor/alert/notify"
)

// Config is what a Manager needs. All fields are required.
type Config struct {
	Self    cluster.GatewayID
	Cluster string // its name
	Store   *cluster.Store
	File    string // of the ledger
	Now     func() time.Time
	Log     *slog.Logger

	Mesh    mesh.Caller
	Send    func(context.Context, api.NewReceiver, notify.Message) error
	Publish func(api.Event)

	// Silenced reports whether the cluster refuses this gateway. Then it raises no alert, and sends only the ends of alerts.
	Silenced func() bool
	// Look returns the checks of this gateway, and those of the cluster. It may call the Manager.
	Look func(Query) (own, shared []api.Check)
	// Moves returns the last moves of devices.
	Moves func(names map[cluster.GatewayID]string) []api.Move
}

// Query says which checks are wanted.
type Query struct {
	Shared bool // also those of the cluster
	// Threshold returns that of the rule for a check, and whether the rule is on.
	Threshold func(check string) (int, bool)
}

// Manager keeps the alerts of one gateway. Its methods may be called at the same time.
type Manager struct {
	cfg      Config
	run      uint64        // tells this process from its predecessors
	wakeup   chan struct{} // capacity 1
	unsaved  chan struct{} // capacity 1
	stale    atomic.Bool   // settings differ from the store
	reading  sync.Mutex    // held while they are read
	changing sync.Mutex    // held from reading the settings until a change of them is written

	mu        sync.Mutex // guards the fields below
	settings  *settings  // replaced, never changed; under reading, too
	ledger    *ledger
	peers     map[cluster.GatewayID]*peer   // that are linked
	deaths    map[cluster.GatewayID]death   // that this gateway has seen, and that have no alert yet
	goodbyes  map[cluster.GatewayID]goodbye // the last that this gateway has heard from each
	started   time.Time                     // when Run began, or the process last woke from a stall
	cutOff    bool                          // as of the last pass, see judgeReach
	doubtEnds time.Time                     // of what it sees of the cluster, after it was outnumbered
	nextLook  time.Time
	looked    map[key]problem      // as of the last look
	shared    bool                 // the last look included the cluster's checks
	waiting   map[key]problem      // problems without an alert
	gone      map[string]time.Time // since when the problem of a firing alert is gone
	outboxes  map[string]*outbox   // by receiver
	counts    Stats
}

// New reads the ledger. One that cannot be read counts as empty: the other gateways have it, too.
func New(cfg Config) *Manager {
	m := &Manager{
		cfg: cfg, run: rand.Uint64() | 1,
		wakeup: make(chan struct{}, 1), unsaved: make(chan struct{}, 1),
		settings: &settings{rules: catalogue}, ledger: newLedger(cfg.Cluster),
		peers: map[cluster.GatewayID]*peer{}, deaths: map[cluster.GatewayID]death{}, gone: map[string]time.Time{}, outboxes: map[string]*outbox{},
		goodbyes: map[cluster.GatewayID]goodbye{},
	}
	m.stale.Store(true)
	m.load()
	cfg.Store.Subscribe(m.onChange)
	return m
}

func (m *Manager) onChange(refs []cluster.Ref) {
	if slices.ContainsFunc(refs, func(r cluster.Ref) bool {
		return r.Kind == "admission" || r.Kind == "gateway" || r.Kind == "setting" && strings.HasPrefix(r.ID, cluster.AlertPrefix)
	}) {
		m.stale.Store(true)
		loop.Wake(m.wakeup)
	}
}

// Run works until ctx ends. Without problems it wakes once in lookPeriod.
func (m *Manager) Run(ctx context.Context) error {
	var tasks sync.WaitGroup
	defer func() {
		if tasks.Wait(); len(m.unsaved) > 0 {
			_ = m.save() // the other gateways have it, too
		}
	}()
	tasks.Go(func() { m.saveLoop(ctx) })
	m.mu.Lock()
	m.started, m.nextLook = time.Now(), time.Now().Add(lookPeriod)
	m.mu.Unlock()
	timer := time.NewTimer(0)
	defer timer.Stop()
	for loop.Wait(ctx, m.wakeup, timer.C) {
		if _, err := m.current(); err != nil {
			m.cfg.Log.Warn("settings of alerts not read", "err", err)
		}
		m.lookIfDue()
		m.mu.Lock()
		next := alarmClock{now: time.Now(), at: m.nextLook}
		if m.informed(&next) {
			if m.cfg.Silenced() {
				m.withdraw()
			} else {
				m.judge(&next)
			}
			m.dispatch(ctx, &tasks, &next)
		}
		m.share(ctx, &tasks, &next)
		m.mu.Unlock()
		timer.Reset(time.Until(next.at))
	}
	return nil
}

// alarmClock finds the next time at which there is something to do.
type alarmClock struct{ now, at time.Time }

// reached reports whether a time has come. If not, the clock is set for it.
func (c *alarmClock) reached(t time.Time) bool {
	if t.After(c.now) && t.Before(c.at) {
		c.at = t
	}
	return !t.After(c.now)
}

// startWait bounds how long a gateway that starts waits for the ledgers of the others.
const startWait = 3 * time.Second

// informed reports whether the ledger can be acted on: that of a gateway which was away lacks what was sent meanwhile.
func (m *Manager) informed(next *alarmClock) bool {
	for id := range m.settings.members {
		if p := m.peers[id]; id != m.cfg.Self && (p == nil || !p.heard) {
			return next.reached(m.started.Add(startWait))
		}
	}
	return true
}

// Stats is what a gateway counts of alerts.
type Stats struct {
	Warning, Critical int    // alerts that fire in the cluster
	Sent, Failed      uint64 // attempts of this process to deliver a message
}

// Stats returns the present counts.
func (m *Manager) Stats() Stats {
	m.mu.Lock()
	defer m.mu.Unlock()
	s := m.counts
	for _, e := range m.ledger.entries {
		if e.fires() && e.Raised.Severity == critical {
			s.Critical++
		} else if e.fires() {
			s.Warning++
		}
	}
	return s
}

// List implements [api.ListAlerts].
func (m *Manager) List(q api.AlertQuery) ([]api.ClusterAlert, error) {
	if _, err := m.current(); err != nil {
		return nil, err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	all := []api.ClusterAlert{}
	for _, e := range slices.Backward(m.ledger.sorted(func(e *entry) bool { return q.All || e.fires() })) {
		a := m.describe(e)
		if e.fires() {
			a.SilencedBy = m.settings.silencing(e, m.cfg.Now())
			if cause := m.causeOf(e); cause != nil {
				a.Cause = cause.id
			}
		}
		for _, r := range m.settings.receivers {
			if _, known := e.Told[r.key]; known {
				a.SentTo = append(a.SentTo, r.Name)
			}
		}
		all = append(all, a)
	}
	place := func(a api.ClusterAlert) int {
		if a.Solved != nil {
			return 1
		}
		return -slices.Index(api.Severities, a.Severity)
	}
	slices.SortStableFunc(all, func(a, b api.ClusterAlert) int { return place(a) - place(b) })
	return all, nil
}
