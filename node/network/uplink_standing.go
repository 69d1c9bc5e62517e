package network

import (
	"slices"
	"time"

	"gatemesh/node/api"
)

const (
	uplinkInterval = 500 * time.Millisecond // between two probes; also the time for an answer
	uplinkMisses   = 3                      // in a row, with which the probe fails

	// witnessFor is how long another gateway must have been answered while this one was not. A fault that comes to all of them
	// within that time moves nobody.
	witnessFor = 900 * time.Millisecond
	// recoverFor is how long a probe that has failed must be answered to count again. A host that comes back to all gateways
	// within that time moves nobody.
	recoverFor = 10 * time.Second

	maxHold    = 32 * recoverFor
	holdMemory = 10 * time.Minute // after a return, in which leaving again doubles the hold
)

// uplinkHistory is what the probes of one gateway have shown. It has no clock; its times are those at which probes began.
//
//	           an answer              uplinkMisses             an answer
//	unknown ─────────────► answered ──────────────► failing ─────────────► recovering
//	   │                      ▲                      ▲   ▲  uplinkMisses     │  │
//	   └──────────────────────│──────────────────────┘   └───────────────────┘  │
//	        uplinkMisses      └─────────────────────────────────────────────────┘ recoverFor
type uplinkHistory struct {
	state       string    // api.ProbeUnknown and so on; "": there is no probe
	misses      int       // in a row
	first, last time.Time // of the answers in a row, or of the misses
	back        time.Time // the first answer after it has failed; zero: it never has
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

// answeredFor reports whether the probe has not failed for so long.
func (h uplinkHistory) answeredFor(d time.Duration) bool {
	return h.state != api.ProbeFailing && h.misses == 0 && !h.last.IsZero() && h.last.Sub(h.back) >= d
}

// witness is another gateway that is alive.
type witness struct {
	takes, full bool      // devices
	state       string    // of its probe; "": it has none
	first, last time.Time // of its answers in a row, by this gateway's clock; zero: its last probe was missed
}

func (w witness) well() bool { return w.takes && w.state == api.ProbeAnswered }

// saw reports whether the witness was answered while the probes of h were missed.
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

// uplinkStanding is whether a gateway leaves its devices to others because of its probe.
type uplinkStanding struct {
	away     bool
	hold     time.Duration // for which its probe must be answered before it returns
	returned time.Time     // zero: never
}

// next has a gateway leave only if the fault is its own, and stay away only while another can do better.
func (s uplinkStanding) next(own uplinkHistory, others []witness, now time.Time) uplinkStanding {
	relieves := func(w witness) bool { return w.well() && !w.full && w.saw(own) }
	switch {
	case !s.away && own.state == api.ProbeFailing && slices.ContainsFunc(others, relieves):
		if now.Sub(s.returned) < holdMemory {
			return uplinkStanding{away: true, hold: min(2*s.hold, maxHold)}
		}
		return uplinkStanding{away: true, hold: recoverFor}
	case s.away && (own.answeredFor(s.hold) || !slices.ContainsFunc(others, witness.well)):
		return uplinkStanding{hold: s.hold, returned: now}
	}
	return s
}
