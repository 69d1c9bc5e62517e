// Package node wires together, starts and stops the components of one gateway. Start reading at [New] and [Node.run].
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
	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/mesh"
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
	"gatemesh/node/internal/service/audit"
	"gatemesh/node/internal/service/bundle"
	"gatemesh/node/internal/service/events"
	"gatemesh/node/internal/service/serverimport"
	"gatemesh/node/internal/session"
	"gatemesh/node/internal/session/core"
	"gatemesh/node/internal/session/follow"
	"gatemesh/node/internal/vip"
	"gatemesh/vpn"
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

	damage *cluster.DamageError // set if store stands in for a damaged store; see damage.go
	roster datadir.Roster       // as read at the start

	events     *events.Broadcaster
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
	installer  *serverimport.Installer
	server     *service.Server
	api        *service.API
	replicas   *replication.Monitor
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
	n := &Node{cfg: cfg, log: cfg.Log, events: events.NewBroadcaster(cfg.Now), liveness: health.NewLiveness(cfg.Log)}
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
	n.newMembership()
	n.newVirtual()
	n.newSessions()
	n.newAccess()
	n.openProblems()
	n.newServer(recent)
	n.newClients()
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
	if errs == nil && n.membership != nil {
		return n.membership.FinishHealing()
	}
	return errors.Join(errs...)
}

// API returns the implementation of the operations. Until the gateway has started, it returns a *fault.Error that says
// what the gateway is waiting for.
func (n *Node) API() (*service.API, error) { return n.server.API() }

// Components holds the parts of a Node that tests inspect.
type Components struct {
	Store      *cluster.Store
	Membership *membership.Manager
	Sessions   *session.Manager
	Problems   *problem.Table
	Engine     *vpn.Engine // nil until the gateway has started
	Log        *slog.Logger
}

// Components returns the parts of the gateway, also after Run has returned. It is for tests.
func (n *Node) Components() Components {
	c := Components{Store: n.store, Membership: n.membership, Sessions: n.sessions, Problems: n.problems, Log: n.log}
	if n.connected.Load() {
		c.Engine = n.plane.engine.Load()
	}
	return c
}

// Run joins or creates a cluster and serves devices. When ctx ends, Run moves the devices to other gateways and returns
// nil. If a component fails, Run returns its error. Run returns [ErrRestart] if the gateway must restart,
// [membership.ErrReset] if it must restart in another cluster, and [membership.ErrStartAnew] if it must restart as a
// new gateway. It returns [membership.ErrLeft] if the gateway has left its cluster permanently, and
// [membership.ErrHealed] if it must restart on the copy of its store that Close puts in place.
func (n *Node) Run(ctx context.Context) error {
	// The components outlive ctx, because they are needed to move the devices.
	inner, stop := context.WithCancel(cluster.WithActor(context.WithoutCancel(ctx), audit.Actor))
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
				n.api.Trust.LeaveAtStop(gctx)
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

// restart makes Run move the devices and return [ErrRestart]. It does not block.
func (n *Node) restart() {
	n.restarts.Store(true)
	n.endRun()
}

// isAlone reports whether the cluster has no other gateway.
func (n *Node) isAlone() bool {
	return len(n.store.Admissions()) < 2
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
		n.restart()
	case mesh.Stalled:
		n.log.Warn("process was suspended; waiting for peers before sending", "gap", e.Gap)
	default:
	}
	if e.Kind == mesh.Synced || e.Kind == mesh.Down || e.Kind == mesh.Left {
		n.access.OnContact(id, e.Kind == mesh.Synced)
	}
	// this gateway may be the one that is cut off
	doubtful := e.Kind == mesh.Down && !e.Member.Exited && n.sessions.Outnumbered()
	n.events.PublishMember(e, doubtful)
	n.history.onMeshEvent(e, doubtful)
	n.stats.OnMeshEvent(e)
	n.sessions.OnPeer(e)
	n.onPeers()
	if e.Kind != mesh.Heartbeat && e.Kind != mesh.Confirmed {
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

// newMembership creates the manager that joins a cluster and admits other gateways.
func (n *Node) newMembership() {
	cfg := &n.cfg
	n.membership = membership.New(membership.Config{
		Data: cfg.Data, Dir: n.dir, Identity: n.key, Store: n.store, Listen: cfg.Mesh, Version: cfg.Version,
		Network: cfg.Network, LAN: cfg.LAN, MeshPublic: cfg.MeshPublic, Now: cfg.Now, Log: n.log,
		Key: cfg.Key, KeyInUse: cfg.KeyInUse, Join: cfg.Join, Token: cfg.Token, Login: cfg.Login, Pool: cfg.Pool,
		BootstrapExpect: cfg.BootstrapExpect, Replace: cfg.Replace, Ephemeral: cfg.Ephemeral, Resolve: cfg.Resolve,
		Flags: membership.Advertised{
			Name: cfg.Name, Public: cfg.Public, Capacity: cfg.Capacity, Standby: cfg.Standby, Site: cfg.Site,
		},
		CheckPool: n.checkFirstPool, Peers: n.peers,
		Damage:    n.damage,
		Roster:    n.roster,
		OpenStore: n.openStoreIn,
		// These callbacks are not called before Run.
		Authorize: func(
			ctx context.Context, from netip.Addr, c api.Credentials, permitted func() error,
		) (cluster.Parent, error) {
			return n.access.AuthorizeJoin(ctx, from, c, permitted)
		},
		DamageChanged:   func() { n.problems.Wake() },
		CheckParent:     func(p cluster.Parent) error { return n.access.CheckJoinToken(p) },
		Starting:        func() bool { return n.sessions.Has(session.Starting) },
		RoleChanged:     func() { n.sessions.Changed() },
		SilencedChanged: func() { n.sessions.SilencedChanged() },
		Publish:         n.events.Publish, Stop: n.endRun,
	})
}

// newVirtual creates the keeper of the virtual addresses.
func (n *Node) newVirtual() {
	cfg := &n.cfg
	n.virtual = vip.New(vip.Config{
		Self: n.self, Addresses: cfg.Virtual, Hook: cfg.VirtualHook, Open: cfg.Link, Log: n.log,
		Fitness:       n.virtualFitness,
		ClaimsChanged: func() { n.sessions.OnOwnClaims() },
		StatusChanged: func() { n.sessions.Changed(); n.exits.Update() },
	})
}

// newSessions creates the session manager, and the components that watch the sessions.
func (n *Node) newSessions() {
	cfg := &n.cfg
	n.expiry = expiry.New(expiry.Config{Store: n.store, Now: n.store.LatestNow, Publish: n.events.Publish, Log: n.log})
	n.sessions = session.New(session.Config{
		Self: n.self, Store: n.store, Peers: n.peers, Virtual: n.virtual, Now: cfg.Now, Log: n.log,
		Host: hostID(cfg.Host),
		Offer: func() (capacity int, standby bool) {
			own := n.membership.Self()
			return own.Capacity, own.Standby
		},
		Silenced: n.membership.Silenced, Publish: n.events.Publish, EventsWanted: n.events.Wanted,
		Expired: n.expiry.HasExpired, Probes: n.reportProbes, Probe: cfg.Probe, Resolve: cfg.Resolve,
		IsLocal:        func(a netip.Addr) bool { return cmp.Or(cfg.Network, mesh.System).Local(a) },
		GossipLoadOnly: cfg.GossipLoadOnly,
		Report:         func(r core.Report) { n.stats.Record(r); n.alarms.Record(r) },
		TookOver:       func(devices []model.Key) { n.clients.Serving(devices...) },
	})
	n.alarms = devices.NewAlarmMonitor(devices.AlarmConfig{
		Self: n.self, Store: n.store, Table: n.sessions.Table(), Peers: n.peers, Expired: n.expiry.Expired, Log: n.log,
	})
	n.stats = devices.NewCollector(devices.CollectorConfig{
		Self: n.self, Store: n.store, Peers: n.peers, Sessions: n.sessions, Alarms: n.alarms.Alarms,
		Migrated: n.history.onArrival,
		Now:      cfg.Now, Log: n.log,
	})
	n.silence = devices.NewSilenceMonitor(devices.SilenceConfig{
		Self: n.self, Store: n.store, Table: n.sessions.Table(), Peers: n.peers, Expired: n.expiry.Expired,
		Least: func() (int, bool) { return n.alerts.Threshold(problem.DevicesSilent) },
	})
	n.assessor = verdict.NewAssessor(n.self, n.store, n.sessions, n.stats)
}

// newAccess creates the manager that authenticates people.
func (n *Node) newAccess() {
	cfg := &n.cfg
	n.access = access.New(access.Config{
		Self: n.self, Store: n.store, Keys: n.membership.GossipKeys,
		AwaitReplication: func(ctx context.Context) { n.replicas.AwaitApplied(ctx) },
		Dialer:           cfg.outbound(), Now: cfg.Now, Log: n.log, Warn: mesh.NewLimitedLog(n.log).Warn,
		TokenParent: membership.TokenParent,
	})
}

// openProblems creates the table of problems, with the checks that work from the start.
func (n *Node) openProblems() {
	n.problems = problem.New(problem.Config{
		Self: n.self, Peers: n.peers, Log: n.log, Advice: n.cfg.FlagAdvice, Departed: n.store.Departed,
	})
	n.problems.Watch(problem.Gateway, n.membership.CheckStore)
	n.doctor = doctor.New(doctor.Config{
		Self: n.self, Problems: n.problems, Peers: n.peers, Store: n.store, Membership: n.membership,
		Sessions: n.sessions, Virtual: n.virtual,
		Alarms: n.alarms, Assessor: n.assessor, Expiry: n.expiry, Data: n.cfg.Data, Now: n.cfg.Now,
		Network: n.cfg.Network, NoUDP: n.cfg.Bind != nil,
	})
}

// newServer creates the server of the control socket. recent holds the latest log records, for diagnostics.
func (n *Node) newServer(recent *diagnostics.Log) {
	n.server = service.NewServer(service.ServerConfig{
		Self:        n.self,
		Store:       n.store,
		Membership:  n.membership,
		Peers:       n.peers,
		Access:      n.access,
		Events:      n.events,
		Diagnostics: n.ownDiagnostics(recent),
		FlagAdvice:  n.cfg.FlagAdvice,
		Version:     n.cfg.Version,
		Started:     n.cfg.Now(),
		Now:         n.cfg.Now,
		Log:         n.log,
	})
	n.installer = serverimport.NewInstaller(serverimport.InstallerConfig{
		Self:        n.self,
		Store:       n.store,
		Log:         n.log,
		KnowsPublic: n.cfg.knowsPublic(),
	})
}

// newClients creates the server that keeps our own clients up to date.
func (n *Node) newClients() {
	n.clients = follow.New(follow.Config{
		Store: n.store, Name: func() string { return n.membership.Self().Name },
		Log: n.log.With("component", "follow"),
	})
	n.store.Subscribe(n.clients.OnChange)
}

// alertsFile is in the store's directory, so that it is removed with the store when the gateway leaves its cluster.
const alertsFile = "alerts"

// newAlerts creates the alert manager. The mesh must not be running yet.
func (n *Node) newAlerts(joined membership.Cluster, peers *mesh.Mesh) *alert.Manager {
	m := alert.New(alert.Config{
		Self: n.self, Cluster: membership.ClusterName(joined.ID), Store: n.store, Now: n.cfg.Now, Log: n.log,
		File: filepath.Join(n.cfg.Data, datadir.StoreDir, alertsFile), EarliestNow: n.store.EarliestNow,
		Mesh: peers, Send: notify.Sender{Dial: n.cfg.DialAlerts, Outbound: n.cfg.outbound()}.Send,
		Publish: n.events.Publish,
		Checks:  n.problems.Checks, Silenced: n.membership.Silenced, PresumedDead: n.membership.PresumedDead,
		Moves: func(names map[gateway.ID]string) []api.Migration {
			return n.history.Moves(func(id gateway.ID) string { return names[id] })
		},
	})
	alert.Kind.Handle(peers, m.OnCall)
	return m
}

// ownDiagnostics returns the data for `gatemesh cluster diagnostics` that is available only in the Node.
func (n *Node) ownDiagnostics(log *diagnostics.Log) bundle.OwnDiagnostics {
	c := &n.cfg
	gatewayKey, _ := datadir.GatewayKey(n.key)
	own := bundle.OwnDiagnostics{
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
