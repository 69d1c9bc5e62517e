package network

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"fmt"
	"hash/fnv"
	"log/slog"
	"maps"
	"net/netip"
	"slices"
	"sync"
	"time"

	"gatemesh/cluster"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/vpn"
)

// ExitsConfig configures Exits. All fields are required.
type ExitsConfig struct {
	Self  gateway.ID
	Store *cluster.Store
	Probe func(context.Context, netip.AddrPort) error // see [Probe]
	Log   *slog.Logger

	// Holders returns the gateway that holds a virtual address, or zero, and the other live gateways that can hold the address, in
	// the order of takeover. It must not block.
	Holders func(netip.Addr) (holder gateway.ID, next []gateway.ID)
}

// Exits probes the networks that this gateway offers. It tells the engine the exits of each network, and which gateways still carry
// the flows that are pinned to them.
type Exits struct {
	cfg     ExitsConfig
	changed chan struct{} // capacity 1: the store has changed
	waiting chan struct{} // capacity 1: nextLoss has changed
	set     func(vpn.Exits)
	setNAT  func([]NATAddress)

	mu       sync.Mutex // guards the fields below, and serializes calls of set
	networks []cluster.Network
	gateways map[gateway.ID]cluster.Gateway
	peers    map[gateway.ID]exitPeer // includes this gateway
	probes   map[string]*probe       // by network
	fitness  Fitness
	cutOff   bool      // see Heartbeat
	started  time.Time // when this gateway started, or last stopped being Unfit
	nextLoss time.Time // when the next gateway that is away counts as lost; zero: none is away
}

// probe is the probe of one network at this gateway.
type probe struct {
	to      netip.AddrPort
	stop    context.CancelFunc // nil: not started yet
	history probeHistory
	err     error // error of the last failed probe
}

// NewExits returns an Exits, which is idle until Attach is called.
func NewExits(cfg ExitsConfig) *Exits {
	return &Exits{
		cfg: cfg, changed: make(chan struct{}, 1), waiting: make(chan struct{}, 1), started: time.Now(), fitness: Reluctant,
		peers: map[gateway.ID]exitPeer{}, probes: map[string]*probe{},
	}
}

// Attach installs the initial routes by calling set, which is [vpn.Gateway.SetExits]. setNAT is [NATSync.Set]. Call Attach before
// the engine and the mesh run.
func (x *Exits) Attach(set func(vpn.Exits), setNAT func([]NATAddress)) error {
	x.set, x.setNAT = set, setNAT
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
		var loss <-chan time.Time
		if !x.nextLoss.IsZero() {
			loss = time.After(time.Until(x.nextLoss))
		}
		x.mu.Unlock()
		select {
		case <-ctx.Done():
			return nil
		case <-x.waiting:
		case <-loss:
			x.Update()
		case <-x.changed:
			if err := x.read(); err != nil && ctx.Err() == nil {
				x.cfg.Log.Error("follow networks", "err", err)
			}
		}
	}
}

// Update recomputes the engine's exits. Call it when the result of ExitsConfig.Holders has changed.
func (x *Exits) Update() {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.publish()
}

func (x *Exits) read() error {
	networks, err1 := x.cfg.Store.Networks()
	gateways, err2 := x.cfg.Store.Gateways()
	if err := cmp.Or(err1, err2); err != nil {
		return fmt.Errorf("read networks: %w", err)
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	x.networks, x.gateways = networks, map[gateway.ID]cluster.Gateway{}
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

// Heartbeat records this gateway's fitness and returns its heartbeat payload. The payload has at most 1281 bytes and must not be
// modified. cutOff means that this gateway's uplink probe fails. A cut-off gateway is used as an exit only for networks that no
// other gateway reaches.
func (x *Exits) Heartbeat(f Fitness, cutOff bool) []byte {
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.fitness == Unfit && f != Unfit {
		x.restartWaits()
	}
	if f != x.fitness || cutOff != x.cutOff {
		x.fitness, x.cutOff = f, cutOff
		x.publish()
	}
	return x.peers[x.cfg.Self].report
}

// restartWaits gives all gateways as much time to return as after this gateway's start. The caller holds x.mu.
func (x *Exits) restartWaits() {
	x.started = time.Now()
	for id, p := range x.peers {
		if !p.report.cutOff() {
			p.lostAt = x.started.Add(restartWait)
			x.peers[id] = p
		}
	}
}

// OnPeer handles a mesh event. For a heartbeat, report is the result of the peer's Heartbeat; OnPeer retains it.
func (x *Exits) OnPeer(e mesh.Event, report []byte) {
	x.mu.Lock()
	defer x.mu.Unlock()
	id := e.Member.ID
	was := x.peer(id)
	is := was
	switch e.Kind {
	case mesh.Heartbeat:
		is = was.reporting(report, time.Now())
		is.rtt = steadyRTT(was.rtt, e.Member.RTT)
	case mesh.Down:
		is = was.down(e.Member.Exited, CanRoute(x.gateways[id]), time.Now())
	case mesh.Left:
		is = exitPeer{}
	default:
		return
	}
	x.peers[id] = is
	if e.Kind != mesh.Heartbeat || !bytes.Equal(is.report, was.report) || (is.rtt != was.rtt && x.offersNetwork(id)) {
		x.publish()
	}
}

// peer returns what is known about a gateway. A gateway that has not been heard since this process started may be restarting
// too. The caller holds x.mu.
func (x *Exits) peer(id gateway.ID) exitPeer {
	if p, ok := x.peers[id]; ok {
		return p
	}
	return exitPeer{lostAt: x.started.Add(restartWait)}
}

func (x *Exits) offersNetwork(id gateway.ID) bool {
	return slices.ContainsFunc(x.networks, func(n cluster.Network) bool { return slices.Contains(n.Via, id) })
}

// publish recomputes this gateway's report and the engine's exits. The caller holds x.mu.
func (x *Exits) publish() {
	now := time.Now()
	x.peers[x.cfg.Self] = x.peer(x.cfg.Self).reporting(x.ownReport(), now)
	gateways, nextLoss := x.exitStates(now)
	exits := vpn.Exits{Self: x.cfg.Self, Gateways: gateways}
	for _, n := range x.networks {
		exits.Networks = append(exits.Networks, routesOf(n, orderExits(x.candidates(n)), x.holders(n))...)
	}
	x.setNAT(x.ownNATAddresses())
	x.set(exits)
	if !nextLoss.Equal(x.nextLoss) {
		x.nextLoss = nextLoss
		loop.Wake(x.waiting)
	}
}

// exitStates returns the gateways for the engine, and the next value of x.nextLoss. The caller holds x.mu.
func (x *Exits) exitStates(now time.Time) (all map[vpn.PartnerID]vpn.Exit, nextLoss time.Time) {
	all = map[vpn.PartnerID]vpn.Exit{}
	for id, p := range x.peers {
		if p.carries() { // its entry may not be in the store yet
			all[id] = vpn.Exit{State: vpn.ExitUp}
		}
	}
	for id, g := range x.gateways {
		p := x.peer(id)
		e := vpn.Exit{State: p.state(now)}
		if CanRoute(g) {
			e.NoNAT = g.NoNAT
		}
		switch {
		case e.State == vpn.ExitLost && x.fitness == Unfit: // this gateway may be the one that is cut off, as when the LAN's switch restarts
			e.State = vpn.ExitAway
		case e.State == vpn.ExitAway && (nextLoss.IsZero() || p.lostAt.Before(nextLoss)):
			nextLoss = p.lostAt
		}
		all[id] = e
	}
	return all, nextLoss
}

// ownReport returns this gateway's heartbeat payload. The caller holds x.mu.
func (x *Exits) ownReport() exitReport {
	report := exitReport{byte(x.fitness)}
	if x.cutOff {
		report[0] |= cutOffBit
	}
	for _, n := range x.networks {
		if x.cutOff && slices.Contains(n.Via, x.cfg.Self) {
			report = report.with(n.Name, unreached)
		} else if p := x.probes[n.Name]; p != nil {
			report = report.with(n.Name, p.history.reachability)
		}
	}
	return report
}

// ownNATAddresses returns the NAT addresses that this gateway can hold and translate to. The caller holds x.mu.
func (x *Exits) ownNATAddresses() (all []NATAddress) {
	own := x.gateways[x.cfg.Self]
	for _, a := range own.Virtual {
		if !CanRoute(own) || !slices.ContainsFunc(x.networks, func(n cluster.Network) bool { return slices.Contains(n.NAT, a) }) {
			continue
		}
		holder, next := x.cfg.Holders(a)
		peers := slices.DeleteFunc(append([]gateway.ID{holder}, next...), func(id gateway.ID) bool {
			return id == x.cfg.Self || id.IsZero() || !CanRoute(x.gateways[id])
		})
		all = append(all, NATAddress{Address: a, Holds: holder == x.cfg.Self, Peers: peers})
	}
	return all
}

// holders returns the gateways that hold or can hold each NAT address of a network, best first. It omits an address that none of the
// network's gateways has as a virtual address any more, so that those gateways masquerade instead. The caller holds x.mu.
func (x *Exits) holders(n cluster.Network) map[netip.Addr][]gateway.ID {
	all := map[netip.Addr][]gateway.ID{}
	for _, a := range n.NAT {
		if slices.ContainsFunc(n.Via, func(id gateway.ID) bool { return slices.Contains(x.gateways[id].Virtual, a) }) {
			holder, next := x.cfg.Holders(a)
			all[a] = slices.DeleteFunc(append([]gateway.ID{holder}, next...), gateway.ID.IsZero)
		}
	}
	return all
}

// NATRole reports whether an address is the NAT address of a network, and whether another gateway should hold the address. That
// is so if this gateway is no longer among the network's exits, as after a failed probe, or if it cannot translate to the address.
func (x *Exits) NATRole(a netip.Addr) (isNAT, unsuited bool) {
	x.mu.Lock()
	defer x.mu.Unlock()
	for _, n := range x.networks {
		if slices.Contains(n.NAT, a) {
			suited := func(c candidate) bool { return c.node == x.cfg.Self && !c.masquerades }
			isNAT, unsuited = true, unsuited || !slices.ContainsFunc(orderExits(x.candidates(n)), suited)
		}
	}
	return isNAT, unsuited
}

// candidates returns the gateways of a network, in the order of Via. The caller holds x.mu.
func (x *Exits) candidates(n cluster.Network) []candidate {
	all := make([]candidate, len(n.Via))
	for i, id := range n.Via {
		g, peer, distance := x.gateways[id], x.peers[id], 2
		if id == x.cfg.Self {
			distance = 0
		} else if g.Site != "" && g.Site == x.gateways[x.cfg.Self].Site {
			distance = 1
		}
		all[i] = candidate{
			node: id, alive: peer.alive, fitness: peer.report.fitness(), reachability: peer.report.reachability(n.Name),
			distance: distance, rtt: peer.rtt, mesh: g.Mesh, masquerades: (n.Routed || len(n.NAT) > 0) && !CanRoute(g),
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
	if len(n.NAT) > 0 {
		exits = inOrderOf(x.holders(n)[n.NAT[0]], exits)
	}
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

// inOrderOf moves the exits that are in the list of gateways to the front, in the order of that list.
func inOrderOf(gateways []gateway.ID, exits []candidate) []candidate {
	rank := func(c candidate) uint { return uint(slices.Index(gateways, c.node)) } // -1 is last
	slices.SortStableFunc(exits, func(a, b candidate) int { return cmp.Compare(rank(a), rank(b)) })
	return exits
}

// candidate is a gateway that offers a network, as this gateway sees it.
type candidate struct {
	node         gateway.ID
	alive        bool
	fitness      Fitness
	reachability reachability
	distance     int // 0: this gateway, 1: at its site, 2: elsewhere
	rtt          time.Duration
	mesh         []netip.AddrPort

	masquerades bool // the network is routed or has a NAT address, but the gateway now runs in userspace and so masquerades
}

// orderExits returns the candidates that may carry flows, best first. A candidate whose probe fails is dropped only if another
// candidate's probe succeeds. If all probes fail, the candidates are kept, because the network may work although its probe target is
// down.
func orderExits(all []candidate) []candidate {
	exits := slices.DeleteFunc(slices.Clone(all), func(c candidate) bool { return c.fitness == Unfit })
	if slices.ContainsFunc(exits, func(c candidate) bool { return c.reachability == reached }) {
		exits = slices.DeleteFunc(exits, func(c candidate) bool { return c.reachability == unreached })
	}
	slices.SortFunc(exits, func(a, b candidate) int {
		return cmp.Or(
			cmp.Compare(a.reachability, b.reachability), -cmp.Compare(a.willing(), b.willing()),
			cmp.Compare(a.distance, b.distance), cmp.Compare(a.rtt, b.rtt), bytes.Compare(a.node[:], b.node[:]),
		)
	})
	return exits
}

func (c candidate) willing() Fitness {
	if c.masquerades {
		return Reluctant
	}
	return c.fitness
}

func (c candidate) health() string {
	switch {
	case !c.alive:
		return api.ExitDown
	case c.fitness == Unfit:
		return api.ExitUnavailable
	case c.reachability == unreached:
		return api.ExitProbeFails
	case c.reachability == doubtful:
		return api.ExitUnsure
	case c.masquerades:
		return api.ExitMasquerades
	case c.fitness == Reluctant:
		return api.ExitDraining
	}
	return api.ExitHealthy
}

// routesOf returns the engine's routes to a network. If exit A has its own address in the network, that address is routed only to A.
// If a packet for that address went through exit B, A would receive the packet from the LAN but send the reply into the tunnel.
// rp_filter forbids such asymmetric routes.
//
// The holders map has the gateways that can use each NAT address of the network, best first. Those gateways replace the exits for
// the address's IP version.
func routesOf(n cluster.Network, exits []candidate, holders map[netip.Addr][]gateway.ID) (routes []vpn.Network) {
	mode := vpn.Masqueraded
	if n.Routed {
		mode = vpn.Routed
	}
	ids := make([]vpn.PartnerID, len(exits))
	for i, e := range exits {
		ids[i] = vpn.PartnerID(e.node)
	}
	for _, p := range n.Routes {
		route := vpn.Network{Prefix: p, Exits: ids, Mode: mode}
		for address, gateways := range holders {
			if address.Is4() == p.Addr().Is4() {
				route.Exits, route.Mode = nil, vpn.SharedNAT
				for _, id := range gateways {
					route.Exits = append(route.Exits, id)
				}
			}
		}
		routes = append(routes, route)
		for i, e := range exits {
			for _, at := range e.mesh {
				if a := at.Addr(); p.Contains(a) && !p.IsSingleIP() {
					routes = append(routes, vpn.Network{Prefix: netip.PrefixFrom(a, a.BitLen()), Exits: ids[i : i+1]})
				}
			}
		}
	}
	return routes
}

// steadyRTT returns the RTT by which a gateway is ranked. It keeps the previous value unless the measurement differs by more
// than jitter.
func steadyRTT(was, measured time.Duration) time.Duration {
	if was == 0 || (measured-was).Abs() > max(2*time.Millisecond, was/4) {
		return measured
	}
	return was
}

// Fitness says how suitable a gateway is as an exit, for all networks.
type Fitness uint8

const (
	Unfit     Fitness = iota // carries no packets
	Reluctant                // keeps its flows; gets new ones only if no other gateway can take them
	Fit
)

// exitReport is a gateway's heartbeat payload. An empty report means that the gateway is not an exit.
//
//	fitness    1 byte, with the bit cutOffBit
//	then for each network whose probe is not answered:
//	hash       4 bytes, of the network's name
//	reach      1 byte
type exitReport []byte

const (
	reportEntry = 5    // bytes
	cutOffBit   = 0x80 // see Exits.Heartbeat
)

func nameHash(name string) uint32 {
	h := fnv.New32a()
	h.Write([]byte(name))
	return h.Sum32()
}

// with appends the reachability of a network.
func (r exitReport) with(name string, is reachability) exitReport {
	if is == reached {
		return r
	}
	return append(binary.BigEndian.AppendUint32(r, nameHash(name)), byte(is))
}

// fitness returns Unfit for a malformed report.
func (r exitReport) fitness() Fitness {
	if len(r)%reportEntry != 1 || len(r) > 1+cluster.MaxNamedNetworks*reportEntry {
		return Unfit
	}
	return min(Fitness(r[0]&^cutOffBit), Fit)
}

func (r exitReport) cutOff() bool { return len(r) > 0 && r[0]&cutOffBit != 0 }

func (r exitReport) reachability(name string) reachability {
	if r.fitness() == Unfit {
		return unreached
	}
	hash := nameHash(name)
	for entry := range slices.Chunk(r[1:], reportEntry) {
		if binary.BigEndian.Uint32(entry) == hash {
			return min(reachability(entry[4]), unreached)
		}
	}
	return reached
}

// How long the flows that are pinned to a gateway wait for it. Waiting saves the connections if the gateway returns, and delays
// their reset if it does not.
const (
	restartWait = 15 * time.Second // the process has exited but its host responds, so the kernel still has the NAT mappings
	silenceWait = 3 * time.Second  // the gateway may be frozen or powered off
)

// exitPeer is what this gateway knows about a gateway as an exit. The zero value is a lost gateway. Its methods read no clock.
type exitPeer struct {
	alive  bool
	report exitReport    // replaced, never modified; empty unless alive
	rtt    time.Duration // see steadyRTT
	lostAt time.Time     // while the gateway carries no flows: when they are given up
}

// carries reports whether the gateway forwards the flows that are pinned to it.
func (p exitPeer) carries() bool { return p.report.fitness() != Unfit && !p.report.cutOff() }

func (p exitPeer) state(now time.Time) vpn.ExitState {
	switch {
	case p.carries():
		return vpn.ExitUp
	case now.Before(p.lostAt):
		return vpn.ExitAway
	}
	return vpn.ExitLost
}

// reporting returns p after a heartbeat. The flows of a gateway that is cut off do not wait, because its probe has already failed
// for seconds.
func (p exitPeer) reporting(r exitReport, now time.Time) exitPeer {
	switch {
	case r.cutOff():
		p.lostAt = now
	case p.carries():
		p.lostAt = now.Add(silenceWait)
	}
	p.alive, p.report = true, r
	return p
}

// down returns p after the gateway was declared down. exited is [mesh.Member.Exited]. inKernel is false if the gateway's process
// holds its NAT mappings.
func (p exitPeer) down(exited, inKernel bool, now time.Time) exitPeer {
	switch {
	case p.state(now) == vpn.ExitLost, exited && !inKernel:
		return exitPeer{}
	case exited:
		return exitPeer{lostAt: now.Add(restartWait)}
	}
	return exitPeer{lostAt: now.Add(silenceWait)}
}
