package network

import (
	"slices"
	"time"

	"gatemesh/node/api"
)

const (
	uplinkInterval = 500 * time.Millisecond // between probes; also the probe timeout
	uplinkMisses   = 3                      // consecutive misses after which the probe is failing

	// witnessFor is how long another gateway's probes must succeed while this gateway's probes fail. A fault that hits all
	// gateways within this time moves no devices.
	witnessFor = 900 * time.Millisecond
	// recoverFor is how long a failed probe must succeed before it counts as healthy. A target that returns to all gateways
	// within this time moves no devices.
	recoverFor = 10 * time.Second

	maxHold    = 32 * recoverFor
	holdMemory = 10 * time.Minute // another evacuation within this time after a return doubles the hold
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
	misses      int       // consecutive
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

// answeredFor reports whether the probe succeeds and has not been failing for at least d.
func (h uplinkHistory) answeredFor(d time.Duration) bool {
	return h.state != api.ProbeFailing && h.misses == 0 && !h.last.IsZero() && h.last.Sub(h.back) >= d
}

// witness is the probe state of another live gateway.
type witness struct {
	takes, full bool      // it accepts devices; it is at capacity
	state       string    // of its probe; "": it has none
	first, last time.Time // bounds of its current run of answers, by this gateway's clock; zero: its last probe failed
}

func (w witness) well() bool { return w.takes && w.state == api.ProbeAnswered }

// saw reports whether the witness's probes succeeded for at least witnessFor while the probes of h failed.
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
	returned time.Time     // zero: never
}

// next returns the following state. A gateway evacuates only if the fault is its own, and stays evacuated only while another
// gateway is healthy.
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
