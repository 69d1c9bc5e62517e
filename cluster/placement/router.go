package placement

import "gatemesh/cluster/model"

// Router is the state of one of the two routers of a branch, as the gateway that serves the router has recorded it. The
// zero value is the state of a new router, and of every other device. A device's state passes from row to row, so it
// outlasts a takeover. See docs/design/failover.md.
type Router struct {
	// Term orders the two routers: the router with the greater term is active, and the primary if the terms are equal.
	Term uint32 `cbor:"1,keyasint,omitempty"`
	// Pairing identifies the two routers and their roles. A state with another pairing is void.
	Pairing uint16      `cbor:"2,keyasint,omitempty"`
	Probe   ProbeResult `cbor:"3,keyasint,omitempty"`
	// Returns counts how often a primary has recently become active again beside a working standby.
	Returns uint8 `cbor:"4,keyasint,omitempty"`
	// Independent says that the router has answered probes for a while when the other router did, too. So the two do not
	// run VRRP, under which only the master answers.
	Independent bool `cbor:"5,keyasint,omitempty"`
	// Lossy says that the router's probes keep failing, each time too briefly for ProbeFailing.
	Lossy bool `cbor:"6,keyasint,omitempty"`
}

// ProbeResult says whether the LAN answers the probes that are sent through a router.
type ProbeResult uint8

// The results of probes.
const (
	ProbeUntested ProbeResult = iota
	ProbeAnswered
	ProbeFailing
)

// Router returns the state of a router in a pairing. If none is recorded, only the result's Pairing is set.
func (t *Table) Router(k model.Key, pairing uint16) Router {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.router(k, pairing)
}

// router returns the state in the serving row or, if that has none of the pairing, in the highest ranking row that has.
// Term and Independent only grow, and a former gateway may have raised them, so they come from all rows. t.mu is held.
func (t *Table) router(k model.Key, pairing uint16) Router {
	serving := t.serving(k)
	var best *row
	var term uint32
	var independent bool
	for r := range t.rowsOf(k) {
		if !r.hasRouter() || r.router().Pairing != pairing {
			continue
		}
		term = max(term, r.router().Term)
		independent = independent || r.router().Independent
		switch {
		case best == nil, r == serving:
			best = r
		case best == serving: // a row of an ended run can outrank it, but no longer changes
		case r.outranks(best):
			best = r
		}
	}
	if best == nil {
		return Router{Pairing: pairing}
	}
	state := best.router()
	state.Term = term
	state.Independent = independent
	return state
}

// pairing returns the pairing whose state passes to a device's next row, or 0 if no row has a state. t.mu is held.
func (t *Table) pairing(k model.Key) uint16 {
	if r := t.serving(k); r != nil && r.hasRouter() {
		return r.router().Pairing // only the serving gateway follows a change of the pairing
	}
	var best *row
	for r := range t.rowsOf(k) {
		if r.hasRouter() && (best == nil || r.outranks(best)) {
			best = r
		}
	}
	if best == nil {
		return 0
	}
	return best.router().Pairing
}

// SetRouter records the state of a router. It does nothing unless this gateway serves the device.
func (t *Table) SetRouter(k model.Key, state Router) {
	t.mu.Lock()
	defer t.mu.Unlock()
	r := t.serving(k)
	if r == nil || r.writer.node != t.self.node || r.router() == state {
		return
	}
	s := r.session()
	s.Router = state
	t.write(s)
	t.publish()
}
