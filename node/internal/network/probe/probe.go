package probe

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"hash/fnv"
	"io/fs"
	"log/slog"
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"

	"golang.org/x/net/icmp"
	"golang.org/x/net/ipv4"
	"golang.org/x/net/ipv6"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/node/internal/peers"
)

// Config configures a Prober. All fields are required.
type Config struct {
	Self  gateway.ID
	Store *cluster.Store
	Probe func(context.Context, netip.AddrPort) error // see [Send]
	Log   *slog.Logger

	OnUplink  func() // called after each probe of the uplink, and whenever the targets have been read
	OnNetwork func() // called when the state of a network's probe has changed
}

// Prober probes the targets that an administrator has set: this gateway's uplink, and the networks that it offers.
// [Uplink] and [network.Exits] act on the results.
type Prober struct {
	cfg     Config
	changed chan struct{} // capacity 1: the store has changed

	mu     sync.Mutex // guards the field below, and the results
	probes map[target]*probe
}

// target is what a probe tests.
type target struct {
	network string // "" stands for the uplink
	to      netip.AddrPort
}

// probe is the running probe of a target.
type probe struct {
	Result
	stop context.CancelFunc
}

// Result is the outcome of the probes of one target. The zero value means that there is no probe.
type Result struct {
	to      netip.AddrPort
	History History
	Err     error // error of the last failed probe
}

// New returns a Prober, which is idle until Run is called.
func New(cfg Config) *Prober {
	p := &Prober{cfg: cfg, changed: make(chan struct{}, 1), probes: map[target]*probe{}}
	loop.Follow(cfg.Store.Subscribe, ChangesNetworks, p.changed)
	return p
}

// Run probes the targets in the store until ctx ends.
func (p *Prober) Run(ctx context.Context) error {
	var loops sync.WaitGroup
	defer loops.Wait()
	for {
		if targets, err := p.readTargets(); err == nil {
			p.follow(ctx, &loops, targets)
		} else if ctx.Err() == nil {
			p.cfg.Log.Error("read the targets of probes", "err", err)
		}
		p.cfg.OnUplink()
		if !loop.Wait(ctx, p.changed, nil) {
			return nil
		}
	}
}

func (p *Prober) readTargets() (targets []target, err error) {
	own, err := p.cfg.Store.Gateway(p.cfg.Self)
	// the entry is missing if the disk has been full since the gateway joined
	if err != nil && !errors.Is(err, model.ErrNotFound) {
		return nil, err
	}
	if own.Probe.IsValid() {
		targets = append(targets, target{to: own.Probe})
	}
	networks, err := p.cfg.Store.Networks()
	for _, n := range networks {
		if n.Probe.IsValid() && slices.Contains(n.Via, p.cfg.Self) {
			targets = append(targets, target{n.Name, n.Probe})
		}
	}
	return targets, err
}

// follow starts and stops probes. A new address has no history, so that correcting a wrong address takes effect at
// once.
func (p *Prober) follow(ctx context.Context, loops *sync.WaitGroup, targets []target) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for t, running := range p.probes {
		if !slices.Contains(targets, t) {
			running.stop()
			delete(p.probes, t)
		}
	}
	for _, t := range targets {
		if p.probes[t] == nil {
			ctx, stop := context.WithCancel(ctx)
			running := &probe{Result{to: t.to, History: History{State: peers.ProbeUnknown}}, stop}
			p.probes[t] = running
			loops.Go(func() { p.probeLoop(ctx, t, running) })
		}
	}
}

func (p *Prober) probeLoop(ctx context.Context, t target, running *probe) {
	rules := networkRules
	if t.network == "" {
		rules = uplinkRules
	}
	tick := time.Tick(rules.interval)
	for again := true; again; again = loop.Wait(ctx, nil, tick) {
		began := time.Now()
		attempt, cancel := context.WithTimeout(ctx, rules.interval)
		err := p.cfg.Probe(attempt, t.to)
		cancel()
		if ctx.Err() != nil {
			return
		}
		p.mu.Lock()
		was := running.History
		is := was.after(rules, err == nil, began)
		running.History = is
		if err != nil {
			running.Err = err
		}
		p.mu.Unlock()
		if t.network == "" {
			p.cfg.OnUplink()
		} else if is.State != was.State {
			p.cfg.OnNetwork()
			p.logNetwork(t.network, was.State, is.State, err)
		}
	}
}

func (p *Prober) logNetwork(name string, was, is peers.ProbeState, err error) {
	if is == peers.ProbeFailing {
		p.cfg.Log.Warn("probe of a network fails", "network", name, "err", err)
	} else if was == peers.ProbeFailing {
		p.cfg.Log.Info("probe of a network is answered again", "network", name)
	}
}

// ofUplink returns the result for the uplink.
func (p *Prober) ofUplink() Result {
	p.mu.Lock()
	defer p.mu.Unlock()
	for t, running := range p.probes {
		if t.network == "" {
			return running.Result
		}
	}
	return Result{}
}

// OfNetwork returns the result for a network. The state is unknown if the probe has yet to start.
func (p *Prober) OfNetwork(n model.Network) Result {
	if !n.Probe.IsValid() || !slices.Contains(n.Via, p.cfg.Self) {
		return Result{}
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if running := p.probes[target{n.Name, n.Probe}]; running != nil {
		return running.Result
	}
	return Result{to: n.Probe, History: History{State: peers.ProbeUnknown}}
}

// probeRules are the interval and the hysteresis for a kind of target.
type probeRules struct {
	interval time.Duration // between probes; also the probe timeout

	missesToDoubt, missesToFail, answersToTrust int // consecutive results that change the state
	// how long the state stays doubtful after a failure, at least
	recoverFor time.Duration
}

var (
	// uplinkRules also judge the rounds of [Paths].
	uplinkRules = probeRules{uplinkInterval, uplinkMisses, uplinkMisses, 1, recoverFor}

	// With networkRules, flows do not move when the probe's target itself dies or returns. Gateways probe at different
	// moments, so they do not notice such a change together. But all of them become doubtful before the first one
	// completes the transition.
	networkRules = probeRules{interval: time.Second, missesToDoubt: 2, missesToFail: 4, answersToTrust: 3}
)

// History summarizes the results of probing one target. It uses no clock; its times are the start times of probes.
//
//	         an answer              missesToDoubt               missesToFail
//	unknown ──────────► answered ─────────────────► doubtful ─────────────────► failing
//	                             ◄─────────────────          ◄─────────────────
//	                          answersToTrust, recoverFor          an answer
type History struct {
	State           peers.ProbeState
	answers, misses int       // numbers of consecutive answers and misses; one of them is 0
	first, last     time.Time // bounds of the current run of answers or misses
	back            time.Time // the first answer after the last failure; zero: never failed
}

func (h History) after(rules probeRules, answered bool, began time.Time) History {
	isFirst := h.last.IsZero()
	wasAnswered := h.misses == 0
	if isFirst || answered != wasAnswered { // a new run of answers or of misses begins
		h.first = began
		h.answers, h.misses = 0, 0
	}
	h.last = began
	if answered {
		h.answers++
	} else {
		h.misses++
	}
	switch {
	case h.misses >= rules.missesToFail:
		h.State = peers.ProbeFailing
	case h.misses >= rules.missesToDoubt:
		h.State = max(h.State, peers.ProbeDoubtful)
	case answered && h.State == peers.ProbeFailing:
		h.State = peers.ProbeDoubtful
		h.back = began
	case (isFirst || h.answers >= rules.answersToTrust) && h.answeredFor(rules.recoverFor):
		h.State = peers.ProbeAnswered
	}
	return h
}

// answeredFor reports whether the last probe succeeded, and at least d has passed since the probe was last in the
// failing state.
func (h History) answeredFor(d time.Duration) bool {
	return h.answers > 0 && h.last.Sub(h.back) >= d
}

// maxAge bounds the ages in a [peers.Probe].
const maxAge = time.Minute

// report returns the history for a heartbeat.
func (h History) report(now time.Time) peers.Probe {
	r := peers.Probe{State: h.State, Missed: h.misses > 0}
	if h.answers > 0 {
		age := func(t time.Time) uint16 { return uint16(min(now.Sub(t), maxAge).Milliseconds()) }
		r.First, r.Last = age(h.first), age(h.last)
	}
	return r
}

// Send returns nil if the target accepts a TCP connection before ctx ends. For port 0 it sends an ICMP echo request
// instead.
func Send(ctx context.Context, to netip.AddrPort) error { return SendFrom(ctx, netip.Addr{}, to) }

// SendFrom is like [Send], from one of the host's addresses. If from is zero, the system chooses the address.
func SendFrom(ctx context.Context, from netip.Addr, to netip.AddrPort) error {
	if to.Port() == 0 {
		return ping(ctx, from, to.Addr())
	}
	var d net.Dialer
	if from.IsValid() {
		d.LocalAddr = &net.TCPAddr{IP: from.AsSlice()}
	}
	c, err := d.DialContext(ctx, "tcp", to.String())
	if err != nil {
		return err
	}
	return c.Close()
}

func ping(ctx context.Context, from, to netip.Addr) error {
	c, addr, err := listenICMP(from, to)
	if errors.Is(err, fs.ErrPermission) {
		return fmt.Errorf("the gateway's user is not permitted to ping; probe a TCP port instead: %w", err)
	}
	if err != nil {
		return err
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
		m, bad := icmp.ParseMessage(reply.Protocol(), b[:n])
		if bad == nil && m.Type == reply && bytes.HasSuffix(b[:n], nonce) {
			return nil
		}
	}
	if ctx.Err() != nil {
		return fmt.Errorf("%s does not answer ICMP echo", to)
	}
	return err
}

// listenICMP opens an unprivileged ICMP socket (macOS; Linux within ping_group_range), or else a raw socket. It also
// returns the destination as the address type that the socket expects.
func listenICMP(from, to netip.Addr) (*icmp.PacketConn, net.Addr, error) {
	datagram, raw, local := "udp4", "ip4:icmp", "0.0.0.0"
	if to.Is6() {
		datagram, raw, local = "udp6", "ip6:ipv6-icmp", "::"
	}
	if from.IsValid() {
		local = from.String()
	}
	if c, err := icmp.ListenPacket(datagram, local); err == nil {
		return c, &net.UDPAddr{IP: to.AsSlice()}, nil
	}
	c, err := icmp.ListenPacket(raw, local)
	return c, &net.IPAddr{IP: to.AsSlice()}, err
}

// ChangesNetworks reports whether Store.Networks or Store.Gateways may differ after a change.
func ChangesNetworks(r cluster.Ref) bool {
	return r.Kind == cluster.KindNetwork || r.Kind == cluster.KindBranch || r.Kind == "gateway" ||
		r.Kind == "admission" ||
		r == cluster.Ref{Kind: "setting", ID: model.SettingPool}
}

// NameHash returns a network's key in [peers.Probes.Networks].
func NameHash(name string) uint32 {
	h := fnv.New32a()
	h.Write([]byte(name))
	return h.Sum32()
}

// ReachabilityOf returns whether a gateway reaches a network: ProbeAnswered, ProbeDoubtful or ProbeFailing. For a
// network without a probe, that is the state of its link.
func ReachabilityOf(r peers.Probes, network string) peers.ProbeState {
	switch state := r.Networks[NameHash(network)].State; {
	case r.Fitness == peers.Unfit || r.CutOff:
		return peers.ProbeFailing
	case state == peers.NoProbe:
		return peers.ProbeAnswered
	case state == peers.ProbeUnknown:
		return peers.ProbeDoubtful
	default:
		return state
	}
}
