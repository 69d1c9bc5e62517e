package session

import (
	"cmp"
	"slices"
	"sync"
	"sync/atomic"

	"gatemesh/node/api"
	"gatemesh/node/internal/session/core"
	"gatemesh/node/internal/vip"
)

// Condition is a bit that describes a deviation from normal service. Several conditions can hold at once, and each is
// cleared independently. State reports the most important one.
type Condition uint32

const (
	Starting Condition = 1 << iota // the gateway does not know yet which gateway serves which device
	// the TUN device or socket has failed; the gateway keeps its devices but accepts no new ones
	DataplaneDown
	DataplaneLost // DataplaneDown has lasted so long that the devices move to other gateways
	HostBroken    // the host cannot be configured to forward; devices move to other gateways
	// this gateway's probes fail while another gateway's succeed; devices move to other gateways
	UplinkDown
	// this gateway was admitted beyond the max-instances limit; devices move to other gateways
	Surplus
	// the gateway cannot store the changes of other gateways; devices move to other gateways
	Outdated
	Stuttering // the process pauses again and again; see stutter.go
	// the gateway is Stuttering, and another gateway is healthy; devices move to other gateways
	SteppedBack
	Draining // the gateway accepts no new devices and moves its devices to other gateways
	Stopping // the process is exiting, so the gateway takes no device back
	// the gateway hears no device and cannot reach other gateways, so it sends nothing
	Isolated

	full // see isFull

	// all devices move to other gateways
	evacuating = DataplaneLost | HostBroken | UplinkDown | Surplus | Outdated | SteppedBack | Draining
	// the gateway accepts no devices
	unready = Starting | DataplaneDown | HostBroken | UplinkDown | Surplus | Outdated | SteppedBack | Isolated
	// the gateway cannot even stay on as a proxy
	closing = Stopping | DataplaneLost
)

// own returns the part of the core's view of this gateway that follows from the conditions. It ignores Isolated, which
// the core decides itself.
func (c Condition) own() core.Own {
	own := core.Own{Starting: c&Starting != 0, Full: c&full != 0}
	switch {
	case c&(UplinkDown|HostBroken|Outdated) != 0:
		own.Health = core.Faulty
	case c&(unready&^(Starting|Isolated)) != 0:
		own.Health = core.Unready
	}
	switch {
	case c&Draining != 0:
		own.Duty = core.Draining
	case c&evacuating != 0:
		own.Duty = core.Evacuating
	}
	switch {
	case c&Stopping != 0:
		own.Lifecycle = core.Stopping
	case c&DataplaneLost != 0:
		own.Lifecycle = core.DataplaneLost
	}
	return own
}

// State is a gateway's service state. It is not stored, but derived from the conditions, the role, and whether other
// members refuse the gateway.
//
//	             synced                role
//	starting ──────────────► active ◄────────► standby
//	                            │ ▲                           draining, unavailable, silenced:
//	         a condition begins ▼ │ it ends                   as long as their cause lasts
//	                 draining, unavailable, silenced
//
//	any ── the process ends ──► stopping
type State string

// The states, in order of precedence.
const (
	StateStopping State = "stopping" // moves its devices to other gateways, then ends
	// sends nothing, because more members refuse its connections than accept them
	StateSilenced    State = "silenced"
	StateStarting    State = "starting"    // until it has synced with a peer, or found none
	StateUnavailable State = "unavailable" // serves no devices, for the reason that NotReady returns
	StateDraining    State = "draining"    // until it is undrained
	StateStandby     State = "standby"     // serves devices while no active gateway has room
	StateActive      State = "active"
)

// State returns the state of this gateway and the reason for it. The reason is "" for the active and standby states.
func (m *Manager) State() (s State, reason string) { return m.state(m.Ready()) }

// HealthState is like State, but for health checks. It reports an isolated gateway as ready if the gateway is behind a
// health-checking load balancer. Otherwise the isolation would never end: only traffic from a device ends it, and the
// balancer sends traffic only to ready gateways.
func (m *Manager) HealthState() (s State, reason string) {
	return m.state(m.Ready() || (m.BalancerOf(m.self).Checked && !m.Has(unready&^Isolated)))
}

func (m *Manager) state(ready bool) (s State, reason string) {
	switch {
	case m.Has(Stopping):
		return StateStopping, "the process is exiting"
	case m.cfg.Silenced():
		return StateSilenced, silencedReason
	case m.Has(Starting):
		return StateStarting, "waiting to sync with another gateway"
	case !ready:
		return StateUnavailable, m.NotReady()
	case m.Has(Draining):
		return StateDraining, "drained by an administrator"
	}
	if _, standby := m.cfg.Offer(); standby {
		return StateStandby, ""
	}
	return StateActive, ""
}

// NotReady returns the fault that keeps this gateway from accepting devices, or "" if there is none.
func (m *Manager) NotReady() string {
	reason, _ := m.fault()
	return reason
}

const silencedReason = "members of the cluster refuse this gateway"

// fault returns why this gateway cannot accept devices, and the condition that is the cause. In the reason, "it" means
// this gateway. Anyone can read the reason at /readyz.
func (m *Manager) fault() (reason string, cause Condition) {
	switch {
	case m.Has(DataplaneDown):
		return "its data plane does not work", DataplaneDown
	case m.Has(HostBroken):
		return "its host does not forward the packets of devices", HostBroken
	case m.Has(Surplus):
		return "the cluster has more gateways than max-instances allows, and this gateway was admitted last", Surplus
	case m.Has(Outdated):
		return "its disk is full or faulty, and it cannot store the changes of other gateways", Outdated
	case m.Has(Isolated):
		return "it cannot reach other gateways and receives nothing from devices", Isolated
	case m.Has(UplinkDown):
		return "its probe of the network behind it has failed", UplinkDown
	case m.Has(SteppedBack):
		return "its process pauses again and again", SteppedBack
	}
	return "", 0
}

// Ready reports whether this gateway is able to serve devices. It ignores capacity and draining.
func (m *Manager) Ready() bool { return !m.Has(unready) }

// Has reports whether any of the conditions holds.
func (m *Manager) Has(c Condition) bool { return m.conditions.has(c) }

// Set sets or clears conditions, and reports whether any changed. It does not block.
func (m *Manager) Set(c Condition, on bool) (changed bool) {
	changed = m.conditions.set(c, on)
	if changed {
		m.Changed()
		m.refreshHeartbeat()
		m.announce()
	}
	return changed
}

// SilencedChanged must be called when the result of Config.Silenced has changed. It does not block.
func (m *Manager) SilencedChanged() {
	m.Changed()
	m.refreshHeartbeat()
	m.announce()
}

// conditions is a set of Condition.
type conditions struct{ bits atomic.Uint32 }

func (s *conditions) load() Condition { return Condition(s.bits.Load()) }

func (s *conditions) has(c Condition) bool { return s.load()&c != 0 }

func (s *conditions) set(c Condition, on bool) (changed bool) {
	if on {
		return Condition(s.bits.Or(uint32(c)))&c != c
	}
	return Condition(s.bits.And(^uint32(c)))&c != 0
}

// announcements holds the state behind the ready and unready events.
type announcements struct {
	mu   sync.Mutex           // guards the fields below, and orders the events
	why  map[Condition]string // see SetFault
	last string               // last result of Manager.unready

	lastCause Condition // the condition behind last
}

// Results of Manager.unready for which Manager.announce publishes no event.
const (
	whileStarting = "starting"
	whileDrained  = "drained"
)

// SetFault sets the condition c if the given explanation is not empty, and clears c otherwise. The explanation appears
// in events. Unlike the result of NotReady, the explanation is not public, so it may contain internal details.
func (m *Manager) SetFault(c Condition, why string) (changed bool) {
	a := &m.announcements
	a.mu.Lock()
	if a.why[c] == "" || why == "" { // keep the first cause
		a.why[c] = why
	}
	a.mu.Unlock()
	return m.Set(c, why != "")
}

// announce publishes an event when this gateway stops accepting devices, when the reason changes, or when it accepts
// them again.
func (m *Manager) announce() {
	a := &m.announcements
	a.mu.Lock()
	defer a.mu.Unlock()
	reason, cause := m.unready()
	was := a.last
	if reason == was || m.Has(Stopping) {
		return
	}
	e := api.Event{
		Kind:      api.EventReady,
		GatewayID: m.self.String(),
		Isolation: cause == Isolated || (reason == "" && a.lastCause == Isolated),
	}
	a.last = reason
	a.lastCause = cause
	switch {
	case reason == whileStarting || reason == whileDrained:
		return
	case reason != "":
		e.Kind = api.EventUnready
		e.Text = cmp.Or(a.why[cause], reason)
	case was == whileStarting:
		e.Text = "it has started"
	default:
		e.Text = "it takes devices again (before: " + was + ")"
	}
	m.cfg.Publish(e)
}

// unready returns why this gateway accepts no devices, or "" if it accepts them. cause is set if the reason is a fault.
func (m *Manager) unready() (reason string, cause Condition) {
	switch reason, cause = m.fault(); {
	case m.cfg.Silenced():
		return silencedReason, 0
	case m.Has(Starting):
		return whileStarting, 0
	case reason == "" && m.Has(Draining):
		return whileDrained, 0
	}
	return reason, cause
}

// Fitness returns how fit this gateway is to hold the virtual addresses that devices send to. It does not block.
func (m *Manager) Fitness() vip.Fitness {
	p := m.partition.Load()
	s := vip.Fitness{
		Priority: vip.Active,
		Split:    p.Split,
		Yields:   p.Outranked,
		Unsure:   p.Outnumbered || p.HoldsBack,
		Isolated: p.Isolated,
	}
	switch _, standby := m.cfg.Offer(); {
	case m.Has(Starting) || m.cfg.Silenced():
		s.Priority = vip.Unfit
	case m.Has(evacuating):
		s.Priority = vip.Leaving
	case standby:
		s.Priority = vip.Standby
	}
	return s
}

// OnOwnClaims is the callback for [vip.Config.ClaimsChanged].
func (m *Manager) OnOwnClaims() {
	m.engine.ExpectUnknown(core.ReliefTimeout) // a new holder gets all traffic before its proxy channels are open
	m.mesh.HeartbeatNow()
}

// Attracts reports whether routers should send this gateway the datagrams for an announced address, and the packets of
// routed networks. A draining gateway is spared the datagrams, unless no other gateway would take them. It still gets
// the packets, because it may be the exit of open connections.
func (m *Manager) Attracts() (devices, replies bool) {
	own := m.BalancerOf(m.self)
	relieves := func(s core.Successor) bool { return own.Address != "" && m.BalancerOf(s.Node) == own }
	if m.cfg.Silenced() {
		return false, false
	}
	// see HealthState
	devices = !m.Has(unready&^Isolated) &&
		(!m.Has(Draining) || !slices.ContainsFunc(core.LinkedSuccessors(m.peers.View()), relieves))
	return devices, !m.Has(Starting | DataplaneDown | HostBroken | Isolated)
}
