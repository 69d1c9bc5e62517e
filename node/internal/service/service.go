// Package service implements [rpc.Service], the administration API. A request reads or writes the store, or calls
// another component of the gateway. Nothing here decides how devices are served.
package service

import (
	"context"
	"errors"
	"log/slog"
	"net/netip"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/internal/fault"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/api/rpc"
	"gatemesh/node/internal/access"
	"gatemesh/node/internal/expiry"
	"gatemesh/node/internal/membership"
	"gatemesh/node/internal/membership/datadir"
	"gatemesh/node/internal/membership/replication"
	"gatemesh/node/internal/monitor/alert"
	"gatemesh/node/internal/monitor/devices"
	"gatemesh/node/internal/monitor/diagnostics"
	"gatemesh/node/internal/monitor/flowlog"
	"gatemesh/node/internal/monitor/history"
	"gatemesh/node/internal/monitor/metrics"
	"gatemesh/node/internal/monitor/verdict"
	"gatemesh/node/internal/network/dns"
	"gatemesh/node/internal/network/outbound"
	"gatemesh/node/internal/network/probe"
	"gatemesh/node/internal/peers"
	"gatemesh/node/internal/problem"
	"gatemesh/node/internal/rules"
	"gatemesh/node/internal/session"
	"gatemesh/node/internal/vip"
	"gatemesh/vpn"
	"gatemesh/vpn/kernel"
)

// Config holds the dependencies that a Service has from the start. All fields are required.
type Config struct {
	Self         gateway.ID
	Store        *cluster.Store
	Membership   *membership.Manager
	Peers        *peers.Tracker
	Sessions     *session.Manager
	SessionStats *devices.Collector
	Silence      *devices.SilenceMonitor
	Assessor     *verdict.Assessor
	Expiry       *expiry.Tracker
	Events       *Broadcaster
	Virtual      *vip.Keeper
	Access       *access.Manager
	History      *history.History
	Problems     *problem.Table
	Outbound     outbound.Dialer // validates server addresses before they are stored

	// reports that the machine at an address has the identity of a connected device
	ReportTwin func(device model.Key, from string)

	Resolve func(ctx context.Context, network, host string) ([]netip.Addr, error) // as [net.Resolver.LookupNetIP]

	Data      string // the data directory
	Listen    string // address for devices, as configured; "": the cluster's port
	Mesh      string // address for other gateways, as configured
	Capacity  int    // as configured
	Dataplane string // as configured
	Version   string // of this program
	Started   time.Time
	Now       func() time.Time
	Log       *slog.Logger
	Stop      func() // stops this gateway

	Diagnostics OwnDiagnostics

	// KnowsPublic is true if a public or virtual address was configured.
	KnowsPublic bool
	// Container is true if the gateway runs in a container.
	Container bool
	// Demo is reported as api.Overview.Demo.
	Demo bool
	// FlagAdvice completes the hints of errors and of the verdict.
	FlagAdvice api.FlagAdvice
}

// Running holds the components that exist only after the gateway has joined a cluster.
type Running struct {
	Cluster     membership.Cluster
	Dataplane   string                       // the data plane in use
	Host        func() (kernel.Status, bool) // returns false if the data plane is not TUN
	Engine      *vpn.Engine
	Mesh        *mesh.Mesh
	Replication *replication.Monitor
	Rules       *rules.Enforcer
	Uplink      *probe.Uplink
	DNS         *dns.Server
	Alerts      *alert.Manager
	FlowLog     *flowlog.Log
	FlowOffload func() *api.FlowOffload // returns nil without --flow-offload

	CheckPool func(netip.Prefix) error // returns an error if this host cannot route an additional prefix

	Exits func(model.Network) []api.Exit // the state of a network's exits

	// CheckImport returns an error if this host cannot use a server's port or networks. It disregards what `old` holds.
	CheckImport func(port uint16, pool cluster.Pool, old OldServer) error

	Admin     func() *api.AdminPort // returns nil if the port is off or in use
	Authority func(context.Context) (api.Authority, error)

	Probe func(context.Context) []api.Check // sends the probes of Doctor
}

// Service implements [rpc.Service]. Until Start is called it refuses most requests with [fault.Unavailable].
type Service struct {
	cfg        Config
	self       gateway.ID
	store      *cluster.Store
	membership *membership.Manager
	peers      *peers.Tracker
	sessions   *session.Manager
	log        *slog.Logger
	limitedLog *mesh.LimitedLog // rate-limited, for messages that devices can trigger

	// maps a device's model.Key to the model.GrantID of its enrol key, if this process counted the use
	enrolledHere sync.Map

	running     atomic.Pointer[Running]     // nil until Start
	clientChain atomic.Pointer[ClientChain] // see ClientChainOf
	waiting     atomic.Pointer[fault.Error] // see SetWaiting
	resetting   sync.Mutex                  // held while this gateway leaves its cluster, and until it stops
	demoting    sync.Mutex                  // held while counting the administrators and then demoting one of them
	adding      chan struct{}               // lock (capacity 1), held during AddDevices and Import
	// lock (capacity 1), held while a change is checked against the expectations and then written
	changingRules chan struct{}
	// lock (capacity 1), held while an access list is computed, to bound memory and CPU
	listingAccess  chan struct{}
	pinging        chan struct{}                // semaphore: one element for each device that is being pinged
	scraping       chan struct{}                // lock (capacity 1), held while metrics are gathered
	searchingFlows chan struct{}                // capacity 1: held during a search of the flow log
	auditSize      atomic.Int64                 // see AuditSize
	historyReads   loop.Fallback[struct{}]      // see recordedTotals
	diskUsage      loop.Fallback[metrics.Store] // see storeMetrics
	logins         loginCounts
	deviceWrites   deviceWrites
	collector      *diagnostics.Collector

	hostNames         hostNames
	stranded          faultyDevices
	oldPorts          faultyDevices
	changes           storeChanges
	load              loadHistory
	trend             atomic.Pointer[verdict.Trend] // never nil; see verdictLoop
	overview          Value[api.Overview]
	exposure          Value[Dependencies]
	metrics           Value[[]byte]
	conflicts         Value[Index]
	reportedConflicts Value[Index]
	traffic           Value[map[model.Key]uint64]
	busiest           Value[[]api.DeviceTraffic]
	stats             Polled[devices.Stats]
	progress          sync.Map // api.Caller.Login to *progress
	links             sync.Map // gateway.ID to *polled[linkReport]
}

var _ rpc.Starter = (*Service)(nil)

// New returns a Service, which can accept requests immediately.
func New(cfg Config) *Service {
	s := &Service{
		cfg: cfg, self: cfg.Self, store: cfg.Store, peers: cfg.Peers, membership: cfg.Membership,
		sessions: cfg.Sessions, log: cfg.Log,
		adding: make(chan struct{}, 1), changingRules: make(chan struct{}, 1),
		listingAccess: make(chan struct{}, 1), pinging: make(chan struct{}, maxPinged),
		scraping: make(chan struct{}, 1), limitedLog: mesh.NewLimitedLog(cfg.Log),
	}
	s.trend.Store(&verdict.Trend{})
	s.collector = s.newCollector()
	s.exposure.Expensive, s.metrics.Expensive, s.reportedConflicts.Expensive = true, true, true
	s.traffic.Expensive, s.busiest.Expensive = true, true
	cfg.Store.SetAuthors(s.authorOf)
	cfg.Store.Subscribe(s.changes.count)
	s.searchingFlows = make(chan struct{}, 1)
	s.hostNames.changed = make(chan struct{}, 1)
	loop.Follow(cfg.Store.Subscribe, changesHostNames, s.hostNames.changed)
	return s
}

// Start enables all API requests and registers the checks and the mesh handlers. The mesh must not be running yet.
func (s *Service) Start(r Running) {
	s.running.Store(&r)
	s.watch()
	diagnostics.Kind.Handle(r.Mesh, s.collector.Handle)
	kindPool.Handle(r.Mesh, s.onPool)
	kindDrain.Handle(r.Mesh, s.onDrain)
	kindConnections.Handle(r.Mesh, s.onConnections)
	kindPing.Handle(r.Mesh, s.onPing)
	kindTrace.Handle(r.Mesh, s.onTrace)
	kindDenials.Handle(r.Mesh, s.onDenials)
	kindFlows.Handle(r.Mesh, s.onFlows)
	kindLinks.Handle(r.Mesh, s.onLinks)
}

// Run trims the audit log, samples the cluster's load and verdict, resolves public names and maintains enrolled
// devices, until ctx ends. Start must have been called.
func (s *Service) Run(ctx context.Context) error {
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error { return s.trimLoop(ctx) })
	g.Go(func() error { return s.loadLoop(ctx) })
	g.Go(func() error { return s.verdictLoop(ctx) })
	g.Go(func() error { return s.enrolledLoop(ctx) })
	g.Go(func() error { return s.lookupLoop(ctx) })
	return g.Wait()
}

// SetWaiting makes requests fail with the given error, which says what the gateway's startup is waiting for. A nil
// error clears it.
func (s *Service) SetWaiting(why *fault.Error) { s.waiting.Store(why) }

// Started implements [rpc.Starter]. It returns an error until Start has been called, which keeps most operation
// handlers from running too early.
func (s *Service) Started() error {
	_, err := s.started()
	return err
}

// started returns the running components, or a *fault.Error if the gateway is still starting.
func (s *Service) started() (*Running, error) {
	if why := s.waiting.Load(); why != nil {
		return nil, why
	}
	r := s.running.Load()
	if r == nil {
		if damaged := s.membership.CheckStore(); len(damaged) > 0 {
			return nil, fault.Errorf(fault.Unavailable, damaged[0].Hint, "%s", damaged[0].Text)
		}
		text := "the gateway is still starting"
		if s.membership.Phase() == datadir.Joining {
			text += ": it has not joined its cluster yet"
		}
		return nil, fault.Errorf(fault.Unavailable, "wait until `gatemesh status` says that it is ready", "%s", text)
	}
	return r, nil
}

var _ rpc.AnswerCache = (*Service)(nil)

// CachedAnswer implements [rpc.AnswerCache].
func (s *Service) CachedAnswer(_ context.Context, r rpc.Request) ([]byte, error) {
	return s.store.SavedAnswer(cluster.IdempotencyKey(r))
}

// CacheAnswer implements [rpc.AnswerCache]. A response is not saved if it is too large or the disk is full; the request
// still executes only once.
func (s *Service) CacheAnswer(ctx context.Context, r rpc.Request, answer []byte) error {
	err := s.store.SaveAnswer(ctx, cluster.IdempotencyKey(r), answer)
	if errors.Is(err, cluster.ErrReadOnly) || errors.Is(err, cluster.ErrTooLarge) {
		return nil // the store logs ErrReadOnly itself
	}
	return err
}

// watch registers the checks that need the service's own state. Each is in the file of its subject.
func (s *Service) watch() {
	s.cfg.Problems.Watch(problem.Gateway, s.checkNetworks, s.checkNoNAT, s.checkTrunks, s.checkHostNames, s.checkCopied,
		s.checkEpochs)
	s.cfg.Problems.Watch(problem.Cluster, s.checkGateways, s.checkImported, s.checkRules, s.checkLoginPolicy,
		s.checkPolicy, s.checkStranded,
		s.checkFilePorts, s.checkConflicts, s.checkSilence, s.checkFailover)
	s.cfg.Problems.WatchCostly(s.checkWireGuardKeys)
	s.cfg.Problems.WatchCostly(s.checkStatelessKeys)
}

// Problems returns the table of problems.
func (s *Service) Problems() *problem.Table { return s.cfg.Problems }

// FlagAdvice implements [rpc.Adviser].
func (s *Service) FlagAdvice() api.FlagAdvice { return s.cfg.FlagAdvice }

// Position implements [rpc.Writes].
func (s *Service) Position() any { return s.store.Mark() }

// Stored implements [rpc.Writes].
func (s *Service) Stored(ctx context.Context, before any) (rpc.Stored, bool) {
	r, mark := s.running.Load(), s.store.Mark()
	if r == nil || before == any(mark) {
		return rpc.Stored{}, false
	}
	admissions := s.store.Admissions()
	of := max(len(admissions), 1)
	for end := time.Now().Add(storedWait); ; {
		on := 1 + r.Replication.Copies(mark)
		if on > 1 || of == 1 || !time.Now().Before(end) || loop.Sleep(ctx, storedPoll) != nil {
			return rpc.Stored{On: min(on, of), Of: of}, true
		}
	}
}

const (
	storedWait = 300 * time.Millisecond // how long a response waits for a change to replicate
	storedPoll = 5 * time.Millisecond
)

// spreadWait is the timeout of Spread, so that a gateway that has just failed does not delay a login.
const spreadWait = time.Second

// AwaitReplication waits until this gateway's writes have been replicated to all connected gateways.
func (s *Service) AwaitReplication(ctx context.Context) {
	r, mark := s.running.Load(), s.store.Mark()
	ctx, cancel := context.WithTimeout(ctx, spreadWait)
	defer cancel()
	for r != nil && !r.Replication.Applied(mark) {
		if loop.Sleep(ctx, storedPoll) != nil {
			return
		}
	}
}
