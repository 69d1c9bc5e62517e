package routers

import (
	"math/bits"
	"time"

	"gatemesh/cluster/placement"
)

const (
	probeInterval = time.Second
	// idleInterval is the pause between the probes of a standby while the primary works. Standbys are often on metered
	// lines, and these probes decide no switch.
	idleInterval = 10 * time.Second
	missesToFail = 3

	// A router is lossy if at least lossyMisses of its last lossWindow probes got no reply, in at least lossyRuns separate runs.
	lossWindow  = 20
	lossyMisses = 6
	lossyRuns   = 3

	// confirmTime is how long a router must answer before it replaces a router that does not. When a dead probe target
	// returns, the active router gets its first reply within this time, even if it must repeat an ARP request.
	confirmTime = 2 * time.Second
	// absenceTime is how long no live gateway must serve a router before the other router replaces it. It outlasts the
	// failover, drain or restart of a gateway.
	absenceTime = 5 * time.Second
	// longAbsenceTime replaces absenceTime while the probe target is dead. It outlasts a device's own reconnection.
	longAbsenceTime = 30 * time.Second

	// holdDown is how long a primary must answer before it replaces a working standby. Each return doubles it.
	holdDown   = time.Minute
	maxReturns = 6
	// stableTime is how long an active primary must answer before its returns are forgotten.
	stableTime = time.Hour
	// independenceTime is how long both routers must answer to show that they do not run VRRP.
	independenceTime = time.Minute
)

// Reason says why a router has become active.
type Reason string

// The reasons for a switch. Each continues a sentence about the router that was active before.
const (
	OtherFails  Reason = "does not answer the probes"
	OtherLossy  Reason = "keeps losing probes"
	OtherAbsent Reason = "is not connected"
	Overruled   Reason = "was chosen by a gateway that had lost the working primary"
	HeldDown    Reason = "is the standby, and the primary works again"
)

// observation is what a gateway knows about a router that it serves, and about the other router of the branch.
type observation struct {
	now        time.Time
	isPrimary  bool
	own, other placement.Router
	replied    bool // a probe through the own router was answered since the last observation
	silent     bool // the own router has not been heard for a long time
	// no live gateway serves the other router, or the other router is silent
	otherAbsent bool
}

// isActive reports whether the own router is the active router.
func (o observation) isActive() bool {
	return o.own.Term > o.other.Term || (o.own.Term == o.other.Term && o.isPrimary)
}

// isIdle reports whether the own router is a standby that is not needed.
func (o observation) isIdle() bool {
	return !o.isPrimary && !o.isActive() && !o.otherAbsent && o.other.Probe != placement.ProbeFailing && !o.other.Lossy
}

// decision is what a gateway does after an observation.
type decision struct {
	state    placement.Router // to be recorded for the own router
	probe    bool             // send a probe through the own router
	switched Reason           // why the own router has just become active; "": it has not
}

// progress is what a gateway remembers between the observations of one router. The zero value is the start. It is not
// passed on at a takeover, so a takeover restarts every wait, and can only delay a switch.
type progress struct {
	idle       bool // see observation.isIdle
	probed     time.Time
	unanswered int    // probes since the last reply
	missed     uint32 // a bit for each of the last lossWindow probes that got no reply; the lowest is the latest

	// Each time is zero while its condition does not hold.
	answeringSince time.Time
	steadySince    time.Time // it answers, and is not lossy
	betterSince    time.Time // it has missed no probe in the window, and the other router is lossy
	bothSince      time.Time // both routers answer
	absentSince    time.Time // of the other router
	presentSince   time.Time // of the other router
	raised         bool      // the term was raised during this absence

	overruled time.Time // when the primary last took the branch back for the reason Overruled

	wasActive   bool   // at the last observation
	otherTerm   uint32 // at the last observation
	otherFailed bool   // at the last observation
}

// next returns what follows from an observation. Observations must come more often than probeInterval.
func (p progress) next(o observation) (progress, decision) {
	otherFails := o.other.Probe == placement.ProbeFailing
	lossesGrow := !o.isActive() && o.other.Lossy && otherFails && !p.otherFailed
	if (p.idle && !o.isIdle()) || lossesGrow { // only new replies justify a switch
		p.answeringSince = time.Time{}
		p.probed = time.Time{}
	}
	p.idle = o.isIdle()
	p.otherFailed = otherFails
	d := decision{state: o.own}
	p, d.state.Probe, d.probe = p.countProbes(o)
	d.state.Lossy = p.isLossy()

	answers := !p.answeringSince.IsZero()
	p.steadySince = since(p.steadySince, answers && !d.state.Lossy, o.now)
	p.betterSince = since(p.betterSince, answers && p.missed == 0 && o.other.Lossy, o.now)
	p.bothSince = since(p.bothSince, answers && !o.otherAbsent && o.other.Probe == placement.ProbeAnswered, o.now)
	if o.other.Term != p.otherTerm { // a gateway serves the other router, and a third gateway has passed its row on
		p.absentSince = time.Time{}
	}
	p.otherTerm = o.other.Term
	p.absentSince = since(p.absentSince, o.otherAbsent, o.now)
	p.presentSince = since(p.presentSince, !o.otherAbsent, o.now)
	p.raised = p.raised && o.otherAbsent
	if lasted(p.bothSince, independenceTime, o.now) {
		d.state.Independent = true
	}
	if o.isActive() && lasted(p.answeringSince, stableTime, o.now) {
		d.state.Returns = 0
	}

	reason := p.reasonToRaise(o)
	p.wasActive = o.isActive()
	if reason == "" {
		return p, d
	}
	d.state.Term = max(o.own.Term, o.other.Term) + 1
	p.raised = o.otherAbsent
	if !o.isActive() {
		d.switched = reason
	}
	if reason == Overruled {
		p.overruled = o.now
	}
	if reason == HeldDown {
		d.state.Returns = min(o.own.Returns, maxReturns-1) + 1
	}
	return p, d
}

// countProbes returns the result of the probes so far, and whether the next probe is due.
func (p progress) countProbes(o observation) (_ progress, result placement.ProbeResult, due bool) {
	result = o.own.Probe
	if o.replied {
		result = placement.ProbeAnswered
		p.unanswered = 0
		p.answeringSince = since(p.answeringSince, true, o.now)
	}
	interval := probeInterval
	if p.idle {
		interval = idleInterval
	}
	if o.now.Sub(p.probed) < interval {
		return p, result, false
	}
	if p.unanswered >= missesToFail {
		result = placement.ProbeFailing
		p.answeringSince = time.Time{}
	}
	p.missed = (p.missed<<1 | uint32(min(p.unanswered, 1))) % (1 << lossWindow)
	p.unanswered = min(p.unanswered+1, missesToFail)
	p.probed = o.now
	return p, result, true
}

func (p progress) isLossy() bool {
	runs := bits.OnesCount32(p.missed &^ (p.missed << 1))
	return bits.OnesCount32(p.missed) >= lossyMisses && runs >= lossyRuns
}

// reasonToRaise returns why the own router's term must exceed the other router's now, or "".
//
// An active router, too, raises its term once when the other router is absent. In a split both gateways then choose the same
// term, so the primary is active when the split heals.
func (p progress) reasonToRaise(o observation) Reason {
	works := p.unanswered <= 1 && lasted(p.answeringSince, confirmTime, o.now)
	// A gateway that was offline returns with failed probes. Its router gets the time to answer the next probe.
	otherFails := o.other.Probe == placement.ProbeFailing && lasted(p.presentSince, confirmTime, o.now)
	switch {
	case o.isActive() && p.raised:
		return ""
	case works && lasted(p.absentSince, absenceTime, o.now):
		return OtherAbsent
	case o.isActive():
		return ""
	case works && p.isOverruled(o):
		return Overruled
	case works && otherFails:
		return OtherFails
	// Losses that the probe target has caused are out of the other router's window by then.
	case works && lasted(p.betterSince, lossWindow*probeInterval, o.now):
		return OtherLossy
	case !o.silent && lasted(p.absentSince, longAbsenceTime, o.now):
		return OtherAbsent
	case o.isPrimary && works && lasted(p.steadySince, holdDown<<min(o.own.Returns, maxReturns), o.now):
		return HeldDown
	}
	return ""
}

// isOverruled reports whether a primary has just lost the branch although it has been working here. That happens when a split
// heals in which the other side had a stale session with the primary, and saw its probes fail. It counts once in holdDown, so
// that two gateways that go on disagreeing do not take turns.
func (p progress) isOverruled(o observation) bool {
	if !o.isPrimary || !p.wasActive || !lasted(p.steadySince, confirmTime, o.now) {
		return false
	}
	return p.overruled.IsZero() || lasted(p.overruled, holdDown, o.now)
}

// since returns the time since which a condition holds, given that time at the last observation. It is zero if the condition
// does not hold.
func since(before time.Time, holds bool, now time.Time) time.Time {
	switch {
	case !holds:
		return time.Time{}
	case before.IsZero():
		return now
	}
	return before
}

// lasted reports whether a condition has held for at least d.
func lasted(since time.Time, d time.Duration, now time.Time) bool {
	return !since.IsZero() && now.Sub(since) >= d
}
