package network

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"encoding/binary"
	"fmt"
	"hash/fnv"
	"log/slog"
	"maps"
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"

	"golang.org/x/net/icmp"
	"golang.org/x/net/ipv4"
	"golang.org/x/net/ipv6"

	"gatemesh/cluster"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/loop"
	"gatemesh/node/sorting"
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
	err     error // error of the last failed probe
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

// Heartbeat records this gateway's fitness and returns its heartbeat payload. The payload has at most 1281 bytes and must not be
// modified. cutOff means that this gateway's uplink probe fails. A cut-off gateway is used as an exit only for networks that no
// other gateway reaches.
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

// candidate is a gateway that offers a network, as this gateway sees it.
type candidate struct {
	node         cluster.GatewayID
	alive        bool
	fitness      Fitness
	reachability reachability
	distance     int // 0: this gateway, 1: at its site, 2: elsewhere
	rtt          time.Duration
	mesh         []netip.AddrPort

	masquerades bool // the network is routed, but the gateway now runs in userspace and so masquerades
}

// orderExits returns the candidates that may carry flows, best first. A candidate whose probe fails is dropped only if another
// candidate's probe succeeds. If all probes fail, the candidates are kept, because the network may work although its probe target is
// down.
func orderExits(all []candidate) []candidate {
	exits := slices.DeleteFunc(slices.Clone(all), func(c candidate) bool { return c.fitness == Unfit })
	if slices.ContainsFunc(exits, func(c candidate) bool { return c.reachability == reached }) {
		exits = slices.DeleteFunc(exits, func(c candidate) bool { return c.reachability == unreached })
	}
	sorting.Sort(exits, func(a, b candidate) int {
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
func routesOf(prefixes []netip.Prefix, exits []candidate) (routes []vpn.Network) {
	ids := make([]vpn.PartnerID, len(exits))
	for i, e := range exits {
		ids[i] = vpn.PartnerID(e.node)
	}
	for _, p := range prefixes {
		routes = append(routes, vpn.Network{Prefix: p, Exits: ids})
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

// exitReport is the heartbeat payload of a gateway that offers networks. An empty report means that the gateway is not an exit.
//
//	fitness    1 byte
//	then for each network whose probe is not answered:
//	hash       4 bytes, of the network's name
//	reach      1 byte
type exitReport []byte

const reportEntry = 5 // bytes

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
	return min(Fitness(r[0]), Fit)
}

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

const (
	probeInterval = time.Second // also the probe timeout

	// Numbers of consecutive probe results that change the reachability:
	missesToDoubt  = 2
	missesToFail   = 4
	answersToTrust = 3
)

// reachability is the result of a gateway's probes of a network. The intermediate state, doubtful, keeps flows from moving when the
// probe target itself dies or returns. Gateways probe at different moments, so they do not notice such a change together. But all of
// them become doubtful before the first one completes the transition.
//
//	          missesToDoubt             missesToFail
//	reached ───────────────► doubtful ──────────────► unreached
//	        ◄───────────────          ◄──────────────
//	          answersToTrust             one answer
type reachability uint8

const (
	reached  reachability = iota // also the state of a network that has no probe
	doubtful                     // also the state before the first probe
	unreached
)

// probeHistory derives the reachability of a network from probe results. It uses no clock.
type probeHistory struct {
	reachability    reachability
	answers, misses int // numbers of consecutive answers and misses
}

// newProbeHistory returns a history in which a single answer marks the network as reachable.
func newProbeHistory() probeHistory {
	return probeHistory{reachability: doubtful, answers: answersToTrust - 1}
}

func (h probeHistory) after(answered bool) probeHistory {
	if answered {
		h = probeHistory{reachability: min(h.reachability, doubtful), answers: min(h.answers+1, answersToTrust)}
	} else {
		h = probeHistory{reachability: h.reachability, misses: min(h.misses+1, missesToFail)}
	}
	switch {
	case h.answers == answersToTrust:
		h.reachability = reached
	case h.misses == missesToFail:
		h.reachability = unreached
	case h.misses >= missesToDoubt:
		h.reachability = max(h.reachability, doubtful)
	}
	return h
}

// Probe returns nil if the target accepts a TCP connection before ctx ends. For port 0 it sends an ICMP echo request instead.
func Probe(ctx context.Context, to netip.AddrPort) error {
	if to.Port() == 0 {
		return ping(ctx, to.Addr())
	}
	c, err := new(net.Dialer).DialContext(ctx, "tcp", to.String())
	if err != nil {
		return err
	}
	return c.Close()
}

func ping(ctx context.Context, to netip.Addr) error {
	c, addr, err := listenICMP(to)
	if err != nil {
		return fmt.Errorf("the gateway's user is not permitted to ping; probe a TCP port instead: %w", err)
	}
	defer c.Close()
	defer context.AfterFunc(ctx, func() { c.Close() })()
	var request, reply icmp.Type = ipv4.ICMPTypeEcho, ipv4.ICMPTypeEchoReply
	if to.Is6() {
		request, reply = ipv6.ICMPTypeEchoRequest, ipv6.ICMPTypeEchoReply
	}
	nonce := []byte(rand.Text()) // the kernel may choose the identifier
	b, err := (&icmp.Message{Type: request, Body: &icmp.Echo{ID: 1, Seq: 1, Data: nonce}}).Marshal(nil)
	if err == nil {
		_, err = c.WriteTo(b, addr)
	}
	for b = make([]byte, 256); err == nil; {
		var n int
		n, _, err = c.ReadFrom(b)
		if m, bad := icmp.ParseMessage(reply.Protocol(), b[:n]); bad == nil && m.Type == reply && bytes.HasSuffix(b[:n], nonce) {
			return nil
		}
	}
	if ctx.Err() != nil {
		return fmt.Errorf("%s does not answer ICMP echo", to)
	}
	return err
}

// listenICMP opens an unprivileged ICMP socket (macOS; Linux within ping_group_range), or else a raw socket. It also returns the
// destination as the address type that the socket expects.
func listenICMP(to netip.Addr) (*icmp.PacketConn, net.Addr, error) {
	datagram, raw, local := "udp4", "ip4:icmp", "0.0.0.0"
	if to.Is6() {
		datagram, raw, local = "udp6", "ip6:ipv6-icmp", "::"
	}
	if c, err := icmp.ListenPacket(datagram, local); err == nil {
		return c, &net.UDPAddr{IP: to.AsSlice()}, nil
	}
	c, err := icmp.ListenPacket(raw, local)
	return c, &net.IPAddr{IP: to.AsSlice()}, err
}
