package probe

import (
	"context"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/node/api"
	"gatemesh/node/internal/peers"
	"gatemesh/node/internal/problem"
)

const (
	uplinkInterval = 500 * time.Millisecond // between probes; also the probe timeout
	uplinkMisses   = 3                      // consecutive misses after which the probe is failing

	// missesToReport is the number of missed probes after which a gateway that still has its devices reports the
	// failing probe. The number is higher than uplinkMisses, so that an evacuation has time to start first.
	missesToReport = uplinkMisses + 3
)

// SettleTime is how long a gateway needs to learn of a new probe, get a result, and report it to the other gateways.
const SettleTime = (uplinkMisses + 3) * uplinkInterval

// UplinkConfig configures Uplink. All fields are required.
type UplinkConfig struct {
	Self       gateway.ID
	Peers      *peers.Tracker
	Prober     *Prober
	Evacuation *Evacuation
	Publish    func(api.Event) // must not block
	Log        *slog.Logger
}

// Uplink acts on the probe of the network behind this gateway. It evacuates the devices while its probe fails and
// another gateway's probe succeeds. Without a configured probe it does nothing.
type Uplink struct {
	cfg         UplinkConfig
	decided     chan struct{} // closed after the first decision, or if there is no probe
	markDecided func()        // closes decided, once

	mu       sync.Mutex // guards the fields below
	Result              // as of the last call of OnProbe
	reported bool       // an event has reported that the probe fails and the devices stay
}

// NewUplink returns an Uplink, which is idle until OnProbe is called.
func NewUplink(cfg UplinkConfig) *Uplink {
	u := &Uplink{cfg: cfg, decided: make(chan struct{})}
	u.markDecided = sync.OnceFunc(func() { close(u.decided) })
	return u
}

// WaitDecided blocks until the probes show whether the gateway can keep devices, or ctx ends.
func (u *Uplink) WaitDecided(ctx context.Context) {
	loop.Wait(ctx, u.decided, nil)
}

// OnProbe implements [Config.OnUplink].
func (u *Uplink) OnProbe() {
	u.mu.Lock()
	defer u.mu.Unlock()
	was := u.to
	u.Result = u.cfg.Prober.ofUplink()
	if !u.to.IsValid() {
		u.cfg.Evacuation.decide(byUplink, u.History, nil, "") // without witnesses, an evacuation ends
		u.reportFailing(false, "its probe was removed")
		u.markDecided()
	}
	if u.to != was {
		u.cfg.Evacuation.forgetFailures(byUplink)
	}
	u.decide()
}

// OnPeers must be called when the view has changed.
func (u *Uplink) OnPeers() {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.decide()
}

// decide starts or ends an evacuation, and reports changes. The caller holds u.mu.
func (u *Uplink) decide() {
	own := u.History
	away := u.cfg.Evacuation.state(byUplink).away
	if away || own.State == peers.ProbeFailing {
		var others []witness
		for g := range u.cfg.Peers.View().All() {
			others = append(others, witnessOf(g, g.Report.Uplink))
		}
		away = u.cfg.Evacuation.decide(byUplink, own, others, u.failure()+", while another gateway's probe is answered")
	}
	switch {
	case away:
		u.reported = false // no separate recovery event: the end of the evacuation has its own
	case own.misses >= missesToReport && !u.reported:
		u.cfg.Log.Warn("probe fails, but no healthier gateway is available; devices stay here",
			"probe", cluster.ProbeText(u.to), "err", u.Err)
		u.reportFailing(true, u.failure()+"; "+staysBecause)
	case own.State == peers.ProbeAnswered && u.reported:
		u.cfg.Log.Info("probe is answered again", "probe", cluster.ProbeText(u.to))
		u.reportFailing(false, "its probe of "+cluster.ProbeText(u.to)+" is answered again")
	}
	if own.State == peers.ProbeAnswered || own.State == peers.ProbeDoubtful || away || u.reported {
		u.markDecided()
	}
}

const staysBecause = "the gateway keeps its devices, because no gateway with free capacity has a working probe"

// failure describes the last miss. The caller holds u.mu.
func (u *Uplink) failure() string {
	return fmt.Sprintf("its probe of %s fails (%v)", cluster.ProbeText(u.to), u.Err)
}

// reportFailing publishes an event when the probe starts or stops failing while this gateway keeps its devices. The
// caller must hold u.mu.
func (u *Uplink) reportFailing(fails bool, text string) {
	if u.reported != fails {
		u.reported = fails
		u.cfg.Publish(api.Event{Kind: api.EventProbe, GatewayID: u.cfg.Self.String(), Text: text})
	}
}

// Report returns the value for [peers.Probes.Uplink]. It does not wait for a decision that is being logged.
func (u *Uplink) Report() peers.Probe {
	result := u.cfg.Prober.ofUplink()
	r := result.History.report(time.Now())
	r.To = result.to
	return r
}

// State returns the state of a gateway's probe, for [api.Gateway.ProbeState].
func (u *Uplink) State(g model.Gateway) string {
	u.mu.Lock()
	defer u.mu.Unlock()
	theirs := u.cfg.Peers.Of(g.Node).Report.Uplink
	to, state := theirs.To, theirs.State
	if g.Node == u.cfg.Self {
		to, state = u.to, u.History.State
	}
	switch {
	case !g.Probe.IsValid():
		return ""
	case g.Probe != to:
		return api.ProbeUnknown
	}
	return state.String()
}

// Check returns the current result of this gateway's probe, or nil if there is none.
func (u *Uplink) Check() []api.Check {
	u.mu.Lock()
	defer u.mu.Unlock()
	to := cluster.ProbeText(u.to)
	evacuation := u.cfg.Evacuation.state(byUplink)
	c := problem.ProbeFails.New(fmt.Sprintf("the probe of %s fails (%v); ", to, u.Err),
		"check that host and the route to it, or correct the address with `gatemesh gateway set NAME --probe`")
	switch fails, away := u.History.State == peers.ProbeFailing, evacuation.away; {
	case u.History.State <= peers.ProbeUnknown:
		return nil
	case fails && away:
		c.Text += "this gateway leaves its devices to other gateways"
	case fails:
		c.Text += staysBecause
	case away:
		c = problem.GatewayRecovering.New(
			fmt.Sprintf("%s answers again; this gateway takes devices once the probe has succeeded for %v",
				to, evacuation.hold),
			"wait; the delay doubles each time the probe fails again soon after a recovery")
	default:
		c = problem.Passed("probe", "%s answers", to)
		if !u.cfg.Peers.View().Any(func(g peers.Gateway) bool { return g.Report.Uplink.State != peers.NoProbe }) {
			c.Text += "; if the probe fails, devices will stay here, because no other running gateway has a probe"
		}
	}
	return []api.Check{c}
}
