package session

import (
	"context"
	"errors"
	"log/slog"
	"net/netip"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/time/rate"

	"gatemesh/cluster"
	"gatemesh/cluster/placement"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/session/vip"
	"gatemesh/vpn"
)

// Config is what a Manager needs. All fields are required.
type Config struct {
	Self  cluster.GatewayID
	Store *cluster.Store
	Now   func() time.Time // the wall clock
	Log   *slog.Logger
	Host  uint64 // the same at all gateways that run on one machine

	Virtual *vip.Keeper // its claims are sent in the heartbeats

	Offer        func() (capacity int, standby bool) // this gateway's session limit and role
	Silenced     func() bool                         // whether this gateway must neither send to devices nor take any over
	Publish      func(api.Event)                     // must not block
	Migrated     func(Migration)                     // called when a migration to this gateway changes; must not block
	TookOver     func([]cluster.Key)                 // called with the devices whose sessions this gateway continues; must not block
	EventsWanted func() bool                         // false: there are no subscribers, so events can be skipped

	// Exit returns at most 2 KiB to include in a heartbeat; peers read it as Peer.Exit. fenced means that no datagram may be
	// sent now.
	Exit func(fenced bool) []byte
	// Uplink returns at most 128 and 160 bytes to include in a heartbeat; peers read them as Peer.Uplink and Peer.Paths.
	Uplink func() (uplink, paths []byte)

	// IsLocal reports whether an address is assigned to this host.
	IsLocal func(netip.Addr) bool
	// Probe reports whether this host can receive from the network that leads to the given device addresses. It returns true if
	// it cannot tell.
	Probe func(ctx context.Context, toward []netip.Addr) bool
	// Resolve is [net.Resolver.LookupNetIP], for the endpoints of devices.
	Resolve func(ctx context.Context, network, host string) ([]netip.Addr, error)
}

// Manager steers handshakes, copies sessions to successors, takes over the sessions of dead gateways, and drains this gateway.
// Create it with New, register its callbacks with the engine and the mesh, then call Attach and Run.
type Manager struct {
	cfg   Config
	self  cluster.GatewayID
	store *cluster.Store
	now   func() time.Time
	log   *slog.Logger

	table  *placement.Table
	engine *vpn.Gateway
	mesh   *mesh.Mesh

	conditions   conditions
	steering     *steering
	peers        *peers
	paths        pathTable
	ownPaths     sync.Mutex // keeps a restored NAT mapping from overwriting a newer one; taken before mu
	reports      *pathReports
	presences    presenceQueue
	dialTargets  dialTargets
	failover     *failoverQueue
	partition    partitionWatch
	copies       *sessionCopies
	symptoms     *symptoms
	alarms       alarms
	expiries     *expiries
	policies     *policies
	balancers    balancers
	public       ownPublic
	portChanges  portChanges
	misplaced    misplaced
	forwarder    *forwarder
	moves        *migrationLog
	count        *counters
	misrouted    *misroutedQueue
	holderWakeup chan struct{} // capacity 1
	drainWakeup  chan struct{} // capacity 1
	rowWritten   chan struct{} // capacity 1; signaled by OnEvent

	channelRequests channelRequests
	announcements   announcements

	mu            sync.Mutex                          // makes updates of our table rows atomic, and guards the fields below
	ownership     map[cluster.Key]ownership           // omits the states active and none, which follow from the table
	endpoints     *endpointIndex                      // of active devices
	keepUntil     map[cluster.Key]time.Time           // earliest next transfer of devices that no successor reached
	missed        map[cluster.Key][]cluster.GatewayID // successors that failed to reach a device, while others remain to try
	searches      map[cluster.Key]search              // devices whose proxy is dead
	directRetries map[cluster.Key]time.Time           // end of each Missed device's second direct attempt, see confirmMiss
	invited       map[cluster.Key]rowRoute            // previous routes of devices that were taken over and not heard since
	lingering     map[cluster.Key]bool                // devices whose sessions are kept after their transfer, see drainLingering
	claims        map[cluster.Key]time.Time           // deadlines of unconfirmed claims; zero: no handshake started yet
}

// New returns a Manager that is Starting and knows no sessions.
func New(cfg Config) *Manager {
	m := &Manager{
		cfg: cfg, self: cfg.Self, store: cfg.Store, now: cfg.Now, log: cfg.Log,
		table:         placement.NewTable(cfg.Self, cfg.Store.Stamp(), cfg.Log.With("component", "sessions")),
		steering:      newSteering(cfg.Self, cfg.Store.Stamp()),
		peers:         newPeers(cfg.Self),
		reports:       newPathReports(cfg.Self, time.Now()),
		presences:     presenceQueue{wakeup: make(chan struct{}, 1)},
		dialTargets:   dialTargets{wakeup: make(chan struct{}, 1), byKey: map[cluster.Key]*dialTarget{}},
		public:        ownPublic{wakeup: make(chan struct{}, 1)},
		failover:      newFailoverQueue(),
		copies:        newSessionCopies(),
		symptoms:      newSymptoms(),
		expiries:      newExpiries(),
		policies:      newPolicies(),
		misplaced:     misplaced{wakeup: make(chan struct{}, 1), given: map[returnAttempt]time.Time{}},
		forwarder:     newForwarder(),
		moves:         newMigrationLog(cfg.Self, cfg.Now),
		misrouted:     newMisroutedQueue(),
		holderWakeup:  make(chan struct{}, 1),
		drainWakeup:   make(chan struct{}, 1),
		rowWritten:    make(chan struct{}, 1),
		ownership:     map[cluster.Key]ownership{},
		endpoints:     newEndpointIndex(),
		partition:     partitionWatch{probe: make(chan struct{}, 1), ask: make(chan []mesh.GatewayID, 1)},
		invited:       map[cluster.Key]rowRoute{},
		lingering:     map[cluster.Key]bool{},
		claims:        map[cluster.Key]time.Time{},
		searches:      map[cluster.Key]search{},
		directRetries: map[cluster.Key]time.Time{},
		missed:        map[cluster.Key][]cluster.GatewayID{},
		keepUntil:     map[cluster.Key]time.Time{},
	}
	m.count = m.moves.counters
	gateways, err := cfg.Store.Gateways()
	if err != nil {
		m.log.Error("read gateways", "err", err)
	}
	m.partition.now = partition{started: time.Now(), peers: len(gateways) - 1}
	m.conditions.set(Starting, true)
	m.announcements.why, m.announcements.last = map[Condition]string{}, whileStarting
	return m
}

// Table returns the session table, for the mesh to replicate.
func (m *Manager) Table() *placement.Table { return m.table }

// Attach connects the Manager to the engine and the mesh. It must be called before any of the three runs. New cannot take them,
// because their configurations need the Manager's methods.
func (m *Manager) Attach(engine *vpn.Gateway, network *mesh.Mesh) {
	m.engine, m.mesh = engine, network
	kindInitiation.Handle(network, m.onInitiation)
	kindTransfer.Handle(network, m.onTransfer)
	kindMinCounters.Handle(network, m.onMinCounters)
	kindFlows.Handle(network, m.onFlows)
	kindPaths.Handle(network, m.onPathReport)
	kindDial.Handle(network, m.onDial)
	kindAlarm.Handle(network, alarmHandler(m.raiseAlarm))
	kindLockout.Handle(network, alarmHandler(m.announceIfSilent))
	kindPacket.Handle(network, m.onPacket)
	kindKeepaliveRequest.Handle(network, m.onKeepaliveRequest)
	kindChannels.Handle(network, m.onChannels)
	kindDatagram.Handle(network, m.onDatagram)
	kindSessionStats.Handle(network, m.onStatsRequest)
	kindMigrations.Handle(network, m.onMigrations)
	m.table.Subscribe(m.onRemoteRow)
}

// Run runs the Manager's background loops until ctx ends, then returns nil.
func (m *Manager) Run(ctx context.Context) error {
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error { return m.failoverLoop(ctx) })
	g.Go(func() error { return m.probeLoop(ctx) })
	g.Go(func() error { return m.presenceLoop(ctx) })
	g.Go(func() error { return m.dialLoop(ctx) })
	g.Go(func() error { return m.expiryLoop(ctx) })
	g.Go(func() error { return m.expiryNewsLoop(ctx) })
	g.Go(func() error { return m.policyLoop(ctx) })
	g.Go(func() error { return m.holderLoop(ctx) })
	g.Go(func() error { return m.drainLoop(ctx) })
	g.Go(func() error { return m.misroutedLoop(ctx) })
	g.Go(func() error { return m.timestampLoop(ctx) })
	g.Go(func() error { return m.migrationLoop(ctx) })
	select {
	case <-ctx.Done():
	case <-m.mesh.SingleGatewayEnded(): // not needed in single-gateway mode
		g.Go(func() error { return m.publicLoop(ctx) })
		g.Go(func() error { return m.askLoop(ctx) })
		g.Go(func() error { return m.reportLoop(ctx) })
		g.Go(func() error { return m.copyLoop(ctx) })
		g.Go(func() error { return m.channelLoop(ctx) })
	}
	return g.Wait()
}

// Lookup is the engine's [vpn.LookupFunc]. It returns a device that may connect, with its timestamps for replay protection.
func (m *Manager) Lookup(k vpn.Key) (vpn.Device, bool) {
	a, err := m.store.Access(k)
	if err != nil {
		if !errors.Is(err, cluster.ErrNotFound) {
			m.log.Error("read device", "err", err)
		}
		return vpn.Device{}, false
	}
	if !a.Enabled || m.hasExpired(k, a.Expires) {
		return vpn.Device{}, false
	}
	received, sent := m.table.Timestamps(k)
	received = received.Max(a.Received) // saved by earlier runs of any gateway
	branch := m.store.Branch(k)
	var mappings []vpn.Mapping
	for _, n := range branch.Mapped {
		mappings = append(mappings, vpn.Mapping(n))
	}
	return vpn.Device{
		Key: k, PresharedKey: a.PresharedKey, Keepalive: time.Duration(a.Keepalive) * time.Second, MTU: int(a.MTU),
		Addresses: append(slices.Clip(a.Addresses), branch.Networks...), Mappings: mappings,
		ClockReset: received.Reset, Received: received.Timestamp, Sent: sent,
	}, true
}

// newPace returns a rate limiter for a loop that every handshake wakes and whose rounds cost more than a handshake. The first
// rounds run at once; during a reconnect burst, each round batches 10 ms of work.
func newPace() *rate.Limiter { return rate.NewLimiter(100, 64) }
