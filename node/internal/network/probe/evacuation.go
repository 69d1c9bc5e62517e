package probe

import (
	"cmp"
	"log/slog"
	"slices"
	"sync"
	"time"

	"gatemesh/node/internal/peers"
)

const (
	// witnessFor is how long two things must hold together before this gateway evacuates its devices: its own probes
	// fail, and another gateway's probes succeed. A fault that spreads to all gateways within this time therefore moves
	// no devices.
	witnessFor = 900 * time.Millisecond
	// recoverFor is how long a probe must succeed after a failure before the gateway counts as healthy again. When a
	// target comes back, the gateways may notice at different times. No devices move as long as all of them notice
	// within recoverFor.
	recoverFor = 10 * time.Second

	maxHold    = 32 * recoverFor
	holdMemory = 10 * time.Minute // the hold time doubles if a new evacuation starts this soon after the last one ended
)

// cause is a kind of probe whose failure can start an evacuation.
type cause int

const (
	byUplink cause = iota
	byPaths
	causes // the number of causes
)

// Evacuation decides whether this gateway leaves its devices to other gateways. It does so while the probes of [Uplink]
// or [Paths] fail here and succeed at another gateway.
type Evacuation struct {
	away func(why string)
	log  *slog.Logger

	mu      sync.Mutex // guards the fields below, and serializes calls of away
	states  [causes]evacuationState
	reasons [causes]string // "" unless the state is away
}

// NewEvacuation returns an Evacuation that calls away with the reason for moving the devices, and with "" when no
// reason is left. away must not block.
func NewEvacuation(away func(why string), log *slog.Logger) *Evacuation {
	return &Evacuation{away: away, log: log}
}

// state returns the state of one cause.
func (e *Evacuation) state(c cause) evacuationState {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.states[c]
}

// decide starts or ends the evacuation for one cause, and reports whether that cause now keeps the devices away. why
// describes the failure.
func (e *Evacuation) decide(c cause, own History, others []witness, why string) (away bool) {
	e.mu.Lock()
	defer e.mu.Unlock()
	was := e.states[c]
	is := was.next(own, others, time.Now())
	e.states[c] = is
	switch {
	case is.away && !was.away:
		e.reasons[c] = why
		e.away(cmp.Or(e.reasons[:]...))
		e.log.Error("probes fail; devices move to other gateways", "problem", why, "hold", is.hold)
	case was.away && !is.away:
		e.reasons[c] = ""
		e.away(cmp.Or(e.reasons[:]...))
		e.log.Info("serving devices again", "probes", own.State)
	}
	return is.away
}

// forgetFailures resets the hold time of a cause.
func (e *Evacuation) forgetFailures(c cause) {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.states[c] = evacuationState{away: e.states[c].away, hold: recoverFor}
}

// witness is the probe state of another live gateway.
type witness struct {
	takes, full bool // whether the gateway accepts devices, and whether it is at capacity
	state       peers.ProbeState
	first, last time.Time // bounds of its current run of answers, by this gateway's clock; zero: its last probe failed
}

// witnessOf returns the witness for one of the probes in g's report.
func witnessOf(g peers.Gateway, p peers.Probe) witness {
	w := witness{takes: g.Takes(), full: g.Report.Full, state: p.State}
	if !p.Missed {
		made := g.Reported.Add(-g.RTT / 2)
		w.first = made.Add(-time.Duration(p.First) * time.Millisecond)
		w.last = made.Add(-time.Duration(p.Last) * time.Millisecond)
	}
	return w
}

func (w witness) well() bool { return w.takes && w.state == peers.ProbeAnswered }

// saw reports whether the witness's current run of answers overlaps the run of misses in h by at least witnessFor.
func (w witness) saw(h History) bool {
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
	returned time.Time     // when the last evacuation ended; zero if there was none
}

// next returns the next evacuation state. A gateway evacuates only if another gateway's probe succeeds while its own
// probe fails. It stays evacuated only while another gateway is healthy.
func (s evacuationState) next(own History, others []witness, now time.Time) evacuationState {
	relieves := func(w witness) bool { return w.well() && !w.full && w.saw(own) }
	switch {
	case !s.away && own.State == peers.ProbeFailing && slices.ContainsFunc(others, relieves):
		if now.Sub(s.returned) < holdMemory {
			return evacuationState{away: true, hold: min(2*s.hold, maxHold)}
		}
		return evacuationState{away: true, hold: recoverFor}
	case s.away && (own.answeredFor(s.hold) || !slices.ContainsFunc(others, witness.well)):
		return evacuationState{hold: s.hold, returned: now}
	}
	return s
}
