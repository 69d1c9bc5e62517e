// Package network maintains the engine's routes. Each component tracks one source of state, independently of the
// others:
//
//	the view of the gateways ─► Trunks       ─► which gateways have a tunnel to this one
//	the session table        ─► DeviceRoutes ─► which of them serves a device
//	networks, probes, health ─► Exits        ─► which of them reach a network, nearest first
//	branches, networks       ─► Host         ─► the kernel's routes and NAT
//
// See docs/networks.md for the administrator's view.
//
// A gateway that hears neither gateways nor devices, as while the LAN's switch restarts, counts no exit as lost. When
// its isolation ends, the exits get restartWait to return.
//
// A device that changes to the other side of a split may come without its pins. Its open TCP connections to a network
// are then pinned to its former gateway, if that is an exit of the network. That guess holds unless the device had
// moved before.
//
// Private addresses outside the networks have an affinity of their own, which a gateway at another location does not
// follow. A device that has returned from a failover would otherwise look for its office's LAN at the other site.
//
// The routes that signal to a routing daemon are in the main table, because FRR 8.4 does not withdraw those of another
// table when their interface vanishes. They are copies, because a daemon ignores the protocol "kernel", and so misses a
// route's change to it.
package network

import (
	"context"
	"encoding/binary"
	"errors"
	"log/slog"
	"maps"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/mesh"
	"gatemesh/node/internal/peers"
	"gatemesh/vpn"
)

const (
	// downGrace is how long packets for the devices of a dead gateway are dropped without an ICMP error. During this
	// time the successors take over the devices. An ICMP error would needlessly abort connections that are being
	// opened.
	downGrace = 5 * time.Second

	resolveInterval = time.Minute // minimum time between lookups of a gateway's public name
	resolveTimeout  = 5 * time.Second
	maxResolved     = 4
)

// Engine is the part of [vpn.Engine] that this package uses.
type Engine interface {
	FromFallback(from vpn.PartnerID, packets [][]byte)
	Port() uint16
	RenewTrunk(ctx context.Context, id vpn.PartnerID) error
	SetTrunks(members ...vpn.Trunk)
}

// TrunksConfig configures Trunks. All fields are required.
type TrunksConfig struct {
	Self   gateway.ID
	Store  *cluster.Store
	Peers  *peers.Tracker
	Engine Engine
	Mesh   *mesh.Mesh
	Log    *slog.Logger

	// Resolve is [net.Resolver.LookupNetIP].
	Resolve func(ctx context.Context, network, host string) ([]netip.Addr, error)
	// Routable receives the gateways to which packets can be routed. It must not block.
	Routable func([]gateway.ID)
	// IsCopy reports whether another process has this gateway's key. A copy has no trunks, because they would displace
	// those of the original. IsCopy must not block.
	IsCopy func() bool
}

// Trunks configures the engine's trunks to other gateways, and runs the mesh fallback for trunks that are down.
type Trunks struct {
	cfg     TrunksConfig
	changed chan struct{} // capacity 1

	mu    sync.Mutex                      // guards the fields below
	stale bool                            // members or keys have changed in the store
	view  peers.View                      // as of the last call of OnPeers
	named map[gateway.ID][]netip.AddrPort // what public names resolve to
	// for each member, the channel of capacity 1 that asks to resolve its public name
	lookups map[gateway.ID]chan struct{}
}

// NewTrunks must be called before the mesh runs.
func NewTrunks(cfg TrunksConfig) *Trunks {
	t := &Trunks{
		cfg: cfg, changed: make(chan struct{}, 1), stale: true,
		named:   map[gateway.ID][]netip.AddrPort{},
		lookups: map[gateway.ID]chan struct{}{},
	}
	cfg.Store.Subscribe(t.onChange)
	kindFallback.Handle(cfg.Mesh, func(from gateway.ID, payload []byte) error {
		packets, err := splitBatch(payload)
		cfg.Engine.FromFallback(from, packets)
		return err
	})
	return t
}

func (t *Trunks) onChange(refs []cluster.Ref) {
	if slices.ContainsFunc(refs, cluster.OfKind(cluster.KindGateway, cluster.KindAdmission, cluster.KindKey, cluster.KindKeyStatus)) {
		t.mu.Lock()
		defer t.mu.Unlock()
		t.stale = true
		loop.Wake(t.changed)
	}
}

// OnPeers must be called when the view or the result of IsCopy has changed. It does not block.
func (t *Trunks) OnPeers() {
	t.mu.Lock()
	defer t.mu.Unlock()
	view := t.cfg.Peers.View()
	for was, is := range view.Changes(t.view) {
		if was.Alive() != is.Alive() || was.Port.Addr != is.Port.Addr ||
			was.Report.Incarnation != is.Report.Incarnation || was.Report.AES != is.Report.AES {
			loop.Wake(t.changed)
		}
	}
	t.view = view
	if t.cfg.IsCopy() {
		loop.Wake(t.changed)
	}
}

// Renew implements [mesh.Trunks].
func (t *Trunks) Renew(ctx context.Context, id gateway.ID) error {
	t.mu.Lock()
	loop.Wake(t.lookups[id])
	t.mu.Unlock()
	return t.cfg.Engine.RenewTrunk(ctx, id)
}

// trunkEnd is the gateway at the far end of a trunk, with its mesh fallback.
type trunkEnd struct {
	model.Gateway
	secrets      []vpn.Key // see trunkSecrets
	meshFallback *meshFallback
	stop         context.CancelFunc
}

// Run maintains the trunks until ctx ends, then returns nil.
func (t *Trunks) Run(ctx context.Context) error {
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error {
		ends := map[gateway.ID]*trunkEnd{}
		for {
			t.readMembers(ctx, g, ends)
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

// readMembers updates the map of trunk ends from the store, if the members or the keys have changed.
func (t *Trunks) readMembers(ctx context.Context, g *errgroup.Group, ends map[gateway.ID]*trunkEnd) {
	t.mu.Lock()
	stale := t.stale
	t.stale = false
	t.mu.Unlock()
	if !stale {
		return
	}
	gateways := t.cfg.Store.Gateways()
	ring := t.cfg.Store.Keyring()
	members := map[gateway.ID]bool{}
	for _, gw := range gateways {
		_, admitted := t.cfg.Store.Admitted(gw.Node)
		if !admitted || gw.Node == t.cfg.Self || !gw.HasGatewayKey() {
			continue
		}
		members[gw.Node] = true
		if ends[gw.Node] == nil {
			ends[gw.Node] = t.start(ctx, g, gw.Node)
		}
		end := ends[gw.Node]
		end.Gateway = gw
		end.secrets = trunkSecrets(ring.Of(cluster.GossipKey), ring.Status[gw.Node][cluster.GossipKey], end.secrets)
	}
	for id, end := range ends {
		if !members[id] {
			end.stop()
			delete(ends, id)
			t.mu.Lock()
			delete(t.lookups, id)
			t.mu.Unlock()
		}
	}
}

// trunkSecrets returns [vpn.Trunk.Secrets] for a member, given the valid gossip keys, newest first, the member's report,
// and the previous result. The gossip key serves because it is random, and an eviction replaces it.
//
// The first secret is the newest key that the member has reported. If the member has reported no valid key, the first
// secret stays, even if it was removed: a member that is cut off during a rotation has no other.
func trunkSecrets(keys []cluster.SharedKey, reported cluster.KeyStatus, previous []vpn.Key) []vpn.Key {
	var first vpn.Key
	i := slices.IndexFunc(keys, func(k cluster.SharedKey) bool { return slices.Contains(reported.Accepts, k.ID) })
	switch {
	case i >= 0:
		first = keys[i].Secret
	case len(previous) > 0:
		first = previous[0]
	case len(keys) > 0:
		first = keys[len(keys)-1].Secret
	default:
		return nil
	}
	secrets := []vpn.Key{first}
	for _, k := range keys {
		if k.Secret != first {
			secrets = append(secrets, k.Secret)
		}
	}
	return secrets
}

func (t *Trunks) start(ctx context.Context, g *errgroup.Group, id gateway.ID) *trunkEnd {
	ctx, stop := context.WithCancel(ctx)
	lookup := make(chan struct{}, 1)
	t.mu.Lock()
	t.lookups[id] = lookup
	t.mu.Unlock()
	d := newMeshFallback(func(ctx context.Context, batch []byte) error {
		if !t.cfg.Peers.Of(id).Port.Answers(time.Now()) {
			loop.Wake(lookup)
		}
		return kindFallback.Call(ctx, t.cfg.Mesh, id, batch)
	})
	g.Go(func() error { d.run(ctx); return nil })
	g.Go(func() error { t.resolveOnRequest(ctx, id, lookup); return nil })
	return &trunkEnd{meshFallback: d, stop: stop}
}

// apply sets the engine's trunks. It returns a channel that fires when the next downGrace ends, or nil if none is
// running.
func (t *Trunks) apply(ends map[gateway.ID]*trunkEnd) (again <-chan time.Time) {
	var trunks []vpn.Trunk
	var routable []gateway.ID
	wait := 2 * downGrace
	t.mu.Lock()
	if t.cfg.IsCopy() {
		ends = nil
	}
	for id, end := range ends {
		g := t.view.Of(id)
		trunks = append(trunks, vpn.Trunk{
			ID:          id,
			Key:         end.WireGuard,
			Alive:       g.Alive(),
			Incarnation: g.Report.Incarnation,
			Addrs:       append(trunkAddrs(g.Port.Addr, end.Gateway, t.cfg.Engine.Port()), t.named[id]...),
			Secrets:     end.secrets,
			AES:         vpn.HasAES && g.Report.AES,
			Fallback:    end.meshFallback.put,
		})
		if g.Alive() {
			routable = append(routable, id)
		} else if left := time.Until(g.Since.Add(downGrace)); g.Down() && left > 0 {
			routable = append(routable, id)
			wait = min(wait, left)
		}
	}
	t.mu.Unlock()
	t.cfg.Engine.SetTrunks(trunks...)
	t.cfg.Mesh.SetTrunks(slices.Collect(maps.Keys(ends)))
	t.cfg.Routable(routable)
	if wait > downGrace {
		return nil
	}
	return time.After(wait)
}

// trunkAddrs returns the candidate addresses of a gateway's WireGuard port: that port on the gateway's mesh address,
// and the gateway's public address. Until the gateway has reported its port, the stored mesh addresses stand in, with
// this gateway's own port.
func trunkAddrs(reported netip.AddrPort, gw model.Gateway, ownPort uint16) (addrs []netip.AddrPort) {
	if reported.IsValid() {
		addrs = append(addrs, reported)
	} else {
		for _, a := range gw.Mesh {
			addrs = append(addrs, netip.AddrPortFrom(a.Addr(), ownPort))
		}
	}
	if at, err := netip.ParseAddrPort(gw.Public); err == nil {
		addrs = append(addrs, at)
	}
	return addrs
}

// resolveOnRequest resolves a gateway's public name when the known addresses may not suffice: while the mesh fallback
// is in use and the trunk is not answering, and when the mesh asks for the trunk.
func (t *Trunks) resolveOnRequest(ctx context.Context, id gateway.ID, lookup <-chan struct{}) {
	var last time.Time
	for loop.Wait(ctx, lookup, nil) {
		if time.Since(last) < resolveInterval {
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

// resolve looks up the gateway's public address. It returns nil unless that address is a host name.
func (t *Trunks) resolve(ctx context.Context, id gateway.ID) (addrs []netip.AddrPort, err error) {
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

// kindFallback is the mesh call that carries packets while the trunk to a gateway is down. Each packet has a 2-byte
// length prefix.
const kindFallback mesh.Message[[]byte] = "trunk-fallback"

// Packets share the mesh connection with heartbeats and must not delay them. So only one batch is in flight at a time,
// and its size adapts to the delay that it causes, as in LEDBAT (RFC 6817).
const (
	fallbackQueue     = 128 << 10 // bytes queued; further packets are dropped
	minBatch          = 4 << 10   // bytes
	maxBatch          = mesh.MaxMessage
	fallbackDelay     = 50 * time.Millisecond // tolerated delay above the fastest batch
	fallbackIdleReset = 10 * time.Second      // idle time after which pacing restarts, as the route may have changed
	fallbackTimeout   = 5 * time.Second       // for one batch
)

var errMalformedBatch = errors.New("malformed batch of packets")

// meshFallback carries packets to one gateway over the mesh connection while the trunk is down.
type meshFallback struct {
	send    func(ctx context.Context, batch []byte) error // returns when the batch has arrived
	waiting chan struct{}                                 // capacity 1

	mu    sync.Mutex // guards the field below
	queue []byte     // encoded as a batch
}

func newMeshFallback(send func(context.Context, []byte) error) *meshFallback {
	return &meshFallback{send: send, waiting: make(chan struct{}, 1)}
}

// put queues a packet, and returns false if it does not fit. The engine calls it through [vpn.Trunk].
func (d *meshFallback) put(packet []byte) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	if n := 2 + len(packet); n > maxBatch || len(d.queue)+n > fallbackQueue {
		return false
	}
	d.queue = append(binary.BigEndian.AppendUint16(d.queue, uint16(len(packet))), packet...)
	loop.Wake(d.waiting)
	return true
}

// take moves the oldest queued packets to batch: at least one, and as many as fit into size bytes.
func (d *meshFallback) take(batch []byte, size int) []byte {
	d.mu.Lock()
	defer d.mu.Unlock()
	n := 0
	for n < len(d.queue) {
		end := n + 2 + int(binary.BigEndian.Uint16(d.queue[n:]))
		if n > 0 && end > size {
			loop.Wake(d.waiting)
			break
		}
		n = end
	}
	batch = append(batch, d.queue[:n]...)
	d.queue = d.queue[:copy(d.queue, d.queue[n:])]
	return batch
}

func (d *meshFallback) run(ctx context.Context) {
	var batch []byte
	var p pace
	var last time.Time
	for loop.Wait(ctx, d.waiting, nil) {
		if time.Since(last) > fallbackIdleReset {
			p = newPace()
		}
		batch = d.take(batch[:0], p.size)
		if len(batch) == 0 {
			continue
		}
		last = time.Now()
		call, cancel := context.WithTimeout(ctx, fallbackTimeout)
		if err := d.send(call, batch); err != nil { // the packets are lost
			p = newPace()
		} else {
			p = p.after(len(batch), time.Since(last))
		}
		cancel()
	}
}

// pace is the congestion control state that determines the size of the next batch.
type pace struct {
	size    int // bytes
	fastest time.Duration
}

func newPace() pace { return pace{minBatch, fallbackTimeout} }

// after returns the updated pace following a batch of n bytes that took the given time to deliver.
func (p pace) after(n int, took time.Duration) pace {
	p.fastest = min(p.fastest, took)
	switch delay := took - p.fastest; {
	case delay > fallbackDelay:
		p.size = max(p.size/2, minBatch)
	case delay < fallbackDelay/2:
		p.size = min(max(p.size, 2*n), maxBatch)
	}
	return p
}

// splitBatch returns the packets of a batch. They alias batch.
func splitBatch(batch []byte) (packets [][]byte, err error) {
	const shortest = 20 // an IPv4 header
	for len(batch) >= 2 {
		end := 2 + int(binary.BigEndian.Uint16(batch))
		if end < 2+shortest || end > len(batch) {
			break
		}
		packets = append(packets, batch[2:end])
		batch = batch[end:]
	}
	if len(batch) > 0 {
		return nil, errMalformedBatch
	}
	return packets, nil
}
