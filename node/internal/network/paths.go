package network

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"hash/crc32"
	"log/slog"
	"maps"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"gatemesh/cluster"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/vpn"
	"gatemesh/vpn/kernel"
)

const (
	silentInterval = 10 * loop.Period // probe interval of a path that has never answered
	routerMemory   = 10 * time.Minute // how long a router that answered is still probed after its routes disappear
	maxFreshRounds = 4                // per call of Paths.Probe
)

// PathEngine is the part of [vpn.Gateway] that sends probes and sets trunk MTUs.
type PathEngine interface {
	EchoHost(ctx context.Context, from, to netip.Addr, size int) bool
	EchoPartner(ctx context.Context, id vpn.PartnerID, size int) bool
	SetLinkMTU(id vpn.PartnerID, size int)
}

// PathKernel is the part of [kernel.Dataplane] that lists and explains paths through the host.
type PathKernel interface {
	Paths(kernel.PathQuery) ([]kernel.Path, error)
	Explain(kernel.Path) string
	Overruns() uint64
}

// PathsConfig configures Paths. All fields are required. No function but Ping may block.
type PathsConfig struct {
	Self   gateway.ID
	Store  *cluster.Store
	Engine PathEngine
	MTU    int // of the tunnel, in bytes
	Log    *slog.Logger

	// Kernel returns nil if the data plane is in userspace or known to be broken.
	Kernel      func() (PathKernel, kernel.Status)
	HostChanged func() bool                                 // see [loop.Host.Changed]
	Ping        func(context.Context, netip.AddrPort) error // pings from the host itself; see [Probe]
	Away        func(why string)                            // starts evacuating the devices; "" ends the evacuation
}

// Paths probes the routes of device traffic with full-size packets. There are three kinds of probe: into the host and back, through
// the host to its routers and neighbours, and to the WireGuard ports of other gateways.
//
// Paths lowers the MTU of trunks as needed. If this host drops device packets while another gateway's host forwards them, Paths
// evacuates the devices, which moves them to other gateways.
type Paths struct {
	cfg   PathsConfig
	stale atomic.Bool                // the store or a peer's addresses have changed
	shown atomic.Pointer[shownPaths] // for heartbeats; nil: nothing to report

	needsWitness atomic.Bool // see ProbeSummary

	turn    chan struct{} // capacity 1: held during a round; guards the field below
	planned planInputs

	mu         sync.Mutex // guards the fields below, and serializes calls of cfg.Away
	paths      []path     // replaced by the goroutine that holds p.turn, never modified
	subnets    []kernel.Path
	peers      map[gateway.ID]witness // live peers only
	addresses  map[gateway.ID][]byte  // addresses of those peers; see decodeAddresses
	assessment pathAssessment         // of the last conclusive round
	history    uplinkHistory
	evacuation evacuationState
}

// shownPaths is the state that Heartbeat reports.
type shownPaths struct {
	addresses pathReport
	history   uplinkHistory
	passing   []networkID // see pathAssessment
	vouches   bool        // see pathAssessment
}

// planInputs is what the paths were derived from, besides the store and the host.
type planInputs struct {
	kernel PathKernel
	peers  []gateway.ID
}

// NewPaths returns a Paths, which is idle until Run or Probe is called.
func NewPaths(cfg PathsConfig) *Paths {
	p := &Paths{cfg: cfg, turn: make(chan struct{}, 1), peers: map[gateway.ID]witness{}, addresses: map[gateway.ID][]byte{}}
	cfg.Store.Subscribe(func(refs []cluster.Ref) {
		if slices.ContainsFunc(refs, changesNetworks) {
			p.stale.Store(true)
		}
	})
	return p
}

// Run probes every [loop.Period] until ctx ends. While a failure awaits confirmation, it probes again without a pause.
func (p *Paths) Run(ctx context.Context) error {
	for {
		if loop.Sleep(ctx, loop.Until(loop.Period)) != nil {
			return nil
		}
		for range uplinkMisses {
			if p.round(ctx, false) && !p.isAboutToFail() {
				break
			}
		}
	}
}

func (p *Paths) isAboutToFail() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.history.misses > 0 && p.history.misses < uplinkMisses
}

// Probe probes all paths now, so that Check is up to date. It takes several seconds if a path fails. It returns additional
// checks that Check does not report.
func (p *Paths) Probe(ctx context.Context) []api.Check {
	settled := false
	for i := 0; i < maxFreshRounds && !settled; i++ {
		settled = p.round(ctx, true)
	}
	p.mu.Lock()
	paths, subnets := p.paths, p.subnets
	p.mu.Unlock()
	var all []api.Check
	if !settled {
		all = append(all, api.Check{
			Name: pathCheck, Result: api.Warn, Text: "probes are lost intermittently, or while this gateway is overloaded",
			Hint: "run this again; check the host's load, and `ip -s link` for drops",
		})
	}
	if kernel, _ := p.cfg.Kernel(); kernel != nil {
		all = append(all, checkUnprobed(paths, subnets, kernel.Explain)...)
	}
	return all
}

// round probes the paths that are due and acts on the results. If the "all" flag is set, it probes every path. It returns true
// if no result awaits confirmation.
func (p *Paths) round(ctx context.Context, all bool) (settled bool) {
	select {
	case p.turn <- struct{}{}:
		defer func() { <-p.turn }()
	case <-ctx.Done():
		return true
	}
	began := time.Now()
	kernel, host := p.cfg.Kernel()
	paths := p.plan(kernel)
	samples := p.sample(ctx, kernel, paths, all)
	if ctx.Err() != nil {
		p.stale.Store(true) // the new plan is discarded
		return true
	}
	conclusive := true
	for i, s := range samples {
		if s == nil {
			continue
		}
		if s.late && s.size < p.cfg.MTU {
			conclusive = conclusive && !paths[i].proven
			paths[i].skipped++
			continue
		}
		paths[i] = paths[i].after(*s, p.cfg.MTU, began)
		if paths[i].size == 0 && !paths[i].isLink() {
			paths[i] = paths[i].explained(kernel.Explain, host)
		}
	}
	p.apply(paths, began, conclusive)
	return conclusive && !slices.ContainsFunc(paths, path.isDoubted)
}

// sample probes paths concurrently. The result is nil for a path that is not due.
func (p *Paths) sample(ctx context.Context, kernel PathKernel, paths []path, all bool) []*sample {
	var overruns uint64
	if kernel != nil {
		overruns = kernel.Overruns()
	}
	samples := make([]*sample, len(paths))
	var probes sync.WaitGroup
	resting := restingLinks(paths)
	for i, to := range paths {
		if all || (to.isDue(time.Now()) && !resting[to.gateway]) {
			probes.Go(func() { samples[i] = new(p.proberOf(to).run(ctx)) })
		}
	}
	probes.Wait()
	missed, answered := false, false
	for i, s := range samples {
		if s != nil && !paths[i].isLink() {
			missed, answered = missed || s.size < p.cfg.MTU, answered || s.size == p.cfg.MTU
		}
	}
	if kernel != nil && missed && !answered && kernel.Overruns() != overruns {
		for i, s := range samples {
			if s != nil && !paths[i].isLink() {
				s.late = true
			}
		}
	}
	return samples
}

func (p *Paths) proberOf(to path) prober {
	engine, mtu := p.cfg.Engine, p.cfg.MTU
	if to.isLink() {
		echo := func(ctx context.Context, size int) bool { return engine.EchoPartner(ctx, to.gateway, size) }
		return prober{echo: echo, full: mtu, smaller: linkSizes}
	}
	if to.isDiverted() {
		return prober{echo: func(context.Context, int) bool { return false }, full: mtu}
	}
	echo := func(ctx context.Context, size int) bool { return engine.EchoHost(ctx, to.From, to.To, size) }
	pr := prober{echo: echo, full: mtu, smaller: []int{vpn.MinEchoSize}}
	if to.Kind != kernel.ToInner {
		pr.control = func(ctx context.Context) bool { return p.cfg.Ping(ctx, netip.AddrPortFrom(to.To, 0)) == nil }
	}
	return pr
}

// plan returns a copy of the paths, brought up to date. The caller holds p.turn.
func (p *Paths) plan(kernel PathKernel) []path {
	p.mu.Lock()
	was := slices.Clone(p.paths)
	alive := slices.SortedFunc(maps.Keys(p.peers), func(a, b gateway.ID) int { return bytes.Compare(a[:], b[:]) })
	p.mu.Unlock()
	stale := p.stale.Swap(false) || kernel != p.planned.kernel || !slices.Equal(alive, p.planned.peers)
	if kernel != nil { // replan after a missed probe too: a device may have taken the probe's source address
		stale = p.cfg.HostChanged() || stale || slices.ContainsFunc(was, func(q path) bool { return q.proven && q.misses > 0 })
	}
	if !stale {
		return was
	}
	paths, subnets, err := p.findPaths(kernel, alive, was)
	if err != nil {
		p.cfg.Log.Debug("paths not found", "err", err)
		p.stale.Store(true)
		return slices.DeleteFunc(was, func(q path) bool { return kernel == nil && !q.isLink() })
	}
	p.planned = planInputs{kernel, alive}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.subnets = subnets
	return paths
}

// findPaths returns the paths to probe, with their previous state, and the subnets of the host.
func (p *Paths) findPaths(plane PathKernel, alive []gateway.ID, was []path) (paths []path, subnets []kernel.Path, err error) {
	gateways, err := p.cfg.Store.Gateways()
	if err != nil {
		return nil, nil, err
	}
	// Only the first neighbours are probed. Start after this gateway, or all gateways would probe the same neighbours.
	if own := slices.IndexFunc(gateways, func(g cluster.Gateway) bool { return g.Node == p.cfg.Self }); own > 0 && len(alive) > maxLinksAtOnce {
		gateways = slices.Concat(gateways[own:], gateways[:own])
	}
	query, names := kernel.PathQuery{Taken: p.isTaken}, map[netip.Addr]string{}
	for _, g := range gateways {
		if g.Node == p.cfg.Self && g.Probe.IsValid() {
			query.Hosts = append(query.Hosts, g.Probe.Addr())
		}
		if slices.Contains(alive, g.Node) {
			paths = append(paths, path{gateway: g.Node, name: g.Name})
			for _, a := range p.addressesOf(g.Node) {
				query.Neighbours, names[a] = append(query.Neighbours, a), g.Name
			}
		}
	}
	if plane == nil {
		return inherit(paths, was), nil, nil
	}
	networks, err := p.cfg.Store.Networks()
	if err != nil {
		return nil, nil, err
	}
	for _, n := range networks {
		if n.Probe.IsValid() && slices.Contains(n.Via, p.cfg.Self) {
			query.Hosts = append(query.Hosts, n.Probe.Addr())
		}
	}
	configured := slices.Clone(query.Hosts)
	query.Hosts = append(query.Hosts, remembered(was, query.Neighbours, time.Now())...)
	found, err := plane.Paths(query)
	for _, f := range found {
		if f.Kind == kernel.ToSubnet {
			subnets = append(subnets, f)
		} else {
			isRemembered := f.Kind == kernel.ToHost && !slices.Contains(configured, f.To)
			paths = append(paths, path{Path: f, name: names[f.To], isRemembered: isRemembered, listed: time.Now()})
		}
	}
	return inherit(paths, was), subnets, err
}

func (p *Paths) addressesOf(id gateway.ID) []netip.Addr {
	p.mu.Lock()
	defer p.mu.Unlock()
	return decodeAddresses(p.addresses[id])
}

func (p *Paths) isTaken(a netip.Addr) bool {
	_, err := p.cfg.Store.DeviceIn(netip.PrefixFrom(a, a.BitLen()))
	return err == nil
}

// apply stores the results of a round and acts on them. The caller holds p.turn.
func (p *Paths) apply(paths []path, began time.Time, conclusive bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	was := p.paths
	p.paths = paths
	p.applyLinkMTUs(was)
	v := assessPaths(paths)
	if conclusive {
		p.history, p.assessment = p.history.after(v.fault == "", began), v
	}
	p.needsWitness.Store(p.history.misses > 0)
	if v.vouches || len(p.subnets) > 0 {
		p.shown.Store(&shownPaths{encodeAddresses(p.subnets), p.history, v.passing, v.vouches})
	} else {
		p.shown.Store(nil)
	}
	if p.history.misses == uplinkMisses && conclusive {
		p.cfg.Log.Error("this host does not forward the packets of devices", "problem", v.fault)
	}
	// A witness is a peer whose successful probes show that a fault is local to this gateway. Only a peer that was alive for the
	// whole round counts. A peer that came up later may have probed after a fault common to both gateways had ended.
	var others []witness
	for id, w := range p.peers {
		if p.evacuation.away || (conclusive && slices.Contains(p.planned.peers, id)) {
			others = append(others, w)
		}
	}
	p.decide(others)
}

// applyLinkMTUs passes changed link MTUs to the engine. The caller holds p.mu.
func (p *Paths) applyLinkMTUs(was []path) {
	before := map[gateway.ID]int{}
	for _, q := range was {
		if q.isLink() && q.mtu != 0 {
			before[q.gateway] = q.mtu
		}
	}
	for _, q := range p.paths {
		if q.isLink() && q.mtu != 0 {
			if q.mtu != before[q.gateway] {
				p.cfg.Log.Warn("link to a gateway loses large packets; MTU of the trunk lowered", "gateway", q.name, "mtu", q.mtu)
				p.cfg.Engine.SetLinkMTU(q.gateway, q.mtu)
			}
			delete(before, q.gateway)
		}
	}
	for id := range before {
		p.cfg.Engine.SetLinkMTU(id, 0)
	}
}

// OnPeer handles a mesh event. For a heartbeat, the report argument is the result of the peer's Heartbeat method. The "takes"
// flag says whether the peer accepts devices, and the "full" flag whether it is at capacity.
func (p *Paths) OnPeer(e mesh.Event, report []byte, takes, full bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	switch id := e.Member.ID; e.Kind {
	case mesh.Heartbeat:
		addresses, passing, history := pathReport(report).split()
		if !bytes.Equal(addresses, p.addresses[id]) {
			p.addresses[id] = bytes.Clone(addresses)
			p.stale.Store(true)
		}
		var w witness
		lost := func(id networkID) bool { return slices.Contains(p.assessment.lost, id) }
		if p.evacuation.away || slices.ContainsFunc(passing, lost) { // before evacuating, a witness must reach a network lost here
			_, w = decodeUplink(history, time.Now().Add(-e.Member.RTT/2))
		}
		w.takes, w.full = takes, full
		p.peers[id] = w
	case mesh.Down, mesh.Left:
		delete(p.peers, id)
		delete(p.addresses, id)
	default:
		return
	}
	if p.evacuation.away {
		p.decide(slices.Collect(maps.Values(p.peers)))
	}
}

// decide starts or ends an evacuation, by the same rules as [Uplink]. The caller holds p.mu.
func (p *Paths) decide(others []witness) {
	was := p.evacuation
	p.evacuation = was.next(p.history, others, time.Now())
	switch away := p.evacuation.away; {
	case away && !was.away:
		p.cfg.Away(p.assessment.fault + ", while another gateway is healthy")
		p.cfg.Log.Error("probes through the host fail; devices move to other gateways", "problem", p.assessment.fault, "hold", p.evacuation.hold)
	case !away && was.away:
		p.cfg.Away("")
		p.cfg.Log.Info("serving devices again", "probes", p.history.state)
	}
}

// Heartbeat returns the heartbeat payload: at most 160 bytes, read only.
func (p *Paths) Heartbeat() []byte {
	switch s := p.shown.Load(); {
	case s == nil:
		return nil
	case s.vouches:
		return s.addresses.with(s.passing, s.history, time.Now())
	default:
		return s.addresses
	}
}

// Summary returns the summary of what Heartbeat returns. It does not block.
func (p *Paths) Summary() ProbeSummary {
	s := ProbeSummary{NeedsWitness: p.needsWitness.Load()}
	switch shown := p.shown.Load(); {
	case shown == nil:
	case shown.vouches:
		s.report = string(shown.addresses.with(shown.passing, shown.history, shown.history.last.Add(maxAge)))
	default:
		s.report = string(shown.addresses)
	}
	return s
}

// Fails reports whether the host is known to drop the packets of devices.
func (p *Paths) Fails() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.history.state == api.ProbeFailing && isOutage(p.paths, p.evacuation.away)
}

// IsSilent reports whether the WireGuard port of another gateway answers no probe of any size.
func (p *Paths) IsSilent(id gateway.ID) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.ContainsFunc(p.paths, func(q path) bool { return q.gateway == id && q.isDown() })
}

// Check returns the probe results so far. It does not block.
func (p *Paths) Check() []api.Check {
	p.mu.Lock()
	defer p.mu.Unlock()
	dead := func(q path) bool { _, alive := p.peers[q.gateway]; return q.isLink() && !alive }
	return checkPaths(slices.DeleteFunc(slices.Clone(p.paths), dead), p.cfg.MTU, p.evacuation)
}

// pathReport is the heartbeat payload of a gateway with the kernel data plane.
//
//	size       1 byte, of the addresses
//	addresses  each 1 byte for its size and 4 or 16 bytes: the host's addresses, for neighbours to probe
//	count      1 byte, of the networks; omitted, with all that follows, unless the host is known to forward packets
//	networks   each 4 bytes, a networkID: networks that answer a device's ping; none while a router does not respond
//	history    see encodeUplink
type pathReport []byte

const (
	maxReportedAddresses = 6
	maxReportedNetworks  = 8
)

// networkID is a checksum of a path's destination subnet, or of its destination address if that is not on-link.
type networkID uint32

func networkOf(p kernel.Path) networkID {
	b, _ := cmp.Or(p.Subnet, netip.PrefixFrom(p.To, p.To.BitLen())).MarshalBinary() // never fails
	return networkID(crc32.ChecksumIEEE(b))
}

// encodeAddresses returns a report that has only the addresses. subnets are paths of kind [kernel.ToSubnet].
func encodeAddresses(subnets []kernel.Path) pathReport {
	r := pathReport{0}
	for _, s := range subnets[:min(len(subnets), maxReportedAddresses)] {
		r = append(append(r, byte(s.Own.BitLen()/8)), s.Own.AsSlice()...)
	}
	r[0] = byte(len(r) - 1)
	return r
}

// with returns a copy of an address-only report with the networks and the history appended.
func (r pathReport) with(passing []networkID, h uplinkHistory, now time.Time) pathReport {
	passing = passing[:min(len(passing), maxReportedNetworks)]
	r = append(slices.Clone(r), byte(len(passing)))
	for _, id := range passing {
		r = binary.BigEndian.AppendUint32(r, uint32(id))
	}
	return append(r, encodeUplink(netip.AddrPort{}, h, now)...)
}

// split returns the parts of a report. Missing or malformed parts are empty.
func (r pathReport) split() (addresses []byte, passing []networkID, history []byte) {
	if len(r) == 0 || len(r) <= int(r[0]) {
		return nil, nil, nil
	}
	addresses, rest := r[1:1+int(r[0])], r[1+int(r[0]):]
	if len(rest) == 0 || rest[0] > maxReportedNetworks || len(rest) <= 4*int(rest[0]) {
		return addresses, nil, nil
	}
	end := 1 + 4*int(rest[0])
	for id := range slices.Chunk(rest[1:end], 4) {
		passing = append(passing, networkID(binary.BigEndian.Uint32(id)))
	}
	return addresses, passing, rest[end:]
}

// decodeAddresses decodes the address part of a report, up to the first malformed entry.
func decodeAddresses(b []byte) (all []netip.Addr) {
	for len(b) > 0 && len(b) > int(b[0]) && len(all) < maxReportedAddresses {
		a, ok := netip.AddrFromSlice(b[1 : 1+int(b[0])])
		if !ok {
			break
		}
		all, b = append(all, a.Unmap()), b[1+int(b[0]):]
	}
	return all
}
