package network

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/netip"
	"sync"
	"sync/atomic"
	"time"

	"gatemesh/cluster"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/loop"
)

// VerdictWait is the time in which a gateway learns of a new probe, finds out whether it is answered, and tells the others.
const VerdictWait = (uplinkMisses + 3) * uplinkInterval

// missesToTell is when a gateway says that it stays. With fewer it may be about to leave.
const missesToTell = uplinkMisses + 3

// UplinkConfig is what Uplink needs. All fields are required, and the functions but Probe must not block.
type UplinkConfig struct {
	Self    cluster.GatewayID
	Store   *cluster.Store
	Probe   func(context.Context, netip.AddrPort) error // see [Probe]
	Away    func(why string)                            // has the devices handed over; "" ends that
	Publish func(api.Event)
	Log     *slog.Logger
}

// Uplink probes the network behind this gateway, and has its devices handed over while only others reach theirs. Without a
// probe it does nothing.
type Uplink struct {
	cfg     UplinkConfig
	changed chan struct{} // capacity 1: the gateway's entry
	judged  chan struct{} // closed by the first verdict, or for want of a probe
	judge   func()        // closes it, once

	shown atomic.Pointer[probed] // for heartbeats, which must not wait while decide writes to the log; set under mu

	mu       sync.Mutex     // guards the fields below, and orders the calls of cfg.Away
	to       netip.AddrPort // zero: there is no probe
	history  uplinkHistory
	err      error // of the last miss
	standing uplinkStanding
	told     bool // an event has said that the probe fails and the gateway stays
	peers    map[cluster.GatewayID]uplinkPeer
}

// probed is an address and what its probes have shown.
type probed struct {
	to      netip.AddrPort
	history uplinkHistory
}

// uplinkPeer is a gateway that is alive and has a probe.
type uplinkPeer struct {
	witness
	to netip.AddrPort
}

// NewUplink returns an Uplink that probes nothing before Run.
func NewUplink(cfg UplinkConfig) *Uplink {
	u := &Uplink{cfg: cfg, changed: make(chan struct{}, 1), judged: make(chan struct{}), peers: map[cluster.GatewayID]uplinkPeer{}}
	u.judge = sync.OnceFunc(func() { close(u.judged) })
	loop.Follow(cfg.Store.Subscribe, cluster.OfKind("gateway"), u.changed)
	return u
}

// Run follows the gateway's entry and probes until ctx ends.
func (u *Uplink) Run(ctx context.Context) error {
	tick := time.NewTicker(uplinkInterval)
	defer tick.Stop()
	for to, isNew := u.read(); ; {
		if !to.IsValid() {
			tick.Stop()
			u.judge()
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
			// A probe that times out leaves the next tick waiting. A new address must not lose against it.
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

// WaitJudged returns when it is known whether the gateway stays, or ctx ends.
func (u *Uplink) WaitJudged(ctx context.Context) {
	loop.Wait(ctx, u.judged, nil)
}

// read returns what is to be probed. A new address begins a new history: one that corrects a mistake counts at once.
func (u *Uplink) read() (to netip.AddrPort, isNew bool) {
	own, err := u.cfg.Store.Gateway(u.cfg.Self)
	u.mu.Lock()
	defer u.mu.Unlock()
	if err != nil && !errors.Is(err, cluster.ErrNotFound) { // not found: the disk has been full since the gateway joined
		u.cfg.Log.Error("read own entry", "err", err)
	}
	if err != nil || own.Probe == u.to {
		return u.to, false
	}
	u.to, u.history, u.err = own.Probe, uplinkHistory{state: api.ProbeUnknown}, nil
	u.standing = uplinkStanding{away: u.standing.away, hold: recoverFor}
	if !u.to.IsValid() {
		u.history, u.standing = uplinkHistory{}, uplinkStanding{}
		u.cfg.Away("")
		u.tell(false, "its probe was removed")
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

// OnPeer takes an event of the mesh, and with a heartbeat what the peer's Heartbeat has returned, whether it takes devices, and
// whether it is full.
func (u *Uplink) OnPeer(e mesh.Event, report []byte, takes, full bool) {
	if e.Kind != mesh.Heartbeat && e.Kind != mesh.Down && e.Kind != mesh.Left {
		return
	}
	var p uplinkPeer
	p.to, p.witness = decodeUplink(report, time.Now().Add(-e.Member.RTT/2))
	p.takes, p.full = takes, full
	u.mu.Lock()
	defer u.mu.Unlock()
	if id := cluster.GatewayID(e.Member.ID); e.Kind == mesh.Heartbeat && p.state != "" {
		u.peers[id] = p
	} else {
		delete(u.peers, id)
	}
	u.decide()
}

// decide acts on what is known now. The caller holds u.mu.
func (u *Uplink) decide() {
	was, own := u.standing, u.history
	if was.away || own.state == api.ProbeFailing {
		var others []witness
		for _, p := range u.peers {
			others = append(others, p.witness)
		}
		u.standing = was.next(own, others, time.Now())
	}
	switch away := u.standing.away; {
	case away && !was.away:
		u.told = false // the gateway's return will end this, too
		u.cfg.Away(u.failure() + ", while that of another gateway is answered")
		u.cfg.Log.Error("probe fails; devices move to other gateways", "probe", cluster.ProbeText(u.to), "err", u.err, "hold", u.standing.hold)
	case !away && was.away:
		u.cfg.Away("")
		u.cfg.Log.Info("serving devices again", "probe", cluster.ProbeText(u.to), "state", own.state)
	}
	if !u.standing.away && own.misses >= missesToTell && !u.told {
		u.cfg.Log.Warn("probe fails, and no other gateway does better; devices stay", "probe", cluster.ProbeText(u.to), "err", u.err)
		u.tell(true, u.failure()+"; "+staysBecause)
	} else if u.told && own.state == api.ProbeAnswered {
		u.cfg.Log.Info("probe is answered again", "probe", cluster.ProbeText(u.to))
		u.tell(false, "its probe of "+cluster.ProbeText(u.to)+" is answered again")
	}
	if own.state == api.ProbeAnswered || own.state == api.ProbeRecovering || u.standing.away || u.told {
		u.judge()
	}
}

const staysBecause = "the gateway keeps its devices, because no gateway with room for them has a probe that is answered"

// failure describes the last miss. The caller holds u.mu.
func (u *Uplink) failure() string {
	return fmt.Sprintf("its probe of %s fails (%v)", cluster.ProbeText(u.to), u.err)
}

// tell publishes that the probe of a gateway that stays has begun or ceased to fail. The caller holds u.mu.
func (u *Uplink) tell(fails bool, text string) {
	if u.told != fails {
		u.told = fails
		u.cfg.Publish(api.Event{Kind: api.EventProbe, GatewayID: u.cfg.Self.String(), Text: text})
	}
}

// Heartbeat returns what the others are to know; nil without a probe.
func (u *Uplink) Heartbeat() []byte {
	if p := u.shown.Load(); p != nil && p.to.IsValid() {
		return encodeUplink(p.to, p.history, time.Now())
	}
	return nil
}

// Fails reports whether this gateway's probe fails.
func (u *Uplink) Fails() bool {
	u.mu.Lock()
	defer u.mu.Unlock()
	return u.history.state == api.ProbeFailing
}

// State returns how the probe in a gateway's entry is, as [api.Gateway.ProbeState].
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

// Check returns the standing check of this gateway's probe; none without one.
func (u *Uplink) Check() []api.Check {
	u.mu.Lock()
	defer u.mu.Unlock()
	to := cluster.ProbeText(u.to)
	c := api.Check{
		Name: "probe", Result: api.Fail, Text: fmt.Sprintf("the probe of %s fails (%v); ", to, u.err),
		Hint: "check that host and the way to it, or correct the address with `gatemesh gateway set NAME --probe`",
	}
	switch fails, away := u.history.state == api.ProbeFailing, u.standing.away; {
	case u.history.state == "" || u.history.state == api.ProbeUnknown:
		return nil
	case fails && away:
		c.Text += "this gateway leaves its devices to others"
	case fails:
		c.Text += staysBecause
	case away:
		c.Result, c.Hint = api.Warn, "wait; the time doubles whenever the probe fails again soon"
		c.Text = fmt.Sprintf("%s answers again; this gateway takes devices when that has lasted %v", to, u.standing.hold)
	default:
		c.Result, c.Text, c.Hint = api.OK, to+" answers", ""
		if len(u.peers) == 0 {
			c.Text += "; if it stops, devices move only to gateways that have a probe, and no other that is alive has"
		}
	}
	return []api.Check{c}
}
