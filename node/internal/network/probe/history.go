package probe

import (
	"time"

	"gatemesh/node/internal/peers"
)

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
