package rules

import (
	"maps"
	"net/netip"
	"slices"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/vpn/filter"
)

// While the store has only some parts of a change, its state mixes two configurations, and may allow what both deny. The
// engine then gets other rules than the stored ones:
//
//	the change   a flow passes if it is allowed
//	is running   without the change. So no connection ends in passing, and the last part switches all flows at once.
//	has stopped  both with and without the change. So all that the stored state denies is denied.
//
// The filter knows devices only by their addresses. So an address that the change has given to another device has no flows
// in either case.

// earlierRules are the rules without some unfinished changes.
type earlierRules struct {
	view     *cluster.UndoView
	compiled *Compiled
	pending  *State // has been read, but not compiled; nil: compiled is up to date
}

// heldBack is what the Enforcer keeps while there are unfinished changes. It is zero otherwise.
type heldBack struct {
	withoutAll *earlierRules
	// withoutRunning has the stopped changes. It is nil unless some changes have stopped and others are running.
	withoutRunning *earlierRules
	allStopped     bool

	closed      []netip.Prefix // see [cluster.UndoView.Reassigned]
	closedUntil time.Time
}

// each returns the earlier rules that h has.
func (h *heldBack) each() []*earlierRules {
	return slices.DeleteFunc([]*earlierRules{h.withoutAll, h.withoutRunning}, func(e *earlierRules) bool { return e == nil })
}

// readHeldBack returns the successor of r.held, and whether it may allow other flows. The argument "stale" says what has
// changed since r.current was read. The caller holds r.updating, within [cluster.Store.Steady].
func (r *Enforcer) readHeldBack(stale staleRules) (next heldBack, differs bool, err error) {
	all, err := r.cfg.Store.UnfinishedChanges()
	if err != nil || len(all) == 0 {
		return next, r.held.withoutAll != nil, err
	}

	running := slices.DeleteFunc(slices.Clone(all), func(c cluster.UnfinishedChange) bool { return c.Stopped })
	next.allStopped = len(running) == 0
	next.withoutAll = r.rulesWithout(all, stale)
	if len(running) > 0 && len(running) < len(all) {
		next.withoutRunning = r.rulesWithout(running, stale)
	}

	now := r.cfg.Now()
	differs = next.allStopped != r.held.allStopped || !slices.Equal(next.each(), r.held.each()) ||
		(!r.held.closedUntil.IsZero() && !now.Before(r.held.closedUntil))
	for _, e := range next.each() {
		changed, err := r.readEarlier(e, stale)
		if err != nil {
			return next, false, err
		}
		differs = differs || changed
	}

	if !differs {
		return r.held, false, nil
	}
	for _, e := range next.each() {
		next.close(e.view.Reassigned(now, r.cfg.ActiveRouter))
	}
	return next, true, nil
}

func (h *heldBack) close(addresses []netip.Prefix, until time.Time) {
	h.closed = append(h.closed, addresses...)
	if h.closedUntil.IsZero() || (!until.IsZero() && until.Before(h.closedUntil)) {
		h.closedUntil = until
	}
}

// rulesWithout returns the earlier rules that leave out some changes. New ones begin as the current rules, and their view
// then reports all in which they differ.
func (r *Enforcer) rulesWithout(changes []cluster.UnfinishedChange, stale staleRules) *earlierRules {
	for _, e := range r.held.each() {
		if e.view.IsWithout(changes) && !stale.all {
			return e
		}
	}
	return &earlierRules{view: r.cfg.Store.NewUndoView(changes), compiled: r.current}
}

// readEarlier reads what has changed for e, and reports whether its rules or its reassigned addresses may differ.
func (r *Enforcer) readEarlier(e *earlierRules, stale staleRules) (changed bool, err error) {
	store, written, err := e.view.Update()
	if err != nil {
		return false, err
	}

	stale.devices = maps.Clone(stale.devices)
	for _, ref := range written {
		stale.note(ref)
	}

	state, differs, err := r.sources(store).read(e.compiled, stale)
	if err != nil {
		return false, err
	}
	if differs {
		e.pending = &state
	}
	return differs || len(stale.devices) > 0 || stale.people, nil
}

// enforced returns the rules that the engine gets, given the stored ones.
func (h *heldBack) enforced(stored *Compiled) *Compiled {
	if h.withoutAll == nil {
		return stored
	}

	for _, e := range h.each() {
		if e.pending != nil {
			e.compiled, e.pending = e.compiled.Recompile(*e.pending), nil
		}
	}

	var withStopped *filter.Filter
	switch {
	case h.allStopped:
		withStopped = stored.filter
	case h.withoutRunning != nil:
		withStopped = h.withoutRunning.compiled.filter
	}

	c := *h.withoutAll.compiled
	c.filter = c.filter.Within(withStopped, h.closed)
	c.holdsBack = true
	return &c
}

// AsEnforced returns rules whose [Compiled.Test] gives the engine's verdicts. They differ from those of c, which must come
// from Current, only while a change is unfinished.
func (r *Enforcer) AsEnforced(c *Compiled) *Compiled {
	latest := r.Latest()
	if !latest.holdsBack {
		return c
	}

	tested := *c
	tested.enforced = latest.filter
	return &tested
}

// explain returns the decision about a new flow. Its reason is filter.ByBound if an unfinished change overrides c.
func (c *Compiled) explain(from, to netip.Addr, port model.Ports) filter.Decision {
	protocol := protocolNumbers[port.Protocol]
	d := c.filter.Explain(from, to, protocol, port.First)
	if c.enforced == nil {
		return d
	}

	is := c.enforced.Explain(from, to, protocol, port.First)
	if is.Allowed == d.Allowed && is.Locked == d.Locked {
		return d
	}
	return filter.Decision{Allowed: is.Allowed, Locked: is.Locked, Reason: filter.ByBound}
}
