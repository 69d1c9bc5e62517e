// Package node wires together, starts and stops the components of one gateway. Start reading at [Node.run].
//
//		       administrator                          other gateways
//		             │                                       │
//		          service                                  mesh
//		      ┌──────┼─────────┬──────────────┐              │ calls back
//		      ▼      ▼         ▼              ▼              ▼
//		    store  session  membership   replication ◄── (all three)
//		      │      │
//		      └────► vpn ◄── devices
//
//	  - session decides which gateway serves a device,
//	  - membership decides which gateways belong to the cluster,
//	  - replication compares the replicas of all gateways,
//	  - service answers requests on the control socket,
//	  - datadir knows the files in the data directory.
//
// The reconciler applies every store change, local or replicated, to the running components.
package node

import (
	"cmp"
	"context"
	"crypto/ed25519"
	"errors"
	"fmt"
	"log/slog"
	"net/netip"
	"path/filepath"
	"reflect"
	"strings"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/time/rate"

	"gatemesh/cluster"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/internal/snapshot"
	"gatemesh/mesh"
	"gatemesh/mesh/discovery"
	"gatemesh/node/api"
	"gatemesh/node/internal/access"
	"gatemesh/node/internal/expiry"
	"gatemesh/node/internal/membership"
	"gatemesh/node/internal/membership/datadir"
	"gatemesh/node/internal/membership/replication"
	"gatemesh/node/internal/monitor/alert"
	"gatemesh/node/internal/monitor/alert/notify"
	"gatemesh/node/internal/monitor/devices"
	"gatemesh/node/internal/monitor/diagnostics"
	"gatemesh/node/internal/monitor/doctor"
	"gatemesh/node/internal/monitor/health"
	"gatemesh/node/internal/monitor/verdict"
	"gatemesh/node/internal/network"
	"gatemesh/node/internal/network/natsync"
	"gatemesh/node/internal/network/probe"
	"gatemesh/node/internal/peers"
	"gatemesh/node/internal/problem"
	"gatemesh/node/internal/rules"
	"gatemesh/node/internal/service"
	"gatemesh/node/internal/session"
	"gatemesh/node/internal/session/core"
	"gatemesh/node/internal/session/follow"
	"gatemesh/node/internal/vip"
	"gatemesh/vpn"
	"gatemesh/vpn/agent/control"
)

// Node is one gateway.
type Node struct {
	cfg     Config
	log     *slog.Logger
	dir     *datadir.Dir
	key     ed25519.PrivateKey
	self    gateway.ID
	store   *cluster.Store
	closers []closer

	events     *service.Events
	history    *eventRecorder
	peers      *peers.Tracker
	membership *membership.Manager
	sessions   *session.Manager
	expiry     *expiry.Tracker
	alarms     *devices.AlarmMonitor
	stats      *devices.Collector
	silence    *devices.SilenceMonitor
	assessor   *verdict.Assessor
	access     *access.Manager
	service    *service.Service
	pool       *poolRouter
	virtual    *vip.Keeper
	exits      *network.Exits
	host       *network.Host
	natSync    *natsync.Syncer
	plane      *dataplane
	trunks     *network.Trunks
	rules      *rules.Enforcer
	prober     *probe.Prober
	sources    *probe.SourceProber
	poolProber *probe.PoolProber
	evacuation *probe.Evacuation
	uplink     *probe.Uplink
	paths      *probe.Paths
	alerts     *alert.Manager
	problems   *problem.Table
	doctor     *doctor.Doctor
	clients    *follow.Server
	liveness   *health.Liveness
	changes    *reconciler

	runCtx    context.Context    // cancelled to make Run return
	endRun    context.CancelFunc // cancels runCtx
	connected atomic.Bool        // set once Node.run has wired up the components
	restarts  atomic.Bool        // if set, Run returns ErrRestart

	comparisons *rate.Limiter // of the members' clocks
}

type closer struct {
	name  string
	close func() error
}

// New opens the data directory and creates the components. The caller must call Close, unless New returns an error.
func New(cfg Config) (*Node, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	recent := diagnostics.NewLog(cfg.Now)
	cfg.Log = recent.Tee(cfg.Log)
	if len(cfg.Virtual) > 0 {
		cfg.Network = withoutVirtual{cmp.Or(cfg.Network, mesh.System), cfg.Virtual}
	}
	n := &Node{cfg: cfg, log: cfg.Log, events: service.NewEvents(cfg.Now), liveness: health.NewLiveness(cfg.Log)}
	n.peers, n.comparisons = &peers.Tracker{Now: cfg.Now}, rate.NewLimiter(rate.Every(compareInterval), compareBurst)
	n.runCtx, n.endRun = context.WithCancel(context.Background())
	n.onClose("run", func() error { n.endRun(); return nil })
	if err := n.open(); err != nil {
		return nil, errors.Join(err, n.Close())
	}
	n.openHistory()
	n.pool = newPoolRouter(n.store, n.log)
	n.host = network.NewHost(n.self, n.store, func() (devices, replies bool) { return n.sessions.Attracts() }, n.log)
	n.newProbers()
	n.membership = membership.New(membership.Config{
		Data: cfg.Data, Dir: n.dir, Identity: n.key, Store: n.store, Listen: cfg.Mesh, Version: cfg.Version,
		Network: cfg.Network, LAN: cfg.LAN, MeshPublic: cfg.MeshPublic, Now: cfg.Now, Log: n.log,
		Key: cfg.Key, KeyInUse: cfg.KeyInUse, Join: cfg.Join, Token: cfg.Token, Login: cfg.Login, Pool: cfg.Pool,
		BootstrapExpect: cfg.BootstrapExpect, Replace: cfg.Replace, Ephemeral: cfg.Ephemeral, Resolve: cfg.Resolve,
		Flags:     membership.Advertised{Name: cfg.Name, Public: cfg.Public, Capacity: cfg.Capacity, Standby: cfg.Standby, Site: cfg.Site},
		CheckPool: n.checkFirstPool, Peers: n.peers,
		// These callbacks are not called before Run.
		Authorize: func(ctx context.Context, from netip.Addr, c api.Credentials, permitted func() error) (cluster.Parent, error) {
			return n.access.AuthorizeJoin(ctx, from, c, permitted)
		},
		CheckParent:     func(p cluster.Parent) error { return n.access.CheckJoinToken(p) },
		Starting:        func() bool { return n.sessions.Has(session.Starting) },
		RoleChanged:     func() { n.sessions.Changed() },
		SilencedChanged: func() { n.sessions.SilencedChanged() },
		Publish:         n.events.Publish, Stop: n.endRun,
	})
	n.virtual = vip.New(vip.Config{
		Self: n.self, Addresses: cfg.Virtual, Hook: cfg.VirtualHook, Open: cfg.Link, Log: n.log,
		Fitness:       n.virtualFitness,
		ClaimsChanged: func() { n.sessions.OnOwnClaims() },
		StatusChanged: func() { n.sessions.Changed(); n.exits.Update() },
	})
	n.newSessions()
	n.access = access.New(access.Config{
		Self: n.self, Store: n.store, Keys: n.membership.GossipKeys, Spread: func(ctx context.Context) { n.service.Spread(ctx) },
		Dialer: cfg.outbound(), Now: cfg.Now, Log: n.log, Warn: mesh.NewLimitedLog(n.log).Warn, TokenParent: membership.TokenParent,
	})
	n.openProblems()
	n.service = service.New(service.Config{
		Self: n.self, Store: n.store, Peers: n.peers, Membership: n.membership, Sessions: n.sessions, Events: n.events, Virtual: n.virtual,
		SessionStats: n.stats, Silence: n.silence, Assessor: n.assessor, Expiry: n.expiry, ReportTwin: n.alarms.ReportTwin,
		Problems: n.problems, Access: n.access, Data: cfg.Data, Listen: cfg.Listen, Mesh: cfg.Mesh, Capacity: cfg.Capacity, Dataplane: cfg.Dataplane,
		Version: cfg.Version, Started: cfg.Now(), Now: cfg.Now, Log: n.log, Stop: n.endRun,
		Diagnostics: n.ownDiagnostics(recent), History: n.history.History, Outbound: cfg.outbound(), Resolve: cfg.Resolve,
		KnowsPublic: cfg.Public != "" || len(cfg.Virtual) > 0, Container: cfg.Container, Demo: cfg.Demo, FlagAdvice: cfg.FlagAdvice,
	})
	n.clients = follow.New(follow.Config{
		Store: n.store, Configs: n.service.ClientConfigs(), Name: func() string { return n.membership.Self().Name },
		Log: n.log.With("component", "follow"),
	})
	n.store.Subscribe(n.clients.OnChange)
	return n, nil
}

// onClose registers a function for Close, which calls them in reverse order.
func (n *Node) onClose(name string, f func() error) {
	n.closers = append(n.closers, closer{name, f})
}

// Close frees everything. It may be called twice; Run must have returned.
func (n *Node) Close() error {
	var errs []error
	for i := len(n.closers) - 1; i >= 0; i-- {
		if err := n.closers[i].close(); err != nil {
			errs = append(errs, fmt.Errorf("close %s: %w", n.closers[i].name, err))
		}
	}
	n.closers = nil
	if errs == nil && n.membership != nil && errors.Is(n.membership.Outcome(), membership.ErrLeft) {
		return n.dir.FinishReset() // no start may follow, and the reset has named the directory of the old data
	}
	return errors.Join(errs...)
}

// Service returns the service that handles administrators' requests. It can be used before Run.
func (n *Node) Service() *service.Service { return n.service }

// Components holds the parts of a Node that tests inspect.
type Components struct {
	Store      *cluster.Store
	Membership *membership.Manager
	Sessions   *session.Manager
	Engine     *vpn.Engine // nil until the gateway has started
	Log        *slog.Logger
}

// Components returns the parts of the gateway, also after Run has returned. It is for tests.
func (n *Node) Components() Components {
	c := Components{Store: n.store, Membership: n.membership, Sessions: n.sessions, Log: n.log}
	if n.connected.Load() {
		c.Engine = n.plane.engine.Load()
	}
	return c
}

// Run joins or creates a cluster and serves devices. When ctx ends, Run moves the devices to other gateways and returns nil. If
// a component fails, Run returns its error. Run returns [ErrRestart] if the gateway must restart, [membership.ErrReset] if it
// must restart in another cluster, and [membership.ErrStartAnew] if it must restart as a new gateway. It returns
// [membership.ErrLeft] if the gateway has left its cluster permanently.
func (n *Node) Run(ctx context.Context) error {
	// The components outlive ctx, because they are needed to move the devices.
	inner, stop := context.WithCancel(cluster.WithActor(context.WithoutCancel(ctx), service.Actor))
	defer stop()
	g, gctx := errgroup.WithContext(inner)
	g.Go(func() error { return n.store.Run(gctx) })
	g.Go(func() error { return n.run(gctx, g) })
	g.Go(func() error {
		defer stop()
		select {
		case <-gctx.Done(): // a component has failed
		case <-n.runCtx.Done():
			if n.connected.Load() {
				n.assessor.LogLeftBehind(n.log, n.sessions.Shutdown(gctx))
				n.plane.resetConnections(gctx)
			}
		}
		if n.connected.Load() {
			n.history.stop(gctx)
			if n.cfg.Ephemeral && ctx.Err() != nil { // not for an in-process restart
				n.service.LeaveAtStop(gctx)
			}
		}
		return nil
	})
	release := context.AfterFunc(ctx, n.endRun)
	err := g.Wait()
	release()
	if err != nil && !errors.Is(err, context.Canceled) {
		return err
	}
	if ctx.Err() != nil {
		return nil
	}
	if outcome := n.membership.Outcome(); outcome != nil {
		return outcome
	}
	if n.restarts.Load() {
		return ErrRestart
	}
	return err
}

// run wires up the components and starts them.
func (n *Node) run(ctx context.Context, g *errgroup.Group) error {
	n.problems.Refresh() // or /healthz could pass before any check has run
	g.Go(func() error { return n.problems.Run(ctx) })
	setup, err := n.prepareImport() // probes the health port
	if err != nil {
		return err
	}
	if err := n.openHealth(ctx, g); err != nil {
		return err
	}
	err = probePorts(&n.cfg, setup.port)
	early := errors.Is(err, errNoMeshAddress)
	if err != nil && !early {
		return err
	}
	socket, err := listenControl(&n.cfg)
	if err != nil {
		return err
	}
	n.onClose("socket", socket.Close)
	g.Go(func() error { return n.serveAPI(ctx, socket) })

	if early {
		if err := n.waitForMeshAddress(ctx); err != nil {
			return err
		}
	}
	if err := n.prepareVirtual(ctx); err != nil {
		return err
	}
	outside, err := n.listenDNS()
	if err != nil {
		return err
	}
	joined, err := n.membership.Join(ctx)
	if err != nil {
		return err
	}
	imported, err := n.importAtStart(ctx)
	if err != nil {
		return err
	}
	setup = n.readSetup() // the cluster's settings are known now
	admission, _ := n.store.Admitted(n.self)
	gossip, err := n.membership.GossipKeys()
	if err != nil {
		return err
	}
	peers, err := mesh.New(mesh.Config{
		Key: n.key, Name: n.membership.Self().Name, Cluster: joined.ID, GossipKey: gossip[0],
		Listen: n.cfg.Mesh, Network: n.cfg.Network, Voucher: admission.Statement,
		Started:   n.store.Now(), // not before the store's last write, even if the wall clock is behind
		Advertise: n.membership.MeshPublic, AddrsChanged: n.onAddrsChanged,
		States:  map[string]mesh.State{replication.State: n.store, "sessions": n.sessions.Table(), problem.State: n.problems.Board()},
		Secrets: n.membership.Secrets, Admit: n.membership.Admit, Accept: n.membership.Accept,
		ExclusionCause: n.membership.ExclusionCause, HelloData: n.membership.HelloData, OnHelloData: n.membership.OnHelloData,
		AnswerHello: n.membership.AnswerHello,
		Adoption:    n.membership.Adoption(), Login: n.membership.AcceptLogin, KnownAddrs: n.membership.KnownAddresses,
		SingleGateway: n.isAlone() && len(n.cfg.Virtual) == 0, // a virtual address needs frequent heartbeats
		Heartbeat:     n.sessions.Heartbeat, Counter: n.sessions.SteeredBy, Observe: n.observe, Events: n.onMeshEvent,
		Log: n.log.With("component", "mesh"),
	})
	if err != nil {
		return explainPort(err)
	}
	n.onClose("mesh", peers.Close)

	tracker := newKeyTracker(n.store, n.log)
	loop.Follow(n.store.Subscribe, cluster.OfKind("key", "admission"), tracker.changed)
	keys := tracker.read()
	plane, err := openDataplane(&n.cfg, n.pool, n.host, setup)
	if err != nil {
		return err
	}
	n.plane = plane
	n.onClose("host", n.cleanAfterReset) // runs after the engine has closed the data plane
	gatewayKey, _ := datadir.GatewayKey(n.key)
	engineConfig := vpn.Config{
		ClusterKeys: keys, GatewayKey: gatewayKey, Port: setup.port, MTU: setup.mtu, Bind: n.cfg.Bind, TUN: plane.device,
		Lookup: n.sessions.Lookup, Steer: n.sessions.Steer, Control: n.clients.Answer, ControlAddrs: control.ServerAddrs(),
		Notify:  func(e vpn.Event) { n.sessions.OnEvent(e); tracker.onEvent(e); n.clients.OnEvent(e) },
		Forward: n.sessions.Forward, Unknown: n.sessions.OnUnknown, Stale: n.alarms.OnStale, BackupPeer: n.sessions.OnBackupPeer,
		UnknownResponse: n.sessions.OnUnknownResponse, UnknownBackupPeers: n.sessions.OnUnknownBackupPeers, Virtual: n.sessions.IsVirtual,
		Wanted: n.sessions.OnWanted, BeforeHandshake: func(k vpn.Key) { n.rules.Include(k) },
		Answered: n.onAnswered, Replied: n.onReplied, Track: n.newInbound(peers, plane).Track,
		Undelivered: func(b []byte) bool { return n.poolProber.Take(b) },
		Now:         n.store.Now,
		Log:         n.log.With("component", "vpn"),

		InitiationTime: n.store.DurableNow,
	}
	offload := n.openFlowOffload(plane, &engineConfig)
	engine, err := vpn.New(engineConfig)
	if err != nil {
		return explainPort(err)
	}
	n.onClose("vpn", engine.Close)

	replicas := replication.New(replication.Config{
		Self: n.self, Store: n.store, Mesh: peers, Horizon: n.cfg.Horizon, Log: n.log, Outdated: n.setOutdated,
	})
	replicas.Attach()
	n.paths = n.newPaths(engine, plane)
	n.sessions.Attach(engine, peers)
	n.alarms.Attach(engine, peers)
	n.stats.Attach(engine, peers)
	n.natSync = n.newNATSync(peers)
	n.poolProber = n.newPoolProber(peers, engine)
	if err := n.exits.Attach(engine.SetExits, n.natSync.Set); err != nil {
		return err
	}
	followers := n.followNetworks(engine, peers)
	if err := n.membership.Start(ctx, peers, engine.Port()); err != nil {
		return err
	}
	if err := n.publishHealthPort(ctx); err != nil {
		return err
	}
	n.pool.update(ctx) // before the first device is added
	if n.rules, err = n.newRules(engine, peers, plane.kind); err != nil {
		return err
	}
	n.changes = newReconciler(n, engine, peers)
	n.store.Subscribe(n.changes.onChange)
	web, err := n.openAdmin(ctx, peers, plane.kind)
	if err != nil {
		return err
	}
	names, err := n.openDNS(ctx, outside, engine, peers)
	if err != nil {
		return err
	}
	tcp, err := n.newDevicePort(ctx, engine)
	if err != nil {
		return err
	}
	n.alerts = n.newAlerts(joined, peers)
	flows := n.newFlowLog(engine)
	n.doctor.Attach(engine, peers, doctor.Parts{
		Dataplane: plane.kind, MTU: setup.mtu, Host: plane.host, CheckEcho: plane.checkEcho, Replication: replicas, Paths: n.paths,
		ProbeDNS: names.Probe, Threshold: n.alerts.Threshold, FailedLogins: n.service.FailedLogins, APITokens: n.access.ListAPITokens,
		EnrolKeys: n.access.ListEnrolKeys, AuditSize: n.service.AuditSize,
	})
	n.problems.Watch(problem.Gateway, n.membership.CheckAddress, n.membership.CheckReverted, n.pool.lastCheck, n.uplink.Check, n.paths.Check,
		n.host.Check, n.natSync.Check, names.Check, web.check, tcp.check, n.access.CheckDirectories, n.alerts.Checks, n.history.Check,
		n.host.CheckAnnounced, n.membership.CheckCopies, flows.Check, func() []api.Check { return n.checkRestart(setup) })
	n.problems.Watch(problem.Cluster, n.access.CheckAPITokenMakers, n.access.CheckSeparateCodes)
	n.service.Start(service.Running{
		Cluster: joined, Dataplane: plane.kind, Host: plane.host, Probe: n.doctor.Probe,
		Engine: engine, Mesh: peers, Replication: replicas, Rules: n.rules, Uplink: n.uplink, DNS: names, Alerts: n.alerts,
		CheckPool: n.checkPool, Exits: n.exits.Describe, FlowLog: flows, FlowOffload: offload.describe,
		CheckImport: func(port uint16, pool cluster.Pool, old service.OldServer) error {
			return checkHost(&n.cfg, port, pool, hostShare{old: old, port: engine.Port(), tunnel: n.pool.tunnel(), running: true})
		},
		Admin: web.describe, Authority: web.authority,
	})
	n.problems.Refresh() // before the first link
	imports := n.watchImports()
	n.startHistory(engine, peers)
	n.connected.Store(true)
	n.reportStart(ctx, joined, imported, plane.kind, engine, peers, web.describe())

	g.Go(func() error { return peers.Run(ctx) })
	g.Go(func() error { return plane.run(ctx, engine, n.sessions) })
	g.Go(func() error { return offload.run(ctx) })
	g.Go(func() error { return n.pool.run(ctx) })
	g.Go(func() error { return n.rules.Run(ctx) })
	g.Go(func() error { return tracker.run(ctx, engine) })
	g.Go(func() error { return n.changes.run(ctx) })
	g.Go(func() error { return n.sessions.Run(ctx) })
	if !n.cfg.SimulatedHost {
		g.Go(func() error { snapshot.Watch(ctx, n.sessions.OnRestore); return nil })
	}
	g.Go(func() error { return n.expiry.Run(ctx, engine.Refresh) })
	g.Go(func() error { return n.alarms.Run(ctx) })
	g.Go(func() error { return n.stats.Run(ctx) })
	g.Go(func() error { return n.silence.Run(ctx, engine) })
	g.Go(func() error { return n.virtual.Run(ctx) })
	g.Go(func() error { return n.membership.Run(ctx) })
	g.Go(func() error { return n.access.Run(ctx) })
	g.Go(func() error { return n.access.RunRechecks(ctx) })
	g.Go(func() error { return n.access.RunOffboarding(ctx) })
	g.Go(func() error { return replicas.Run(ctx) })
	g.Go(func() error { return n.service.Run(ctx) })
	g.Go(func() error { return n.history.Run(ctx) })
	g.Go(func() error { return flows.Run(ctx) })
	g.Go(func() error { return n.restartAfterImport(ctx, imports, setup) })
	g.Go(func() error { return web.follow(ctx) })
	g.Go(func() error { return web.serve(ctx, n.serveAdmin) })
	for _, run := range followers {
		g.Go(func() error { return run(ctx) })
	}
	g.Go(func() error { return names.Run(ctx) })
	g.Go(func() error { return n.clients.Run(ctx, engine) })
	g.Go(func() error { return tcp.Run(ctx) })
	g.Go(func() error { return n.alerts.Run(ctx) })
	g.Go(func() error { return n.runNext(ctx) })
	n.liveness.Watch(func() { n.sessions.Ping(ctx) })
	g.Go(func() error { return n.becomeReady(ctx, joined) })
	return nil
}

// reportStart calls Config.Started and logs the start.
func (n *Node) reportStart(
	ctx context.Context, joined membership.Cluster, imported bool, dataplane string, engine *vpn.Engine, peers *mesh.Mesh, web *api.AdminPort,
) {
	own := n.membership.Self()
	if n.cfg.Started != nil {
		s := Started{Created: joined.Created, Joined: joined.Joined, Imported: imported, Mesh: peers.Addr(), Public: own.Public, Admin: web}
		s.PrivateEndpoint = len(n.cfg.Virtual) == 0 && n.membership.PrivateEndpoint() != ""
		s.NeedsJoin = discovery.NeedsJoin(n.cfg.LAN)
		if key, err := n.membership.ClusterKey(); err == nil {
			s.Key = key
		}
		if methods, err := n.service.LoginMethods(ctx); err == nil && methods.Setup && web != nil {
			s.SetupLink = func() (api.Link, error) { return n.service.SetupLink(ctx) }
		}
		n.cfg.Started(s)
	}
	n.log.Log(ctx, n.cfg.StartLevel, "gateway starts", "name", own.Name, "id", n.self, "version", n.cfg.Version, "dataplane", dataplane,
		"listen", engine.Port(), "mesh", peers.Addr(), "public", own.Public, "created", joined.Created, "joined", joined.Joined)
}

// isAlone reports whether the cluster has no other gateway.
func (n *Node) isAlone() bool {
	return len(n.store.Admissions()) < 2
}

// readyWait bounds the wait for a peer's state at startup. After it, the gateway serves devices even if no peer has responded.
const readyWait = 2 * time.Second

// becomeReady starts serving devices once this gateway has synced with its peers, and then contacts the devices that were
// connected before the start, and completes a replacement.
func (n *Node) becomeReady(ctx context.Context, joined membership.Cluster) error {
	wait := readyWait
	if n.isAlone() {
		wait = 0
	}
	n.uplink.WaitDecided(ctx) // otherwise the gateway might accept devices only to move them away again
	if err := n.sessions.WaitSynced(ctx, wait); err != nil {
		return nil // the gateway is being stopped
	}
	n.membership.WarnUnconfirmedTokens()
	n.changes.countInstances()
	n.sessions.Set(session.Starting, false)
	n.problems.Refresh()
	n.log.Info("gateway ready", "name", n.membership.Self().Name, "cluster", membership.ClusterName(joined.ID))
	if n.cfg.Ready != nil {
		n.cfg.Ready()
	}
	n.sessions.Reconnect(ctx)
	n.membership.ReplaceAtStart(ctx)
	return nil
}

// onAddrsChanged implements [mesh.Config.AddrsChanged].
func (n *Node) onAddrsChanged() {
	n.membership.OnAddrsChanged()
	n.sessions.OnAddrsChanged()
}

// The members' clocks are compared at the first compareBurst reports, and then once in each compareInterval.
const (
	compareInterval = time.Second
	compareBurst    = 8
)

// observe implements [mesh.Config.Observe].
func (n *Node) observe(e mesh.Event) {
	n.peers.Observe(e)
	if n.peers.Of(e.Member.ID).HasReport() && n.comparisons.Allow() {
		n.store.CompareClocks(n.peers.View().Clocks(time.Now()))
	}
}

// onMeshEvent dispatches a mesh event to the components that react to it. The view already includes the event.
func (n *Node) onMeshEvent(e mesh.Event) {
	id := e.Member.ID
	switch e.Kind {
	case mesh.Up:
		n.log.Info("gateway up", "gateway", e.Member.Name, "id", id, "addr", e.Member.Addr)
		n.problems.Wake() // a gateway without links does not keep its problems current
	case mesh.Down:
		n.log.Warn("gateway down", "gateway", e.Member.Name, "id", id)
	case mesh.Left:
		n.log.Info("gateway left", "gateway", e.Member.Name, "id", id)
	case mesh.OriginalGone:
		n.log.Warn("the other host of this gateway is gone; restarting to take its place")
		n.restarts.Store(true)
		n.endRun()
	case mesh.Stalled:
		n.log.Warn("process was suspended; waiting for peers before sending", "gap", e.Gap)
	default:
	}
	if e.Kind == mesh.Synced || e.Kind == mesh.Down || e.Kind == mesh.Left {
		n.access.OnContact(id, e.Kind == mesh.Synced)
	}
	doubtful := e.Kind == mesh.Down && !e.Member.Exited && n.sessions.Outnumbered() // this gateway may be the one that is cut off
	n.events.PublishMember(e, doubtful)
	n.history.onMeshEvent(e, doubtful)
	n.stats.OnMeshEvent(e)
	n.sessions.OnPeer(e)
	n.onPeers()
	if e.Kind != mesh.Heartbeat {
		n.membership.OnMeshEvent(e)
		n.clients.GatewaysChanged()
		n.changes.onMembers()
		last, _ := peers.DecodeReport(e.Member.Heartbeat) // the view has discarded the report of a gateway that is down
		n.alerts.OnPeer(e, last.Draining, doubtful)       // after membership, which may have silenced this gateway
	}
}

// onAnswered implements [vpn.Config.Answered].
func (n *Node) onAnswered(id vpn.PartnerID) { n.peers.Apply(peers.Answered{ID: id}) }

// onReplied implements [vpn.Config.Replied].
func (n *Node) onReplied(id vpn.PartnerID, says vpn.Liveness, age time.Duration) {
	n.peers.Apply(peers.Replied{ID: id, Says: says, Age: age})
}

// newSessions creates the session manager, and the components that watch the sessions.
func (n *Node) newSessions() {
	cfg := &n.cfg
	n.expiry = expiry.New(expiry.Config{Store: n.store, Now: n.store.LatestNow, Publish: n.events.Publish, Log: n.log})
	n.sessions = session.New(session.Config{
		Self: n.self, Store: n.store, Peers: n.peers, Virtual: n.virtual, Now: cfg.Now, Log: n.log, Host: hostID(cfg.Host),
		Offer: func() (capacity int, standby bool) {
			own := n.membership.Self()
			return own.Capacity, own.Standby
		},
		Silenced: n.membership.Silenced, Publish: n.events.Publish, EventsWanted: n.events.Wanted,
		Expired: n.expiry.HasExpired, Probes: n.reportProbes, Probe: cfg.Probe, Resolve: cfg.Resolve,
		IsLocal:        func(a netip.Addr) bool { return cmp.Or(cfg.Network, mesh.System).Local(a) },
		GossipLoadOnly: cfg.GossipLoadOnly,
		Report:         func(r core.Report) { n.stats.Record(r); n.alarms.Record(r) },
		TookOver:       func(devices []cluster.Key) { n.clients.Serving(devices...) },
	})
	n.alarms = devices.NewAlarmMonitor(devices.AlarmConfig{
		Self: n.self, Store: n.store, Table: n.sessions.Table(), Peers: n.peers, Expired: n.expiry.Expired, Log: n.log,
	})
	n.stats = devices.NewCollector(devices.CollectorConfig{
		Self: n.self, Store: n.store, Peers: n.peers, Sessions: n.sessions, Alarms: n.alarms.Alarms, Migrated: n.history.onArrival,
		Now: cfg.Now, Log: n.log,
	})
	n.silence = devices.NewSilenceMonitor(devices.SilenceConfig{
		Self: n.self, Store: n.store, Table: n.sessions.Table(), Peers: n.peers, Expired: n.expiry.Expired,
		Least: func() (int, bool) { return n.alerts.Threshold(problem.DevicesSilent) },
	})
	n.assessor = verdict.NewAssessor(n.self, n.store, n.sessions, n.stats)
}

// openProblems creates the table of problems, with the checks that work from the start.
func (n *Node) openProblems() {
	n.problems = problem.New(problem.Config{Self: n.self, Peers: n.peers, Log: n.log, Advice: n.cfg.FlagAdvice, Departed: n.store.Departed})
	n.doctor = doctor.New(doctor.Config{
		Self: n.self, Problems: n.problems, Peers: n.peers, Store: n.store, Membership: n.membership, Sessions: n.sessions, Virtual: n.virtual,
		Alarms: n.alarms, Assessor: n.assessor, Expiry: n.expiry, Data: n.cfg.Data, Now: n.cfg.Now, Network: n.cfg.Network, NoUDP: n.cfg.Bind != nil,
	})
}

// alertsFile is in the store's directory, so that it is removed with the store when the gateway leaves its cluster.
const alertsFile = "alerts"

// newAlerts creates the alert manager. The mesh must not be running yet.
func (n *Node) newAlerts(joined membership.Cluster, peers *mesh.Mesh) *alert.Manager {
	m := alert.New(alert.Config{
		Self: n.self, Cluster: membership.ClusterName(joined.ID), Store: n.store, Now: n.cfg.Now, Log: n.log,
		File: filepath.Join(n.cfg.Data, datadir.StoreDir, alertsFile), EarliestNow: n.store.EarliestNow,
		Mesh: peers, Send: notify.Sender{Dial: n.cfg.DialAlerts, Outbound: n.cfg.outbound()}.Send, Publish: n.events.Publish,
		Checks: n.problems.Checks, Silenced: n.membership.Silenced, PresumedDead: n.membership.PresumedDead,
		Moves: func(names map[gateway.ID]string) []api.Move {
			return n.history.Moves(func(id gateway.ID) string { return names[id] })
		},
	})
	alert.Kind.Handle(peers, m.OnCall)
	return m
}

// ownDiagnostics returns the data for `gatemesh cluster diagnostics` that is available only in the Node.
func (n *Node) ownDiagnostics(log *diagnostics.Log) service.OwnDiagnostics {
	c := &n.cfg
	gatewayKey, _ := datadir.GatewayKey(n.key)
	own := service.OwnDiagnostics{
		Log: log, Name: c.Name, Secrets: []string{string(n.key.Seed()), string(gatewayKey[:])},
		Hosts: append(strings.Split(c.Join, ","), c.Public, c.Mesh, c.MeshPublic, c.TCPPublic),
		Flags: map[string]any{"token": c.Token != nil, "login": c.Login != nil, "import": c.Import != nil},
	}
	for _, f := range c.Flags() {
		value := reflect.ValueOf(f.Field).Elem()
		own.Flags[f.Name] = !value.IsZero()
		if f.Has(FlagPublic) {
			own.Flags[f.Name] = value.Interface()
		}
	}
	if u := c.adminURL(); u != nil {
		own.Hosts = append(own.Hosts, u.Host)
	}
	if c.Key != nil {
		own.Secrets = append(own.Secrets, string(c.Key[:]))
	}
	for _, arg := range c.VirtualHook[min(1, len(c.VirtualHook)):] { // any argument may hold a cloud credential
		_, value, _ := strings.Cut(arg, "=")
		own.Secrets = append(own.Secrets, arg, value)
	}
	return own
}
