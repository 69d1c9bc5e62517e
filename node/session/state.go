package session

import (
	"sync/atomic"

	"gatemesh/node/loop"
)

// Condition is a bit that describes a deviation from normal service. Several conditions can hold at once, and each is cleared
// independently. State reports the most important one.
type Condition uint32

const (
	Starting      Condition = 1 << iota // it does not know yet which gateway serves which device
	DataplaneDown                       // its TUN device or socket has failed: it keeps its devices but accepts no new ones
	DataplaneLost                       // DataplaneDown has lasted so long that its devices move to other gateways
	HostBroken                          // the host cannot be configured to forward: its devices move to other gateways
	UplinkDown                          // its probes fail and those of another gateway do not: its devices move to other gateways
	Surplus                             // there are more gateways than max-instances allows: its devices move to others
	Outdated                            // it lacks changes that may be revocations: its devices move to other gateways
	Draining                            // it takes no new devices and moves those it has to other gateways
	Stopping                            // the process is exiting: it takes back no device
	Isolated                            // it hears no device and other gateways are unreachable: it sends nothing

	demoted        // it became a standby gateway, and moves all its devices to active ones
	full           // see isFull
	leavingProxies // it has devices that must leave their proxy
	spreading      // a new gateway may be owed some of its devices
	returning      // it is transferring devices to gateways that they prefer

	evacuating = DataplaneLost | HostBroken | UplinkDown | Surplus | Outdated | Draining            // all devices move to other gateways
	unready    = Starting | DataplaneDown | HostBroken | UplinkDown | Surplus | Outdated | Isolated // it takes no devices
)

// State is a gateway's service state. It is not stored, but derived from the conditions, the role, and whether other members
// refuse the gateway.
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
	StateStopping    State = "stopping"    // moves its devices to other gateways, then ends
	StateSilenced    State = "silenced"    // sends nothing: more members refuse it than are connected to it
	StateStarting    State = "starting"    // until it has synced with a peer, or found none
	StateUnavailable State = "unavailable" // serves no devices, for the reason that NotReady returns
	StateDraining    State = "draining"    // until it is undrained
	StateStandby     State = "standby"     // serves devices while no active gateway has room
	StateActive      State = "active"
)

// State returns the state of this gateway, and why it is not active or standby; "" if it is.
func (m *Manager) State() (s State, reason string) { return m.state(m.Ready()) }

// HealthState is like State, for health checks. Behind a health-checking balancer an isolated gateway counts as ready: only
// traffic from a device ends the isolation, and the balancer would otherwise send none.
func (m *Manager) HealthState() (s State, reason string) {
	return m.state(m.Ready() || m.BalancerOf(m.self).Checked && !m.Has(unready&^Isolated))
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

// fault returns the result of NotReady and the condition that causes it. The reason is public, at /readyz.
func (m *Manager) fault() (reason string, cause Condition) {
	switch {
	case m.Has(DataplaneDown):
		return "its data plane does not work", DataplaneDown
	case m.Has(HostBroken):
		return "its host does not forward the packets of devices", HostBroken
	case m.Has(Surplus):
		return "more gateways than max-instances allows, and this one was admitted last", Surplus
	case m.Has(Outdated):
		return "its disk is full, and it lacks changes of other gateways", Outdated
	case m.Has(Isolated):
		return "it cannot reach other gateways and receives nothing from devices", Isolated
	case m.Has(UplinkDown):
		return "its probe of the network behind it has failed", UplinkDown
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
	if changed && on && c&evacuating != 0 {
		loop.Wake(m.drainWakeup)
	}
	if changed {
		m.refreshHeartbeat()
		m.announce()
	}
	return changed
}

// SilencedChanged must be called when the result of Config.Silenced has changed. It does not block.
func (m *Manager) SilencedChanged() {
	loop.Wake(m.failover.wakeup)
	m.refreshHeartbeat()
	m.announce()
}

// conditions is a set of Condition.
type conditions struct{ bits atomic.Uint32 }

func (s *conditions) has(c Condition) bool { return Condition(s.bits.Load())&c != 0 }

func (s *conditions) set(c Condition, on bool) (changed bool) {
	if on {
		return Condition(s.bits.Or(uint32(c)))&c != c
	}
	return Condition(s.bits.And(^uint32(c)))&c != 0
}
