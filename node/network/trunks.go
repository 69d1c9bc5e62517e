package network

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/cluster"
	"gatemesh/mesh"
	"gatemesh/node/loop"
	"gatemesh/vpn"
)

const (
	// downGrace is how long packets for the devices of a dead gateway are dropped silently. Successors take over the devices
	// meanwhile, and an ICMP error would abort connections that are being opened.
	downGrace = 5 * time.Second

	resolveInterval = time.Minute // minimum time between lookups of a gateway's public name
	resolveTimeout  = 5 * time.Second
	maxResolved     = 4
)

// TrunksConfig configures Trunks. All fields are required.
type TrunksConfig struct {
	Self   cluster.GatewayID
	Store  *cluster.Store
	Engine *vpn.Gateway
	Mesh   *mesh.Mesh
	Log    *slog.Logger

	// Report returns the WireGuard port and the engine's incarnation in a gateway's last heartbeat; 0: there was none.
	Report func(cluster.GatewayID) (port uint16, incarnation uint64)
	// Resolve is [net.Resolver.LookupNetIP].
	Resolve func(ctx context.Context, network, host string) ([]netip.Addr, error)
	// Routable receives the gateways to which packets can be routed. It must not block.
	Routable func([]cluster.GatewayID)
}

// Trunks configures the engine's trunks to other gateways, and runs the mesh fallback for trunks that are down.
type Trunks struct {
	cfg     TrunksConfig
	changed chan struct{} // capacity 1

	mu         sync.Mutex // guards the fields below
	stale      bool       // members have changed in the store
	peerStates map[cluster.GatewayID]peerState
	named      map[cluster.GatewayID][]netip.AddrPort // what public names resolve to
}

// peerState is what the mesh has reported about a gateway.
type peerState struct {
	alive       bool
	down        time.Time // when it went down
	addr        netip.Addr
	port        uint16
	incarnation uint64
}

// NewTrunks must be called before the mesh runs.
func NewTrunks(cfg TrunksConfig) *Trunks {
	t := &Trunks{
		cfg: cfg, changed: make(chan struct{}, 1), stale: true,
		peerStates: map[cluster.GatewayID]peerState{}, named: map[cluster.GatewayID][]netip.AddrPort{},
	}
	cfg.Store.Subscribe(t.onChange)
	kindFallback.Handle(cfg.Mesh, func(from mesh.GatewayID, payload []byte) error {
		packets, err := splitBatch(payload)
		cfg.Engine.FromFallback(from, packets)
		return err
	})
	return t
}

func (t *Trunks) onChange(refs []cluster.Ref) {
	if slices.ContainsFunc(refs, cluster.OfKind("gateway", "admission")) {
		t.mu.Lock()
		defer t.mu.Unlock()
		t.stale = true
		loop.Wake(t.changed)
	}
}

// OnMeshEvent tracks the other gateways. TrunksConfig.Report must already reflect the event. It does not block.
func (t *Trunks) OnMeshEvent(e mesh.Event) {
	id := cluster.GatewayID(e.Member.ID)
	port, incarnation := t.cfg.Report(id)
	t.mu.Lock()
	defer t.mu.Unlock()
	s := t.peerStates[id]
	switch e.Kind {
	case mesh.Up:
		s.alive, s.addr = true, e.Member.Addr.Addr().Unmap()
	case mesh.Down, mesh.Left:
		s.alive, s.down = false, time.Now()
	case mesh.Heartbeat:
		if port != 0 {
			s.addr, s.port, s.incarnation = e.Member.Addr.Addr().Unmap(), port, incarnation
		}
	default:
	}
	if s != t.peerStates[id] {
		t.peerStates[id] = s
		loop.Wake(t.changed)
	}
}

// trunkEnd is the gateway at the far end of a trunk, with its mesh fallback.
type trunkEnd struct {
	cluster.Gateway
	meshFallback *meshFallback
	stop         context.CancelFunc
}

// Run maintains the trunks until ctx ends, then returns nil. It fails if the store cannot be read.
func (t *Trunks) Run(ctx context.Context) error {
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error {
		ends := map[cluster.GatewayID]*trunkEnd{}
		for {
			if err := t.readMembers(ctx, g, ends); err != nil {
				return fmt.Errorf("read gateways for trunks: %w", err)
			}
			select {
			case <-t.apply(ends):
			case <-t.changed:
			case <-ctx.Done():
				return nil
			}
		}
	})
	return g.Wait()
}

// readMembers brings ends in line with the store, if that has changed.
func (t *Trunks) readMembers(ctx context.Context, g *errgroup.Group, ends map[cluster.GatewayID]*trunkEnd) error {
	t.mu.Lock()
	stale := t.stale
	t.stale = false
	t.mu.Unlock()
	if !stale {
		return nil
	}
	gateways, err := t.cfg.Store.Gateways()
	if err != nil {
		return err
	}
	members := map[cluster.GatewayID]bool{}
	for _, gw := range gateways {
		_, admitted, err := t.cfg.Store.Admitted(gw.Node)
		if err != nil {
			return err
		}
		if !admitted || gw.Node == t.cfg.Self || !gw.HasGatewayKey() {
			continue
		}
		if members[gw.Node] = true; ends[gw.Node] == nil {
			ends[gw.Node] = t.start(ctx, g, gw.Node)
		}
		ends[gw.Node].Gateway = gw
	}
	for id, end := range ends {
		if !members[id] {
			end.stop()
			delete(ends, id)
		}
	}
	return nil
}

func (t *Trunks) start(ctx context.Context, g *errgroup.Group, id cluster.GatewayID) *trunkEnd {
	ctx, stop := context.WithCancel(ctx)
	used := make(chan struct{}, 1)
	d := newMeshFallback(func(ctx context.Context, batch []byte) error {
		loop.Wake(used)
		return kindFallback.Call(ctx, t.cfg.Mesh, mesh.GatewayID(id), batch)
	})
	g.Go(func() error { d.run(ctx); return nil })
	g.Go(func() error { t.resolveWhenUsed(ctx, id, used); return nil })
	return &trunkEnd{meshFallback: d, stop: stop}
}

// apply sets the engine's trunks. It returns a channel that fires when the next downGrace ends, or nil if none is running.
func (t *Trunks) apply(ends map[cluster.GatewayID]*trunkEnd) (again <-chan time.Time) {
	var trunks []vpn.Trunk
	var routable []cluster.GatewayID
	wait := 2 * downGrace
	t.mu.Lock()
	for id, end := range ends {
		s := t.peerStates[id]
		trunks = append(trunks, vpn.Trunk{
			ID: id, Key: end.WireGuard, Alive: s.alive, Incarnation: s.incarnation,
			Addrs: append(trunkAddrs(s, end.Public), t.named[id]...), Fallback: end.meshFallback.put,
		})
		if s.alive {
			routable = append(routable, id)
		} else if left := time.Until(s.down.Add(downGrace)); left > 0 {
			routable, wait = append(routable, id), min(wait, left)
		}
	}
	t.mu.Unlock()
	t.cfg.Engine.SetTrunks(trunks...)
	t.cfg.Routable(routable)
	if wait > downGrace {
		return nil
	}
	return time.After(wait)
}

// trunkAddrs returns the candidate addresses of a gateway's WireGuard port: on its mesh address, and its public address.
func trunkAddrs(s peerState, public string) (addrs []netip.AddrPort) {
	if s.port != 0 {
		addrs = append(addrs, netip.AddrPortFrom(s.addr, s.port))
	}
	if at, err := netip.ParseAddrPort(public); err == nil {
		addrs = append(addrs, at)
	}
	return addrs
}

// resolveWhenUsed resolves a gateway's public name while the mesh fallback is in use and the trunk is not answering.
func (t *Trunks) resolveWhenUsed(ctx context.Context, id cluster.GatewayID, used <-chan struct{}) {
	var last time.Time
	for loop.Wait(ctx, used, nil) {
		if time.Since(last) < resolveInterval || t.cfg.Engine.Reaches(id) {
			continue
		}
		last = time.Now()
		addrs, err := t.resolve(ctx, id)
		if err != nil {
			t.cfg.Log.Debug("public address of gateway not resolved", "gateway", id, "err", err)
			continue
		}
		t.mu.Lock()
		t.named[id] = addrs
		t.mu.Unlock()
		loop.Wake(t.changed)
	}
}

// resolve looks up the gateway's public address. It returns nil unless that is a host name.
func (t *Trunks) resolve(ctx context.Context, id cluster.GatewayID) (addrs []netip.AddrPort, err error) {
	gw, err := t.cfg.Store.Gateway(id)
	if err != nil {
		return nil, err
	}
	host, service, _ := net.SplitHostPort(gw.Public)
	port, _ := strconv.ParseUint(service, 10, 16)
	if a, _ := netip.ParseAddr(host); a.IsValid() || port == 0 {
		return nil, nil
	}
	ctx, cancel := context.WithTimeout(ctx, resolveTimeout)
	defer cancel()
	found, err := t.cfg.Resolve(ctx, "ip", host)
	for _, a := range found[:min(len(found), maxResolved)] {
		addrs = append(addrs, netip.AddrPortFrom(a.Unmap(), uint16(port)))
	}
	return addrs, err
}
