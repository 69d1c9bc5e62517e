package core

import (
	"slices"
	"time"
	"unique"

	"gatemesh/cluster"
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

	OwnerDown
	OwnerDrains
	OwnerSpreads
	OwnerReturned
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
)

// reasons explains each Reason to an administrator. "GATEWAY" stands for the other gateway of a transition.
var reasons = [...]string{
	Connected:          "the device connected",
	Responded:          "the device answered a handshake",
	Followed:           "the device was heard under the copied keys",
	Expired:            "the keys expired, or the handshake failed",
	Revoked:            "the device was removed, disabled or has expired",
	ClaimedElsewhere:   "GATEWAY claimed the device",
	ConfirmedElsewhere: "GATEWAY heard the device",
	GivenBack:          "the other gateway gave the device back",
	StillHeard:         "the device kept sending here",
	DroppedByBoth:      "two gateways dropped the device at once",
	OnlyProxy:          "this gateway is faulty, and only proxies for GATEWAY",

	OwnerDown:     "GATEWAY is down",
	OwnerDrains:   "GATEWAY is draining",
	OwnerSpreads:  "GATEWAY moved the device here",
	OwnerReturned: "GATEWAY is back",
	UnusableCopy:  "the copied keys were unusable",
	NoAnswer:      "the device did not answer after the takeover",
	CutOff:        "this gateway is cut off, and leaves the device to the others",

	Evacuation:       "this gateway is draining to GATEWAY",
	LeavesProxy:      "the device's proxy is of no more use, so GATEWAY gets the device",
	LeavesStandby:    "this gateway is a standby, and GATEWAY has room",
	Preferred:        "the device prefers GATEWAY",
	Rebalanced:       "GATEWAY has fewer devices than its share",
	NotExportable:    "the session cannot be transferred during a handshake",
	TransferAccepted: "GATEWAY took the session",
	TransferRefused:  "GATEWAY did not take the session",
	SuccessorDown:    "GATEWAY went down during the transfer",

	WentSilent:     "handshake: the device is silent, and a gateway has failed",
	ForeignClaim:   "handshake: an unreachable gateway had claimed the device",
	ForeignKeys:    "handshake: the device uses keys of another gateway",
	TestsReceiving: "handshake: this gateway tests whether it can receive",
	TestsPeers:     "handshake: this gateway tests whether the absent gateways are dead",
	Rechecks:       "handshake: this gateway tests whether the device has stayed",
	TestEnded:      "the test of the absent gateways has ended",
	BalancerMoves:  "handshake: the load balancer is about to move the device",
	MovedAway:      "handshake: the device changed its address during the transfer",
	ProxyReturned:  "handshake: the device's proxy is back",
	HolderMoved:    "handshake: the virtual address has moved",
	AtBackupPeer:   "handshake: only the device's backup peers are heard",
	Unserved:       "handshake: no gateway serves the device, and it has an endpoint",
	Restarted:      "handshake: the device was connected before this gateway started",
	NewAddress:     "handshake: the device's host name has a new address",
	LastAddress:    "handshake: the device did not answer at the new address of its host name",
}

// String returns an explanation in which "GATEWAY" stands for [Transition.Other].
func (r Reason) String() string { return reasons[r] }

// MaxTransitions is the number of transitions that are kept for each device.
const MaxTransitions = 16

// Transition is a change of a device's phase at this gateway, or a handshake that this gateway has started.
type Transition struct {
	Device  cluster.Key
	Time    time.Time // by World.Wall, to the millisecond; of the last repetition
	Phase   Phase     // afterwards
	Reason  Reason
	Other   gateway.ID // the gateway that the reason refers to, or the proxy of a device that was heard; zero: none
	Repeats int        // how often the same happened before, in a row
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

// Transitions returns the transitions of the last day, of the given devices or, if none is given, of all devices. The transitions
// of each device are in order. The caller owns the slice.
func (c *Core) Transitions(keys ...cluster.Key) (all []Transition) {
	if len(keys) == 0 {
		keys = keysOf(c.all)
	}
	for _, k := range keys {
		for _, t := range c.peek(k).history {
			all = append(all, Transition{k, time.UnixMilli(t.at).UTC(), t.phase, t.reason, t.other.Value(), int(t.repeats)})
		}
	}
	return all
}
