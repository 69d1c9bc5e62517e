package session

import (
	"sync/atomic"

	"gatemesh/node/loop"
)

// Condition is a reason why this gateway does not simply serve devices. Several can hold at once, and each ends by
// itself; State tells the one that matters most.
type Condition uint32

const (
	Starting      Condition = 1 << iota // it does not know yet which gateway serves which device
	DataplaneDown                       // its TUN device or socket has failed: it takes no devices and keeps those it has
	DataplaneLost                       // the same for so long that its devices move to other gateways
	HostBroken                          // the host cannot be kept set up to forward: its devices move to other gateways
	UplinkDown                          // its probes fail and those of another gateway do not: its devices move to other gateways
	Surplus                             // there are more gateways than max-instances allows: its devices move to others
	Outdated                            // it lacks changes that may be revocations: its devices move to other gateways
	Draining                            // it takes no new devices and moves those it has to other gateways
	Stopping                            // the process ends: it takes back no device
	Isolated                            // it has lost other gateways and hears no device: it sends nothing until it does

	demoted        // it became a standby gateway, and moves all its devices to active ones
	full           // see isFull
	leavingProxies // it has devices that must leave their proxy
	spreading      // a gateway may have joined that is to get some of its devices
	returning      // it is giving devices to gateways that they prefer

	evacuating = DataplaneLost | HostBroken | UplinkDown | Surplus | Outdated | Draining            // all devices move to other gateways
	unready    = Starting | DataplaneDown | HostBroken | UplinkDown | Surplus | Outdated | Isolated // it takes no devices
)

// State is what a gateway does for devices. It is not stored: it follows from the conditions, the role, and what other
// members say.
//
//	             synced                role
//	starting ──────────────► active ◄────────► standby
//	                            │ ▲                           draining, unavailable, silenced:
//	         a condition begins ▼ │ it ends                   as long as their cause lasts
//	                 draining, unavailable, silenced
//
//	any ── the process ends ──► stopping
type State string

// States; the first that applies counts.
const (
	StateStopping    State = "stopping"    // moves its devices to other gateways, then ends
	StateSilenced    State = "silenced"    // sends nothing: more members refuse it than are connected to it
	StateStarting    State = "starting"    // until it has synced with a peer, or found none
	StateUnavailable State = "unavailable" // serves no devices, for the reason that NotReady gives
	StateDraining    State = "draining"    // until it is undrained
	StateStandby     State = "standby"     // serves devices while no active gateway has room
	StateActive      State = "active"
)

// State returns the state of this gateway, and why it is not active or standby; "" if it is.
func (m *Manager) State() (s State, reason string) { return m.state(m.Ready()) }

// HealthState is State for health checks. Behind a balancer that makes them, an isolated gateway counts as ready: only a
// device ends the isolation, and the balancer would send none.
func (m *Manager) HealthState() (s State, reason string) {
	return m.state(m.Ready() || m.BalancerOf(m.self).Checked && !m.Has(unready&^Isolated))
}

func (m *Manager) state(ready bool) (s State, reason string) {
	switch {
	case m.Has(Stopping):
		return StateStopping, "the process ends"
	case m.cfg.Silenced():
		return StateSilenced, silencedReason
	case m.Has(Starting):
		return StateStarting, "waiting to sync with another gateway"
	case !ready:
		return StateUnavailable, m.NotReady()
	case m.Has(Draining):
		return StateDraining, "an administrator drains it"
	}
	if _, standby := m.cfg.Offer(); standby {
		return StateStandby, ""
	}
	return StateActive, ""
}

// NotReady returns why this gateway takes no devices although it has started; "" if it does take them.
func (m *Manager) NotReady() string {
	reason, _ := m.fault()
	return reason
}

const silencedReason = "members of the cluster refuse this gateway"

// fault returns NotReady, and the condition behind it. Anybody may read the reason, at /readyz.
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
		return "it has lost other gateways and hears no device", Isolated
	case m.Has(UplinkDown):
		return "its probe of the network behind it has failed", UplinkDown
	}
	return "", 0
}

// Ready reports whether this gateway takes devices, as long as it has room and does not drain.
func (m *Manager) Ready() bool { return !m.Has(unready) }

// Has reports whether any of the conditions holds.
func (m *Manager) Has(c Condition) bool { return m.conditions.has(c) }

// Set begins or ends conditions, and reports whether that changed any. It does not block.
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

// SilencedChanged is to be called when the answer of Config.Silenced has changed. It does not block.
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
