package membership

import (
	"cmp"
	"context"
	"crypto/ed25519"
	"errors"
	"log/slog"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/cluster"
	"gatemesh/mesh"
	"gatemesh/mesh/discovery"
	"gatemesh/node/api"
	"gatemesh/node/loop"
	"gatemesh/node/membership/datadir"
)

// Config is what a Manager needs. All functions may be called from several goroutines and must not block.
type Config struct {
	Data     string             // the data directory
	Dir      *datadir.Dir       // the same, open
	Identity ed25519.PrivateKey // the gateway's own key
	Store    *cluster.Store     // the caller runs and closes it
	Listen   string             // [host]:port of the mesh
	Version  string             // of this program
	Network  mesh.Network       // nil: the machine's
	LAN      discovery.LAN      // nil: the machine's
	Now      func() time.Time
	Log      *slog.Logger

	// MeshPublic is the host:port that is forwarded to Listen; "": none.
	MeshPublic string

	// How to join, if the gateway is in no cluster yet. Without any of them it creates one.
	Key   *ClusterKey  // looks for members on the LAN unless Join is given
	Join  string       // host[:port] of members, separated by commas; needs Key or Login
	Token *JoinToken   // in place of Key and Join
	Login *Login       // gets a token at Join
	Pool  netip.Prefix // of a new cluster; zero: see firstPool

	// BootstrapExpect lets the gateways at Join create the cluster, once so many of them answer and all are new; 0: never.
	BootstrapExpect int
	// Ephemeral says that the data directory does not last.
	Ephemeral bool
	// Resolve looks up the host names in Join and in the public addresses of members, as [net.Resolver.LookupNetIP] does. It may block.
	Resolve lookupFunc

	// Flags is what the gateway was started with. Zero fields were not given, except Capacity, which is required.
	Flags Advertised

	// CheckCode spends the one-time code of a user who logs in to add a gateway. It waits for the store.
	CheckCode func(ctx context.Context, u cluster.User, code string) error
	// CheckPool says why this host cannot use the pool of a new cluster.
	CheckPool func(netip.Prefix) error
	// Starting reports whether the gateway is still looking for the other members after its start; nil: never.
	Starting func() bool
	// RoleChanged is called when the gateway became a standby or an active gateway.
	RoleChanged func(standby bool)
	// SilencedChanged is called when [Manager.Silenced] has changed.
	SilencedChanged func()
	// Publish tells those who watch events.
	Publish func(api.Event)
	// Stop has the process end this gateway. [Manager.Outcome] says then how to go on.
	Stop func()
}

// DefaultPool is the pool of inner IPv4 addresses of a new cluster. It is the first quarter of 100.64.0.0/10, in whose second half clouds have their
// package mirrors and metadata services. A smaller pool would make it likely that both sides of a split give out one address.
const DefaultPool = "100.64.0.0/12"

// secondPool replaces DefaultPool on a host that uses 100.64.0.0/10. Tailscale drops that whole range on other interfaces.
const secondPool = "10.71.0.0/16"

// DefaultCapacity is how many devices a gateway serves at most unless it is told otherwise.
const DefaultCapacity = 1024

// Manager is the membership of one gateway. Call Join, then Start, then Run.
type Manager struct {
	cfg     Config // Key, Join and Token change while joining
	store   *cluster.Store
	log     *slog.Logger
	self    cluster.GatewayID
	started time.Time

	partialJoinCluster string // hex ID of the cluster whose data an interrupted join left in the store; "" if none or unknown

	// Set by Join.
	name    string // at this start; Self returns the current one
	cluster Cluster
	seeds   []netip.AddrPort // members that were reached while joining

	// Set by Start.
	mesh       *mesh.Mesh
	devicePort uint16

	ownEntry     atomic.Pointer[Advertised] // as the store has it; nil until it is written
	publishLater bool                       // the disk was full when the entry was to be written

	meshPublic atomic.Pointer[lookup] // never nil
	published  addresses              // in the own entry; used by Start, then by watchOwnAddress

	admitMu         sync.Mutex // held while the members are counted and one is added
	pending         pendingAdmissions
	logins          *loginLimiter
	unauthenticated *mesh.LimitedLog // for what anybody on the network can cause

	eviction   *evictionWatch
	duplicates duplicateClusters

	resetMu sync.Mutex // held while a reset is scheduled

	// Capacity 1; a value means that there is work.
	keysChanged     chan struct{} // for rotateKeys
	announceChanged chan struct{} // for announce
	entryChanged    chan struct{} // for watchOwnEntry
	addressChanged  chan struct{} // for watchOwnAddress
	scanDue         chan struct{} // for watchLAN
	linksChanged    chan struct{} // for redialMembers
}

// New returns the membership of the gateway that the store belongs to. It does no I/O.
func New(cfg Config) *Manager {
	if joinIsRevertible(cfg.Dir) { // the flags are about the old cluster
		cfg.Key, cfg.Join, cfg.Token, cfg.Login, cfg.Pool = nil, "", nil, nil, netip.Prefix{}
	}
	m := &Manager{
		cfg: cfg, store: cfg.Store, log: cfg.Log, self: cluster.NodeOf(cfg.Identity.Public().(ed25519.PublicKey)),
		started: cfg.Now(),
		logins:  newLoginLimiter(), unauthenticated: mesh.NewLimitedLog(cfg.Log), eviction: newEvictionWatch(),
		keysChanged: make(chan struct{}, 1), announceChanged: make(chan struct{}, 1), entryChanged: make(chan struct{}, 1),
		addressChanged: make(chan struct{}, 1), scanDue: make(chan struct{}, 1), linksChanged: make(chan struct{}, 1),
	}
	m.meshPublic.Store(&lookup{})
	return m
}

func (m *Manager) publicKey() ed25519.PublicKey { return m.cfg.Identity.Public().(ed25519.PublicKey) }

// Join returns the cluster that the gateway is in. If it is in none, it joins or creates one first, which may take as
// long as no member answers. An *api.Error says what the user can do.
func (m *Manager) Join(ctx context.Context) (Cluster, error) {
	if err := m.chooseName(); err != nil {
		return Cluster{}, err
	}
	var err error
	if m.cluster, m.seeds, err = m.joinOrCreate(ctx); err != nil {
		return Cluster{}, err
	}
	m.resolveMeshPublic(ctx)
	return m.cluster, m.chooseName() // again: the names of the others are known now
}

// Start connects the manager with the mesh, before the mesh runs and before OnChange is called, and publishes this
// gateway's entry. Devices reach the gateway on the UDP port devicePort.
func (m *Manager) Start(ctx context.Context, to *mesh.Mesh, devicePort uint16) error {
	m.mesh, m.devicePort = to, devicePort
	keys, err := m.GossipKeys()
	if err == nil {
		err = cmp.Or(to.SetGossipKeys(keys), m.blockEvicted())
	}
	if err != nil {
		return err
	}
	kindRedeem.Handle(to, m.onRedeem)
	to.Connect(m.seeds)
	m.published = addresses{to.Addr(), m.publicAddress()}
	err = m.publishSelf(ctx)
	if m.publishLater = errors.Is(err, cluster.ErrReadOnly); m.publishLater {
		return nil
	}
	return err
}

// Run does the work of a member until ctx ends. It returns an error if the gateway must end, for example because it was
// evicted.
func (m *Manager) Run(ctx context.Context) error {
	g, ctx := errgroup.WithContext(ctx)
	for _, work := range []func(context.Context) error{
		m.rejoinAfterRestore, m.deleteOldTokens, m.announce, m.watchOwnAddress, m.watchOwnEntry, m.watchLAN,
		m.watchMeshPublic, m.rotateKeys, m.watchEviction, m.publishWhenWritable, m.removeEphemeral, m.redialMembers,
	} {
		g.Go(func() error { return work(ctx) })
	}
	return g.Wait()
}

// OnChange takes in what changed in the store. It does not block.
func (m *Manager) OnChange(refs []cluster.Ref) {
	members := false
	for _, r := range refs {
		members = members || slices.Contains([]string{"admission", "key", "ring"}, r.Kind)
		if r.Kind == "gateway" && r.ID == m.self.String() {
			loop.Wake(m.entryChanged)
		}
	}
	if !members {
		return
	}
	if err := m.blockEvicted(); err != nil {
		m.log.Error("read evictions", "err", err)
	}
	m.mesh.Recheck()
	loop.Wake(m.keysChanged)
	loop.Wake(m.linksChanged)
	loop.Wake(m.eviction.changed)
}

// Members returns the admitted gateways.
func (m *Manager) Members() ([]cluster.GatewayID, error) {
	admissions, err := m.store.Admissions()
	out := make([]cluster.GatewayID, len(admissions))
	for i, a := range admissions {
		out[i] = cluster.NodeOf(a.Key)
	}
	return out, err
}

// Alive returns the gateways that are up, this one included.
func (m *Manager) Alive() map[cluster.GatewayID]bool {
	out := map[cluster.GatewayID]bool{m.self: true}
	for _, peer := range m.mesh.Members() {
		if peer.Status == mesh.Alive {
			out[cluster.GatewayID(peer.ID)] = true
		}
	}
	return out
}

// Running returns this gateway and those to which it has a link. Unlike Alive it does not believe gossip, which may tell a
// newcomer for some seconds that a stopped gateway is alive.
func (m *Manager) Running() map[cluster.GatewayID]bool {
	out := map[cluster.GatewayID]bool{m.self: true}
	for _, peer := range m.mesh.Members() {
		if peer.Linked {
			out[cluster.GatewayID(peer.ID)] = true
		}
	}
	return out
}

// KnownAddresses returns every address at which another member was ever seen. It is [mesh.Config.KnownAddrs].
func (m *Manager) KnownAddresses() []netip.AddrPort {
	gateways, err := m.store.Gateways()
	if err != nil {
		m.log.Error("read gateways", "err", err)
		return nil
	}
	var out []netip.AddrPort
	for _, g := range gateways {
		if gone, err := m.store.Departed(g.Node); g.Node != m.self && !gone && err == nil {
			out = append(out, g.Mesh...)
		}
	}
	return out
}
