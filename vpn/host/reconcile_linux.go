package host

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"time"

	"github.com/vishvananda/netlink"
	"go4.org/netipx"
	"golang.org/x/sys/unix"

	"gatemesh/internal/loop"
	"gatemesh/vpn/conntrack"
	"gatemesh/vpn/host/nft"
)

// reconcile makes the host match the plan, writing only what differs. It returns the parts that it has repaired, and
// the first error of a part that is not optional. h.mu must be held.
func (h *Host) reconcile() (repaired []Part, err error) {
	s, p, linkChanged, err := h.prepare()
	if err != nil {
		return nil, err
	}
	s, p = h.revertUnneeded(s, p)
	last := h.result
	failures := map[Part]error{}
	note := func(part Part, repair bool, failure error) {
		if failure != nil {
			failures[part] = failure
		} else if repair {
			repaired = append(repaired, part)
		}
		if !slices.Contains(p.Optional, part) {
			if err == nil {
				err = failure
			}
		}
	}
	note(PartInterface, linkChanged, nil)
	h.setGuarded(s, p, note)
	withdrawn := p.RoutesNeed != "" && !h.routesAreSafe(p, failures)
	if withdrawn {
		p.Routes = nil
	}
	added, failure := h.setAddresses(s, p.Addresses, last.Plan.Addresses)
	note(PartAddresses, added, failure)
	if added || !slices.Equal(p.Addresses, last.Plan.Addresses) { // routes come and go with addresses
		if n, failure := ReadNetwork(h.watched...); failure == nil {
			s.Network = n
		}
	}
	failure = setPolicy(h.c.Rules, p, s) // before the main table gets a route that the policy rules go around
	note(PartPolicy, false, failure)     // these routes follow the host's own, so a change is no sign of damage
	added, failure = setRoutes(unix.RT_TABLE_MAIN, p, last.Plan, s)
	note(PartRoutes, added, failure)
	added, failure = setRoutes(unix.RT_TABLE_LOCAL, p, last.Plan, s)
	note(PartLocalRoutes, added, failure)
	if p.Firewall != nil {
		added, failure = p.Firewall.Open(nft.Port{Name: s.Interface, Index: s.Index})
		note(PartFirewall, added, failure)
	}
	h.result = Result{
		State:     s,
		Plan:      p,
		Changes:   h.record.Changes,
		Table:     h.table,
		Withdrawn: withdrawn,
		Errors:    failures,
		Fault:     last.Fault,
	}
	if err == nil && s.HasIPv6() && !last.State.HasIPv6() {
		repaired = nil // IPv6 was just enabled, so this is not a repair
	}
	return repaired, err
}

// prepare sets up the interface, and returns the state and the plan for the other parts.
func (h *Host) prepare() (s State, p Plan, changed bool, err error) {
	if s, err = h.readShared(); err != nil {
		return s, p, false, err
	}
	p = h.planner(s)
	incomplete := (s.Omitted.IPv4 || s.Omitted.IPv6) && !slices.Equal(p.Watched, h.watched)
	h.watched = p.Watched
	if changed, err = h.setLink(s, p); (!changed && !incomplete) || err != nil {
		return s, p, false, err
	}
	if s, err = h.readShared(); err != nil { // the MTU decides whether the interface has IPv6
		return s, p, false, err
	}
	return s, h.planner(s), changed, nil
}

// setLink keeps the interface up, with the right MTU and group.
func (h *Host) setLink(s State, p Plan) (changed bool, err error) {
	i := slices.IndexFunc(s.Links, func(l netlink.Link) bool { return l.Attrs().Index == h.index })
	if i < 0 {
		return false, fmt.Errorf("find interface %s: %w", s.Interface, unix.ENODEV)
	}
	link := s.Links[i]
	was := link.Attrs()
	mtu := cmp.Or(p.MTU, was.MTU)
	group := cmp.Or(p.Group, was.Group)
	if was.MTU == mtu && was.Group == group && was.Flags&net.FlagUp != 0 {
		return false, nil
	}
	// the kernel has disabled IPv6 and would re-enable it with a link-local address
	if p.NoLinkLocal && was.MTU < 1280 {
		if err := h.setDown(); err != nil {
			return false, err
		}
	}
	if err := netlink.LinkSetMTU(link, mtu); err != nil {
		return false, fmt.Errorf("set MTU of %s: %w", s.Interface, err)
	}
	if err := netlink.LinkSetGroup(link, int(group)); err != nil {
		return false, fmt.Errorf("set group of %s: %w", s.Interface, err)
	}
	if p.NoLinkLocal {
		// fails without IPv6 and in some containers; harmless
		_ = writeSysctl(LinkKey("ipv6", s.Interface, "addr_gen_mode"), "1")
	}
	if err := netlink.LinkSetUp(link); err != nil {
		return false, fmt.Errorf("set %s up: %w", s.Interface, err)
	}
	return true, nil
}

func (h *Host) link() netlink.Link {
	return &netlink.Device{LinkAttrs: netlink.LinkAttrs{Index: h.index, Name: h.c.Interface}}
}

func (h *Host) setDown() error {
	err := netlink.LinkSetDown(h.link())
	if err == nil || errors.Is(err, unix.ENODEV) { // ENODEV: the interface has been removed
		return nil
	}
	return fmt.Errorf("set %s down: %w", h.c.Interface, err)
}

// revertUnneeded restores the kernel settings that nobody needs any more, before the table loses the rules that limit
// them. If that fails, as with a read-only /proc/sys, it returns a state and a plan that keep these settings and their
// rules.
func (h *Host) revertUnneeded(s State, p Plan) (State, Plan) {
	err := revertChanges(s.planSysctls(p).revert)
	if err != nil && !h.unreverted {
		h.c.Log.Warn("cannot restore kernel settings that are no longer needed", "error", err)
	}
	h.unreverted = err != nil
	if err == nil {
		return s, p
	}
	s.shared = s.changes
	return s, h.planner(s)
}

// setGuarded applies the table and the kernel settings. The table's rules limit what the settings permit. So the
// settings are written only after the record and the table.
func (h *Host) setGuarded(s State, p Plan, note func(Part, bool, error)) {
	sysctls := s.planSysctls(p)
	h.record.Changes = sysctls.hold
	h.record.Firewall = h.record.Firewall || p.Firewall != nil
	warned := h.written == nil
	if err := h.writeRecord(); err != nil && !warned { // a full disk must not lock devices out
		h.c.Log.Warn("cannot record the changes to the host: if this process is killed, they may stay", "error", err)
	}
	damaged, err := h.setTable(withSaved(p.Table, h.c.Table, sysctls.hold), p)
	if p.Guarded && damaged && (err != nil || h.result.Fault != nil) {
		s.changes = sysctls.hold
		s.shared = nil
		if failure := revertChanges(s.planSysctls(Plan{Lasting: p.Lasting}).revert); err == nil {
			err = failure
		}
		note(PartTable, true, err)
		return
	}
	note(PartTable, damaged, err)
	if err != nil {
		return
	}
	undone := func(c Change) bool { return h.result.Plan.Sysctls[c.Key] == c.New }
	note(PartSysctls, slices.ContainsFunc(sysctls.set, undone), applyChanges(sysctls.set))
}

// setTable writes the table unless it is in place. damaged is true if another program has altered the table since the
// last call.
func (h *Host) setTable(t nft.Table, p Plan) (damaged bool, err error) {
	first := h.table.Name == ""
	if !t.InPlace() {
		damaged = !first && !h.table.InPlace()
		if damaged {
			h.translated = nil
		}
		if err := t.Install(); err != nil {
			return damaged, err
		}
		h.deleteUntranslated(p.Translated)
	}
	if first {
		for _, name := range append(h.obsolete, p.Lasting.Table.Name) {
			if err := nft.Remove(name); err != nil {
				return damaged, err
			}
		}
	}
	h.table = t
	h.obsolete = nil
	return damaged, nil
}

// routesAreSafe reports whether the condition of Plan.RoutesNeed holds. An earlier version of the table is enough.
func (h *Host) routesAreSafe(p Plan, failures map[Part]error) bool {
	value, _ := ReadSysctl(p.RoutesNeed)
	return value == p.Sysctls[p.RoutesNeed] && (failures[PartTable] == nil || (h.table.Name != "" && h.table.InPlace()))
}

// deleteUntranslated deletes the conntrack entries of flows that began before the table translated their source. These
// flows would stay untranslated and never get a reply.
func (h *Host) deleteUntranslated(sources []netip.Prefix) {
	flows := untranslated{all: sources}
	for _, p := range sources {
		if !slices.Contains(h.translated, p) {
			flows.fresh = append(flows.fresh, p)
		}
	}
	h.translated = sources
	if len(flows.fresh) == 0 {
		return
	}
	for _, family := range []netlink.InetFamily{netlink.FAMILY_V4, netlink.FAMILY_V6} {
		if _, err := netlink.ConntrackDeleteFilters(netlink.ConntrackTable, family, flows); err != nil {
			h.c.Log.Debug("cannot delete conntrack entries that were created without NAT", "error", err)
		}
	}
}

// untranslated is a conntrack filter that matches flows without NAT. The flow's source must be in one of the prefixes
// in the field "fresh", and its destination must be outside all prefixes in the field "all". A flow with the
// label [conntrack.Translated] began with the table, and so lacks NAT on purpose.
type untranslated struct{ all, fresh []netip.Prefix }

// MatchConntrackFlow implements netlink.CustomConntrackFilter.
func (u untranslated) MatchConntrackFlow(f *netlink.ConntrackFlow) bool {
	within := func(prefixes []netip.Prefix, ip net.IP) bool {
		a, _ := netipx.FromStdIP(ip)
		return slices.ContainsFunc(prefixes, func(p netip.Prefix) bool { return p.Contains(a) })
	}
	return within(u.fresh, f.Forward.SrcIP) && !within(u.all, f.Forward.DstIP) && !conntrack.Translated.In(f.Labels) &&
		f.Reverse.DstIP.Equal(f.Forward.SrcIP) && f.Reverse.SrcIP.Equal(f.Forward.DstIP)
}

// Run repairs the plan when other programs change the host, until ctx is done or h is closed. It sleeps until the
// kernel reports a change, and calls checked after each check. It must not run concurrently with itself.
func (h *Host) Run(ctx context.Context, checked func()) {
	for {
		pause, open := h.Check()
		if !open {
			return
		}
		checked()
		next := time.Now().Add(pause)
		if !loop.Wait(ctx, h.changed, nil) || loop.Sleep(ctx, max(settleTime, time.Until(next))) != nil {
			return
		}
	}
}

// Check is one round of Run. It returns the minimum pause before the next round. open is false after Close.
func (h *Host) Check() (pause time.Duration, open bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.closed || h.planner == nil {
		return 0, !h.closed
	}
	begin := time.Now()
	repaired, err := h.reconcile()
	pause, shouldLog := h.repairs.add(begin, repaired, err)
	h.result.Fault = h.repairs.fault
	if err != nil || h.result.Fault != nil {
		loop.Wake(h.changed)
	}
	if shouldLog {
		h.c.Log.Warn("another program changed the host's network configuration; it has been restored",
			"parts", repaired)
	}
	if len(repaired) == 0 {
		pause = max(pause, min(5*time.Since(begin), maxCheckPause))
	}
	return pause, true
}

const (
	settleTime    = 30 * time.Millisecond  // debounce delay: host changes come in bursts
	maxCheckPause = 400 * time.Millisecond // maximum pause after a slow check
	retryPause    = 150 * time.Millisecond // pause after a failed attempt
	faultPause    = 2 * time.Second        // pause between attempts during a fault
	failureLimit  = 3                      // consecutive failures that count as a fault
	streakLimit   = 6                      // consecutive repairs of one part that count as a fault
	streakGap     = 1500 * time.Millisecond
)

// repairs tracks attempts to repair the host setup and detects faults. A fault means that the kernel keeps rejecting
// the repairs, or that another program keeps undoing them.
type repairs struct {
	fault    error
	failures int // number of consecutive failed attempts
	parts    map[Part]repair
}

type repair struct {
	last, logged time.Time
	streak       int // consecutive repairs; reset by a pause longer than streakGap, except during a fault
}

// add records a result of reconcile. It returns the pause before the next attempt, and whether the caller should log
// the repair. Each part is logged at most once a minute.
func (r *repairs) add(now time.Time, changed []Part, err error) (pause time.Duration, shouldLog bool) {
	if r.parts == nil {
		r.parts = make(map[Part]repair)
	}
	var contention error
	for _, name := range changed {
		p := r.parts[name]
		if now.Sub(p.last) > streakGap && r.fault == nil {
			p.streak = 0
		}
		p.streak++
		if p.streak >= streakLimit {
			contention = fmt.Errorf("another program keeps changing the %s", name)
		}
		if now.Sub(p.logged) >= time.Minute {
			p.logged = now
			shouldLog = true
		}
		p.last = now
		r.parts[name] = p
	}
	r.failures++
	if err == nil {
		r.failures = 0
	} else if r.failures < failureLimit && r.fault == nil && contention == nil {
		return retryPause, shouldLog
	}
	r.fault = contention
	if r.fault == nil {
		r.fault = err
	}
	if r.fault != nil {
		return faultPause, shouldLog
	}
	return 0, shouldLog
}
