package network

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/fxamacker/cbor/v2"

	"gatemesh/cluster"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/mesh"
	"gatemesh/node/api"
)

// ProbeSettleTime is how long a gateway needs to learn of a new probe, get a result, and report it to the other gateways.
const ProbeSettleTime = (uplinkMisses + 3) * uplinkInterval

// missesToReport is the number of missed probes after which a gateway that still has its devices reports the failing probe. The
// number is higher than uplinkMisses, so that an evacuation has time to start first.
const missesToReport = uplinkMisses + 3

// UplinkConfig configures Uplink. All fields are required. No function but Probe may block.
type UplinkConfig struct {
	Self    gateway.ID
	Store   *cluster.Store
	Probe   func(context.Context, netip.AddrPort) error // see [Probe]
	Away    func(why string)                            // starts evacuating the devices; "" ends the evacuation
	Publish func(api.Event)
	Log     *slog.Logger
}

// Uplink probes the network behind this gateway. It evacuates the devices while its probe fails and another gateway's probe
// succeeds. Without a configured probe it does nothing.
type Uplink struct {
	cfg         UplinkConfig
	changed     chan struct{} // capacity 1: the gateway's entry has changed
	decided     chan struct{} // closed after the first decision, or if there is no probe
	markDecided func()        // closes decided, once

	shown atomic.Pointer[probed] // written under mu; atomic, so that heartbeats need not wait while Uplink.decide logs

	mu         sync.Mutex     // guards the fields below, and serializes calls of cfg.Away
	to         netip.AddrPort // zero: there is no probe
	history    uplinkHistory
	err        error // error of the last failed probe
	evacuation evacuationState
	reported   bool // an event has reported that the probe fails and the devices stay
	peers      map[gateway.ID]uplinkPeer
}

// probed is a probe target with its history.
type probed struct {
	to      netip.AddrPort
	history uplinkHistory
}

// uplinkPeer is a gateway that is alive and has a probe.
type uplinkPeer struct {
	witness
	to netip.AddrPort
}

// NewUplink returns an Uplink, which is idle until Run is called.
func NewUplink(cfg UplinkConfig) *Uplink {
	u := &Uplink{cfg: cfg, changed: make(chan struct{}, 1), decided: make(chan struct{}), peers: map[gateway.ID]uplinkPeer{}}
	u.markDecided = sync.OnceFunc(func() { close(u.decided) })
	loop.Follow(cfg.Store.Subscribe, cluster.OfKind("gateway"), u.changed)
	return u
}

// Run probes the target in the gateway's store entry until ctx ends.
func (u *Uplink) Run(ctx context.Context) error {
	tick := time.NewTicker(uplinkInterval)
	defer tick.Stop()
	for to, isNew := u.read(); ; {
		if !to.IsValid() {
			tick.Stop()
			u.markDecided()
		} else if isNew {
			tick.Reset(uplinkInterval)
			u.probe(ctx, to)
		}
		select {
		case <-ctx.Done():
			return nil
		case <-u.changed:
			to, isNew = u.read()
		case <-tick.C:
			// After a probe has timed out, the next tick is already pending, so a change of the target may have been passed over.
			// Check for a change before probing.
			if isNew = false; len(u.changed) > 0 {
				<-u.changed
				to, isNew = u.read()
			}
			if !isNew {
				u.probe(ctx, to)
			}
		}
	}
}

// WaitDecided blocks until the probes show whether the gateway can keep devices, or ctx ends.
func (u *Uplink) WaitDecided(ctx context.Context) {
	loop.Wait(ctx, u.decided, nil)
}

// read returns the probe target. A new target resets the history, so that correcting a wrong target takes effect at once.
func (u *Uplink) read() (to netip.AddrPort, isNew bool) {
	own, err := u.cfg.Store.Gateway(u.cfg.Self)
	u.mu.Lock()
	defer u.mu.Unlock()
	if err != nil && !errors.Is(err, cluster.ErrNotFound) { // the entry is missing if the disk has been full since the gateway joined
		u.cfg.Log.Error("read own entry", "err", err)
	}
	if err != nil || own.Probe == u.to {
		return u.to, false
	}
	u.to, u.history, u.err = own.Probe, uplinkHistory{state: api.ProbeUnknown}, nil
	u.evacuation = evacuationState{away: u.evacuation.away, hold: recoverFor}
	if !u.to.IsValid() {
		u.history, u.evacuation = uplinkHistory{}, evacuationState{}
		u.cfg.Away("")
		u.reportFailing(false, "its probe was removed")
	}
	u.shown.Store(&probed{u.to, u.history})
	return u.to, true
}

func (u *Uplink) probe(ctx context.Context, to netip.AddrPort) {
	began := time.Now()
	attempt, cancel := context.WithTimeout(ctx, uplinkInterval)
	err := u.cfg.Probe(attempt, to)
	if cancel(); ctx.Err() != nil {
		return
	}
	u.mu.Lock()
	defer u.mu.Unlock()
	u.history, u.err = u.history.after(err == nil, began), cmp.Or(err, u.err)
	u.shown.Store(&probed{u.to, u.history})
	u.decide()
}

// OnPeer handles a mesh event. For a heartbeat, the report argument is the result of the peer's Heartbeat method. The "takes"
// flag says whether the peer accepts devices, and the "full" flag whether it is at capacity.
func (u *Uplink) OnPeer(e mesh.Event, report []byte, takes, full bool) {
	if e.Kind != mesh.Heartbeat && e.Kind != mesh.Down && e.Kind != mesh.Left {
		return
	}
	var p uplinkPeer
	p.to, p.witness = decodeUplink(report, time.Now().Add(-e.Member.RTT/2))
	p.takes, p.full = takes, full
	u.mu.Lock()
	defer u.mu.Unlock()
	if id := e.Member.ID; e.Kind == mesh.Heartbeat && p.state != "" {
		u.peers[id] = p
	} else {
		delete(u.peers, id)
	}
	u.decide()
}

// decide starts or ends an evacuation, and reports changes. The caller holds u.mu.
func (u *Uplink) decide() {
	was, own := u.evacuation, u.history
	if was.away || own.state == api.ProbeFailing {
		var others []witness
		for _, p := range u.peers {
			others = append(others, p.witness)
		}
		u.evacuation = was.next(own, others, time.Now())
	}
	switch away := u.evacuation.away; {
	case away && !was.away:
		u.reported = false // no separate recovery event: the end of the evacuation has its own
		u.cfg.Away(u.failure() + ", while another gateway's probe is answered")
		u.cfg.Log.Error("probe fails; devices move to other gateways", "probe", cluster.ProbeText(u.to), "err", u.err, "hold", u.evacuation.hold)
	case !away && was.away:
		u.cfg.Away("")
		u.cfg.Log.Info("serving devices again", "probe", cluster.ProbeText(u.to), "state", own.state)
	}
	if !u.evacuation.away && own.misses >= missesToReport && !u.reported {
		u.cfg.Log.Warn("probe fails, but no healthier gateway is available; devices stay here", "probe", cluster.ProbeText(u.to), "err", u.err)
		u.reportFailing(true, u.failure()+"; "+staysBecause)
	} else if u.reported && own.state == api.ProbeAnswered {
		u.cfg.Log.Info("probe is answered again", "probe", cluster.ProbeText(u.to))
		u.reportFailing(false, "its probe of "+cluster.ProbeText(u.to)+" is answered again")
	}
	if own.state == api.ProbeAnswered || own.state == api.ProbeRecovering || u.evacuation.away || u.reported {
		u.markDecided()
	}
}

const staysBecause = "the gateway keeps its devices, because no gateway with free capacity has a working probe"

// failure describes the last miss. The caller holds u.mu.
func (u *Uplink) failure() string {
	return fmt.Sprintf("its probe of %s fails (%v)", cluster.ProbeText(u.to), u.err)
}

// reportFailing publishes an event when the probe starts or stops failing while this gateway keeps its devices. The caller must
// hold u.mu.
func (u *Uplink) reportFailing(fails bool, text string) {
	if u.reported != fails {
		u.reported = fails
		u.cfg.Publish(api.Event{Kind: api.EventProbe, GatewayID: u.cfg.Self.String(), Text: text})
	}
}

// Heartbeat returns the heartbeat payload, or nil if there is no probe.
func (u *Uplink) Heartbeat() []byte {
	if p := u.shown.Load(); p != nil && p.to.IsValid() {
		return encodeUplink(p.to, p.history, time.Now())
	}
	return nil
}

// ProbeSummary is a heartbeat payload without the ages of the probes, which change all the time. It is comparable.
type ProbeSummary struct {
	NeedsWitness bool // the last probe failed, so this gateway needs current reports of the other gateways' probes
	report       string
}

// Summary returns the summary of what Heartbeat returns. It does not block.
func (u *Uplink) Summary() ProbeSummary {
	if p := u.shown.Load(); p != nil && p.to.IsValid() {
		return ProbeSummary{p.history.misses > 0, string(encodeUplink(p.to, p.history, p.history.last.Add(maxAge)))}
	}
	return ProbeSummary{}
}

// Fails reports whether this gateway's probe fails.
func (u *Uplink) Fails() bool {
	u.mu.Lock()
	defer u.mu.Unlock()
	return u.history.state == api.ProbeFailing
}

// State returns the state of a gateway's probe, for [api.Gateway.ProbeState].
func (u *Uplink) State(g cluster.Gateway) string {
	u.mu.Lock()
	defer u.mu.Unlock()
	to, state := u.peers[g.Node].to, u.peers[g.Node].state
	if g.Node == u.cfg.Self {
		to, state = u.to, u.history.state
	}
	switch {
	case !g.Probe.IsValid():
		return ""
	case g.Probe != to:
		return api.ProbeUnknown
	}
	return state
}

// Check returns the current result of this gateway's probe, or nil if there is none.
func (u *Uplink) Check() []api.Check {
	u.mu.Lock()
	defer u.mu.Unlock()
	to := cluster.ProbeText(u.to)
	c := api.Check{
		Name: "probe", Result: api.Fail, Text: fmt.Sprintf("the probe of %s fails (%v); ", to, u.err),
		Hint: "check that host and the route to it, or correct the address with `gatemesh gateway set NAME --probe`",
	}
	switch fails, away := u.history.state == api.ProbeFailing, u.evacuation.away; {
	case u.history.state == "" || u.history.state == api.ProbeUnknown:
		return nil
	case fails && away:
		c.Text += "this gateway leaves its devices to other gateways"
	case fails:
		c.Text += staysBecause
	case away:
		c.Result, c.Hint = api.Warn, "wait; the delay doubles each time the probe fails again soon after a recovery"
		c.Text = fmt.Sprintf("%s answers again; this gateway takes devices once the probe has succeeded for %v", to, u.evacuation.hold)
	default:
		c.Result, c.Text, c.Hint = api.OK, to+" answers", ""
		if len(u.peers) == 0 {
			c.Text += "; if the probe fails, devices will stay here, because no other running gateway has a probe"
		}
	}
	return []api.Check{c}
}

const (
	uplinkInterval = 500 * time.Millisecond // between probes; also the probe timeout
	uplinkMisses   = 3                      // consecutive misses after which the probe is failing

	// witnessFor is how long two things must hold together before this gateway evacuates its devices: its own probes fail, and
	// another gateway's probes succeed. A fault that spreads to all gateways within this time therefore moves no devices.
	witnessFor = 900 * time.Millisecond
	// recoverFor is how long a probe must succeed after a failure before the gateway counts as healthy again. When a target comes
	// back, the gateways may notice at different times. No devices move as long as all of them notice within recoverFor.
	recoverFor = 10 * time.Second

	maxHold    = 32 * recoverFor
	holdMemory = 10 * time.Minute // the hold time doubles if a new evacuation starts this soon after the last one ended
)

// uplinkHistory summarizes the probe results of one gateway. It uses no clock; its times are the start times of probes.
//
//	           an answer              uplinkMisses             an answer
//	unknown ─────────────► answered ──────────────► failing ─────────────► recovering
//	   │                      ▲                      ▲   ▲  uplinkMisses     │  │
//	   └──────────────────────│──────────────────────┘   └───────────────────┘  │
//	        uplinkMisses      └─────────────────────────────────────────────────┘ recoverFor
type uplinkHistory struct {
	state       string    // api.ProbeUnknown and so on; "": there is no probe
	misses      int       // number of consecutive misses
	first, last time.Time // bounds of the current run of answers or misses
	back        time.Time // the first answer after the last failure; zero: never failed
}

func (h uplinkHistory) after(answered bool, began time.Time) uplinkHistory {
	if h.first.IsZero() || answered == (h.misses > 0) {
		h.first = began
	}
	if h.last, h.misses = began, h.misses+1; answered {
		h.misses = 0
	}
	switch {
	case h.misses >= uplinkMisses:
		h.state = api.ProbeFailing
	case answered && h.state == api.ProbeFailing:
		h.state, h.back = api.ProbeRecovering, began
	case answered && h.answeredFor(recoverFor):
		h.state = api.ProbeAnswered
	}
	return h
}

// answeredFor reports whether the last probe succeeded, and at least d has passed since the probe was last in the failing state.
func (h uplinkHistory) answeredFor(d time.Duration) bool {
	return h.state != api.ProbeFailing && h.misses == 0 && !h.last.IsZero() && h.last.Sub(h.back) >= d
}

// witness is the probe state of another live gateway.
type witness struct {
	takes, full bool      // whether the gateway accepts devices, and whether it is at capacity
	state       string    // state of the gateway's probe; "" if it has no probe
	first, last time.Time // bounds of its current run of answers, by this gateway's clock; zero: its last probe failed
}

func (w witness) well() bool { return w.takes && w.state == api.ProbeAnswered }

// saw reports whether the witness's current run of answers overlaps the run of misses in h by at least witnessFor.
func (w witness) saw(h uplinkHistory) bool {
	first, last := h.first, h.last
	if w.first.After(first) {
		first = w.first
	}
	if w.last.Before(last) {
		last = w.last
	}
	return last.Sub(first) >= witnessFor
}

// evacuationState says whether a gateway has evacuated its devices because its probe fails.
type evacuationState struct {
	away     bool
	hold     time.Duration // how long the probe must succeed before the evacuation ends
	returned time.Time     // when the last evacuation ended; zero if there was none
}

// next returns the next evacuation state. A gateway evacuates only if another gateway's probe succeeds while its own probe fails. It
// stays evacuated only while another gateway is healthy.
func (s evacuationState) next(own uplinkHistory, others []witness, now time.Time) evacuationState {
	relieves := func(w witness) bool { return w.well() && !w.full && w.saw(own) }
	switch {
	case !s.away && own.state == api.ProbeFailing && slices.ContainsFunc(others, relieves):
		if now.Sub(s.returned) < holdMemory {
			return evacuationState{away: true, hold: min(2*s.hold, maxHold)}
		}
		return evacuationState{away: true, hold: recoverFor}
	case s.away && (own.answeredFor(s.hold) || !slices.ContainsFunc(others, witness.well)):
		return evacuationState{hold: s.hold, returned: now}
	}
	return s
}

// uplinkReport is the heartbeat payload of a gateway that has a probe. It carries ages instead of times, so clocks need not
// agree.
type uplinkReport struct {
	To    netip.AddrPort `cbor:"1,keyasint"`
	State string         `cbor:"2,keyasint"`
	// Milliseconds since the start of the first and the last probe in the current run of successes; empty if the last probe
	// failed.
	Ages []uint16 `cbor:"3,keyasint,omitempty"`
}

const (
	maxUplinkReport = 128 // bytes
	maxAge          = time.Minute
)

func encodeUplink(to netip.AddrPort, h uplinkHistory, now time.Time) []byte {
	r := uplinkReport{To: to, State: h.state}
	if h.misses == 0 && !h.last.IsZero() {
		age := func(t time.Time) uint16 { return uint16(min(now.Sub(t), maxAge).Milliseconds()) }
		r.Ages = []uint16{age(h.first), age(h.last)}
	}
	b, _ := cbor.Marshal(r) // cannot fail for these types
	return b
}

// decodeUplink decodes a report, given its creation time. An empty or malformed report means that the gateway has no probe.
func decodeUplink(b []byte, made time.Time) (to netip.AddrPort, w witness) {
	var r uplinkReport
	states := []string{api.ProbeUnknown, api.ProbeAnswered, api.ProbeFailing, api.ProbeRecovering}
	if len(b) == 0 || len(b) > maxUplinkReport || cbor.Unmarshal(b, &r) != nil || !slices.Contains(states, r.State) {
		return to, w
	}
	if w.state = r.State; len(r.Ages) == 2 {
		w.first, w.last = made.Add(-time.Duration(r.Ages[0])*time.Millisecond), made.Add(-time.Duration(r.Ages[1])*time.Millisecond)
	}
	return r.To, w
}
