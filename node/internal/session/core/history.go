package core

import (
	"slices"
	"time"
	"unique"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
)

// Reason says why a device has changed its phase, or was sent a handshake.
type Reason uint8

// The values of Reason. See reasons for their meanings.
const (
	Connected Reason = iota
	Responded
	Followed
	Expired
	Revoked
	ClaimedElsewhere
	ConfirmedElsewhere
	GivenBack
	StillHeard
	DroppedByBoth
	OnlyProxy

	GatewayDown
	GatewayDrains
	GatewaySpreads
	GatewayReturned
	UnusableCopy
	NoAnswer
	CutOff

	Evacuation
	LeavesProxy
	LeavesStandby
	Preferred
	Rebalanced
	NotExportable
	TransferAccepted
	TransferRefused
	SuccessorDown

	WentSilent
	ForeignClaim
	ForeignKeys
	DisplacesKeys
	TestsReceiving
	TestsPeers
	Rechecks
	TestEnded
	BalancerMoves
	MovedAway
	ProxyReturned
	HolderMoved
	AtBackupPeer
	Unserved
	Restarted
	NewAddress
	LastAddress
	Restored
	Readmitted
)

// reasons explains each Reason to an administrator. "SELF" stands for the gateway that recorded a transition, and
// "GATEWAY" for the other gateway.
var reasons = [...]string{
	Connected:          "the device connected",
	Responded:          "the device answered a handshake from SELF",
	Followed:           "SELF heard the device, and the session continues",
	Expired:            "the session expired, or a handshake failed",
	Revoked:            "the device was removed or disabled, or its access expired",
	ClaimedElsewhere:   "GATEWAY is taking over",
	ConfirmedElsewhere: "GATEWAY heard the device, and now serves it",
	GivenBack:          "the gateway that was taking over has given up",
	StillHeard:         "the device kept sending to SELF, although another gateway was taking over",
	DroppedByBoth:      "two gateways dropped the device at once",
	OnlyProxy:          "SELF is faulty, and only forwards the device's packets to GATEWAY",

	GatewayDown:     "GATEWAY is down, so SELF is taking over",
	GatewayDrains:   "GATEWAY is draining or became a standby, so SELF is taking over",
	GatewaySpreads:  "GATEWAY is moving the device to SELF",
	GatewayReturned: "GATEWAY is back, so SELF cancelled its takeover",
	UnusableCopy:    "new handshake: SELF could not continue the session from its standby copy",
	NoAnswer:        "the device did not answer after the takeover",
	CutOff:          "SELF is cut off, and leaves the device to the other gateways",

	Evacuation:       "SELF is draining, and offers the device to GATEWAY",
	LeavesProxy:      "the device's proxy is draining, down or hard to reach, so SELF offers the device to GATEWAY",
	LeavesStandby:    "SELF is a standby, and GATEWAY has room for the device",
	Preferred:        "the device prefers GATEWAY",
	Rebalanced:       "rebalancing: GATEWAY has fewer devices than its share",
	NotExportable:    "SELF keeps the device for now, probably because a handshake is in progress",
	TransferAccepted: "GATEWAY accepted the device",
	TransferRefused:  "GATEWAY refused the device, or did not answer",
	SuccessorDown:    "GATEWAY went down during the transfer",

	WentSilent:     "new handshake: the device is silent, and a gateway has failed or stopped",
	ForeignClaim:   "new handshake: an unreachable gateway may have taken the device over",
	ForeignKeys:    "new handshake: the device sends to SELF with keys from another gateway",
	DisplacesKeys:  "new handshake: the device may still accept packets from an unreachable gateway",
	TestsReceiving: "new handshake: SELF has lost other gateways, and tests whether its own network works",
	TestsPeers:     "new handshake: SELF tests whether the gateways that it cannot reach are down",
	Rechecks:       "new handshake: SELF tests whether an unreachable gateway has taken the device back",
	TestEnded:      "SELF ended its test of the unreachable gateways, and leaves the device to them",
	BalancerMoves:  "new handshake: the load balancer is about to move the device",
	MovedAway:      "new handshake: the device changed its address during the transfer",
	ProxyReturned:  "new handshake: the device's proxy is back",
	HolderMoved:    "new handshake: the virtual address has moved",
	AtBackupPeer:   "new handshake: the device reaches SELF only as a backup gateway",
	Unserved:       "new handshake: the device is not connected, so SELF tries its call-at address",
	Restarted:      "new handshake: the device was connected before SELF started",
	NewAddress:     "new handshake: the device's host name has a new address",
	LastAddress:    "new handshake: the device did not answer at the new address of its host name",
	Restored:       "new handshake: the clock of SELF jumped forward, or SELF was restored from a snapshot",
	Readmitted:     "new handshake: the device may connect again",
}

// String returns an explanation in which "SELF" stands for this gateway, and "GATEWAY" for [Transition.Other].
func (r Reason) String() string { return reasons[r] }

// MaxTransitions is the number of transitions that are kept for each device.
const MaxTransitions = 16

// Transition is a change of a device's phase at this gateway, or a handshake that this gateway has started.
type Transition struct {
	Device  model.Key
	Time    time.Time // by World.Wall, to the millisecond; of the last repetition
	Phase   Phase     // afterwards
	Reason  Reason
	Other   gateway.ID // the gateway that the reason refers to, or the proxy of a device that was heard; zero: none
	Repeats int        // how often the same happened before, in a row
}

// Proxy returns the gateway through which the device was heard, or zero.
func (t Transition) Proxy() gateway.ID {
	if t.Reason == Connected || t.Reason == Responded || t.Reason == Followed {
		return t.Other
	}
	return gateway.ID{}
}

// transition is a Transition in 24 bytes.
type transition struct {
	at      int64 // Unix milliseconds
	other   unique.Handle[gateway.ID]
	repeats int32
	phase   Phase
	reason  Reason
}

// record adds a transition to the history of a device.
func (c *Core) record(d *device, why Reason, other gateway.ID) {
	t := transition{at: c.world.Wall.UnixMilli(), other: unique.Make(other), phase: d.phase, reason: why}
	n := len(d.history)
	switch same := n > 0 && d.history[n-1].phase == t.phase && d.history[n-1].reason == why; {
	case same && d.history[n-1].at == t.at: // a change of phase, and its handshake
	case same && d.history[n-1].other == t.other:
		t.repeats = d.history[n-1].repeats + 1
		d.history[n-1] = t
	case n == MaxTransitions:
		d.history = append(slices.Delete(d.history, 0, 1), t)
	default:
		d.history = append(d.history, t)
	}
}

// LastTransitions adds the devices in the next part of the pass to last, each with the time of its latest transition in
// Unix milliseconds. It omits the devices without a transition in the last day.
func (c *Core) LastTransitions(pass *Sweep, last map[model.Key]int64) {
	for _, d := range c.advance(pass) {
		if n := len(d.history); n > 0 {
			last[d.key] = d.history[n-1].at
		}
	}
}

// Transitions returns the transitions of the given devices in the last day. The transitions of each device are in
// order. The caller owns the slice.
func (c *Core) Transitions(keys ...model.Key) (all []Transition) {
	for _, k := range keys {
		for _, t := range c.peek(k).history {
			all = append(all, Transition{
				k, time.UnixMilli(t.at).UTC(), t.phase, t.reason, t.other.Value(), int(t.repeats),
			})
		}
	}
	return all
}
