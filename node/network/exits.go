package network

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"maps"
	"net/netip"
	"slices"
	"sync"
	"time"

	"gatemesh/cluster"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/loop"
	"gatemesh/vpn"
)

// ExitsConfig configures Exits. All fields are required.
type ExitsConfig struct {
	Self  cluster.GatewayID
	Store *cluster.Store
	Probe func(context.Context, netip.AddrPort) error // see [Probe]
	Log   *slog.Logger
}

// Exits probes the networks that this gateway offers, and sets the engine's exit gateways for each network.
type Exits struct {
	cfg     ExitsConfig
	changed chan struct{} // capacity 1: the store has changed
	set     func(vpn.PartnerID, []vpn.Network)

	mu       sync.Mutex // guards the fields below, and serializes calls of set
	networks []cluster.Network
	gateways map[cluster.GatewayID]cluster.Gateway
	peers    map[cluster.GatewayID]exitPeer // live peers only
	probes   map[string]*probe              // by network
	fitness  Fitness
	cutOff   bool       // see Heartbeat
	report   exitReport // replaced, never modified
}

type exitPeer struct {
	report exitReport
	rtt    time.Duration // see steadyRTT
}

// probe is the probe of one network at this gateway.
type probe struct {
	to      netip.AddrPort
	stop    context.CancelFunc // nil: not started yet
	history probeHistory
	err     error // of the last failed probe
}

// NewExits returns an Exits, which is idle until Attach is called.
func NewExits(cfg ExitsConfig) *Exits {
	return &Exits{
		cfg: cfg, changed: make(chan struct{}, 1), fitness: Reluctant,
		peers: map[cluster.GatewayID]exitPeer{}, probes: map[string]*probe{},
	}
}

// Attach installs the initial routes by calling set, which is [vpn.Gateway.SetNetworks]. Call it before the engine and the mesh
// run.
func (x *Exits) Attach(set func(vpn.PartnerID, []vpn.Network)) error {
	x.set = set
	loop.Follow(x.cfg.Store.Subscribe, changesNetworks, x.changed)
	return x.read()
}

// changesNetworks reports whether Store.Networks or Store.Gateways may differ after a change.
func changesNetworks(r cluster.Ref) bool {
	return r.Kind == cluster.KindNetwork || r.Kind == cluster.KindBranch || r.Kind == "gateway" || r.Kind == "admission" ||
		r == cluster.Ref{Kind: "setting", ID: cluster.SettingPool}
}

// Run applies store changes and runs the probes until ctx ends.
func (x *Exits) Run(ctx context.Context) error {
	var probes sync.WaitGroup
	defer probes.Wait()
	for {
		x.mu.Lock()
		for name, p := range x.probes {
			if p.stop == nil {
				var running context.Context
				running, p.stop = context.WithCancel(ctx)
				probes.Go(func() { x.probeLoop(running, name, p) })
			}
		}
		x.mu.Unlock()
		if !loop.Wait(ctx, x.changed, nil) {
			return nil
		}
		if err := x.read(); err != nil && ctx.Err() == nil {
			x.cfg.Log.Error("follow networks", "err", err)
		}
	}
}

func (x *Exits) read() error {
	networks, err1 := x.cfg.Store.Networks()
	gateways, err2 := x.cfg.Store.Gateways()
	if err := cmp.Or(err1, err2); err != nil {
		return fmt.Errorf("read networks: %w", err)
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	x.networks, x.gateways = networks, map[cluster.GatewayID]cluster.Gateway{}
	for _, g := range gateways {
		x.gateways[g.Node] = g
	}
	was := x.probes
	x.probes = map[string]*probe{}
	for _, n := range networks {
		switch p := was[n.Name]; {
		case !n.Probe.IsValid() || !slices.Contains(n.Via, x.cfg.Self):
		case p != nil && p.to == n.Probe:
			x.probes[n.Name] = p
			delete(was, n.Name)
		default:
			x.probes[n.Name] = &probe{to: n.Probe, history: newProbeHistory()}
		}
	}
	for p := range maps.Values(was) {
		p.stop()
	}
	x.publish()
	return nil
}

func (x *Exits) probeLoop(ctx context.Context, name string, p *probe) {
	tick := time.Tick(probeInterval)
	for {
		attempt, cancel := context.WithTimeout(ctx, probeInterval)
		err := x.cfg.Probe(attempt, p.to)
		if cancel(); ctx.Err() != nil {
			return
		}
		x.onProbe(name, p, err)
		if !loop.Wait(ctx, nil, tick) {
			return
		}
	}
}

func (x *Exits) onProbe(name string, p *probe, err error) {
	x.mu.Lock()
	defer x.mu.Unlock()
	was := p.history.reachability
	if p.history, p.err = p.history.after(err == nil), cmp.Or(err, p.err); p.history.reachability == was {
		return
	}
	x.publish()
	if p.history.reachability == unreached {
		x.cfg.Log.Warn("probe of a network fails", "network", name, "err", err)
	} else if was == unreached {
		x.cfg.Log.Info("probe of a network is answered again", "network", name)
	}
}

// Heartbeat records this gateway's fitness and returns its heartbeat payload: at most 1281 bytes, read only. cutOff means that
// its uplink probe fails; it is then used only for networks that no other gateway reaches.
func (x *Exits) Heartbeat(f Fitness, cutOff bool) []byte {
	x.mu.Lock()
	defer x.mu.Unlock()
	if f != x.fitness || cutOff != x.cutOff {
		x.fitness, x.cutOff = f, cutOff
		x.publish()
	}
	return x.report
}

// OnPeer handles a mesh event. For a heartbeat, report is the result of the peer's Heartbeat; OnPeer retains it.
func (x *Exits) OnPeer(e mesh.Event, report []byte) {
	x.mu.Lock()
	defer x.mu.Unlock()
	id := cluster.GatewayID(e.Member.ID)
	was := x.peers[id]
	var is exitPeer
	switch e.Kind {
	case mesh.Heartbeat:
		is = exitPeer{report, steadyRTT(was.rtt, e.Member.RTT)}
		x.peers[id] = is
	case mesh.Down, mesh.Left:
		delete(x.peers, id)
	default:
		return
	}
	if !bytes.Equal(is.report, was.report) || len(is.report) > 0 && is.rtt != was.rtt {
		x.publish()
	}
}

// publish recomputes this gateway's report and the engine's routes. The caller holds x.mu.
func (x *Exits) publish() {
	x.report = nil
	if slices.ContainsFunc(x.networks, func(n cluster.Network) bool { return slices.Contains(n.Via, x.cfg.Self) }) {
		x.report = exitReport{byte(x.fitness)}
		for _, n := range x.networks {
			if x.cutOff && slices.Contains(n.Via, x.cfg.Self) {
				x.report = x.report.with(n.Name, unreached)
			} else if p := x.probes[n.Name]; p != nil {
				x.report = x.report.with(n.Name, p.history.reachability)
			}
		}
	}
	var routes []vpn.Network
	for _, n := range x.networks {
		routes = append(routes, routesOf(n.Routes, orderExits(x.candidates(n)))...)
	}
	x.set(vpn.PartnerID(x.cfg.Self), routes)
}

// candidates returns the gateways of a network, in the order of Via. The caller holds x.mu.
func (x *Exits) candidates(n cluster.Network) []candidate {
	all := make([]candidate, len(n.Via))
	for i, id := range n.Via {
		g, distance := x.gateways[id], 2
		peer, alive := x.peers[id]
		if id == x.cfg.Self {
			peer, alive, distance = exitPeer{report: x.report}, true, 0
		} else if g.Site != "" && g.Site == x.gateways[x.cfg.Self].Site {
			distance = 1
		}
		all[i] = candidate{
			node: id, alive: alive, fitness: peer.report.fitness(), reachability: peer.report.reachability(n.Name),
			distance: distance, rtt: peer.rtt, mesh: g.Mesh, masquerades: n.Routed && !CanRoute(g),
		}
	}
	return all
}

// CanRoute reports whether a gateway can preserve the source address of packets. The userspace data plane cannot: it opens its
// own connections.
func CanRoute(g cluster.Gateway) bool { return g.Dataplane != "userspace" }

// Describe returns the health of a network's gateways as seen from here, in the order of Via. It leaves their names empty.
func (x *Exits) Describe(n cluster.Network) []api.Exit {
	x.mu.Lock()
	defer x.mu.Unlock()
	all := x.candidates(n)
	exits, out := orderExits(all), make([]api.Exit, len(all))
	for i, c := range all {
		out[i] = api.Exit{
			ID: c.node.String(), Health: c.health(),
			Rank: 1 + slices.IndexFunc(exits, func(e candidate) bool { return e.node == c.node }),
		}
		if p := x.probes[n.Name]; c.node == x.cfg.Self && p != nil && p.err != nil && c.reachability != reached {
			out[i].Problem = p.err.Error()
		}
	}
	return out
}
