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

	Virtual *vip.Keeper // its claims travel in the heartbeats

	Offer        func() (capacity int, standby bool) // how many sessions this gateway takes, and its role
	Silenced     func() bool                         // whether it must send nothing to devices and take none over
	Publish      func(api.Event)                     // must not block
	Arrived      func(Arrival)                       // gets each change of an arrival at this gateway; must not block
	TookOver     func([]cluster.Key)                 // gets the devices whose sessions this gateway continues; must not block
	EventsWanted func() bool                         // false: nobody receives events, so they need not be made

	// Exit returns at most 2 KiB for a heartbeat, which arrive as Peer.Exit. fenced says that no datagram may leave now.
	Exit func(fenced bool) []byte
	// Uplink returns at most 128 and 160 bytes for a heartbeat, which arrive as Peer.Uplink and Peer.Paths.
	Uplink func() (uplink, paths []byte)

	// IsLocal reports whether this host has an address.
	IsLocal func(netip.Addr) bool
	// Probe reports whether this host receives from the network towards some devices; true if it cannot tell.
	Probe func(ctx context.Context, toward []netip.Addr) bool
	// Resolve is [net.Resolver.LookupNetIP], for the endpoints of devices.
	Resolve func(ctx context.Context, network, host string) ([]netip.Addr, error)
}

// Manager steers handshakes, copies sessions to successors, takes over those of dead gateways, and drains this one.
// Create it with New, give its callbacks to the engine and the mesh, then call Attach and Run.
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
	ownPaths     sync.Mutex // keeps a resumed path from replacing what the engine reports; taken before mu
	reports      *pathReports
	knocks       knockQueue
	callees      callees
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
	guests       guests
	forwarder    *forwarder
	moves        *moveLog
	count        *counters
	misrouted    *misroutedQueue
	holderWakeup chan struct{} // capacity 1
	drainWakeup  chan struct{} // capacity 1
	rowWritten   chan struct{} // capacity 1: by OnEvent

	channelRequests channelRequests
	announcements   announcements

	mu        sync.Mutex                          // makes reading and writing our table rows one step, and guards the fields below
	ownership map[cluster.Key]ownership           // of devices that are neither active nor none, which the table tells
	endpoints *endpointIndex                      // of active devices
	keepUntil map[cluster.Key]time.Time           // devices that no successor reached: not transferred before
	missed    map[cluster.Key][]cluster.GatewayID // successors that did not reach a device, while others with a path are left to try
	searches  map[cluster.Key]search              // devices whose proxy is dead
	retrials  map[cluster.Key]time.Time           // devices that have missed a path: when their second trial ends, see confirmMiss
	invited   map[cluster.Key]rowRoute            // devices taken over and not heard since, with the other gateway that they sent to
	lingering map[cluster.Key]bool                // devices whose sessions outlast their transfer, see drainLingering
	claims    map[cluster.Key]time.Time           // devices taken over that have not answered: when they are given back; zero: not called yet
}

// New returns a Manager that is Starting and knows no sessions.
func New(cfg Config) *Manager {
	m := &Manager{
		cfg: cfg, self: cfg.Self, store: cfg.Store, now: cfg.Now, log: cfg.Log,
		table:        placement.NewTable(cfg.Self, cfg.Store.Stamp(), cfg.Log.With("component", "sessions")),
		steering:     newSteering(cfg.Self, cfg.Store.Stamp()),
		peers:        newPeers(cfg.Self),
		reports:      newPathReports(cfg.Self, time.Now()),
		knocks:       knockQueue{wakeup: make(chan struct{}, 1)},
		callees:      callees{wakeup: make(chan struct{}, 1), byKey: map[cluster.Key]*callee{}},
		public:       ownPublic{wakeup: make(chan struct{}, 1)},
		failover:     newFailoverQueue(),
		copies:       newSessionCopies(),
		symptoms:     newSymptoms(),
		expiries:     newExpiries(),
		policies:     newPolicies(),
		guests:       guests{wakeup: make(chan struct{}, 1), given: map[gift]time.Time{}},
		forwarder:    newForwarder(),
		moves:        newMoveLog(cfg.Self, cfg.Now),
		misrouted:    newMisroutedQueue(),
		holderWakeup: make(chan struct{}, 1),
		drainWakeup:  make(chan struct{}, 1),
		rowWritten:   make(chan struct{}, 1),
		ownership:    map[cluster.Key]ownership{},
		endpoints:    newEndpointIndex(),
		partition:    partitionWatch{probe: make(chan struct{}, 1), ask: make(chan []mesh.GatewayID, 1)},
		invited:      map[cluster.Key]rowRoute{},
		lingering:    map[cluster.Key]bool{},
		claims:       map[cluster.Key]time.Time{},
		searches:     map[cluster.Key]search{},
		retrials:     map[cluster.Key]time.Time{},
		missed:       map[cluster.Key][]cluster.GatewayID{},
		keepUntil:    map[cluster.Key]time.Time{},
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

// Attach connects the Manager to the engine and the mesh, before any of the three runs. They need the Manager's methods
// for their own configuration, so New cannot take them.
func (m *Manager) Attach(engine *vpn.Gateway, network *mesh.Mesh) {
	m.engine, m.mesh = engine, network
	kindInitiation.Handle(network, m.onInitiation)
	kindTransfer.Handle(network, m.onTransfer)
	kindMinCounters.Handle(network, m.onMinCounters)
	kindFlows.Handle(network, m.onFlows)
	kindPaths.Handle(network, m.onPathReport)
	kindCall.Handle(network, m.onCall)
	kindAlarm.Handle(network, alarmHandler(m.raiseAlarm))
	kindLockout.Handle(network, alarmHandler(m.announceIfSilent))
	kindPacket.Handle(network, m.onPacket)
	kindKeepaliveRequest.Handle(network, m.onKeepaliveRequest)
	kindChannels.Handle(network, m.onChannels)
	kindDatagram.Handle(network, m.onDatagram)
	kindSessionStats.Handle(network, m.onStatsRequest)
	kindMoves.Handle(network, m.onMoves)
	m.table.Subscribe(m.onRemoteRow)
}

// Run works until ctx ends, then returns nil.
func (m *Manager) Run(ctx context.Context) error {
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error { return m.failoverLoop(ctx) })
	g.Go(func() error { return m.probeLoop(ctx) })
	g.Go(func() error { return m.knockLoop(ctx) })
	g.Go(func() error { return m.callLoop(ctx) })
	g.Go(func() error { return m.expiryLoop(ctx) })
	g.Go(func() error { return m.expiryNewsLoop(ctx) })
	g.Go(func() error { return m.policyLoop(ctx) })
	g.Go(func() error { return m.holderLoop(ctx) })
	g.Go(func() error { return m.drainLoop(ctx) })
	g.Go(func() error { return m.misroutedLoop(ctx) })
	g.Go(func() error { return m.timestampLoop(ctx) })
	g.Go(func() error { return m.moveLoop(ctx) })
	select {
	case <-ctx.Done():
	case <-m.mesh.Awake(): // a single gateway has no use for these
		g.Go(func() error { return m.publicLoop(ctx) })
		g.Go(func() error { return m.askLoop(ctx) })
		g.Go(func() error { return m.reportLoop(ctx) })
		g.Go(func() error { return m.copyLoop(ctx) })
		g.Go(func() error { return m.channelLoop(ctx) })
	}
	return g.Wait()
}

// Lookup is the engine's [vpn.LookupFunc]: it returns a device that may connect, with the timestamps that reveal replays.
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
	received = received.Max(a.Received) // of earlier runs of all gateways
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

// newPace limits a loop that each handshake wakes, and whose round costs more than that handshake. The first rounds run at
// once; in a storm each gathers 10 ms.
func newPace() *rate.Limiter { return rate.NewLimiter(100, 64) }
