package filter

import (
	"net/netip"

	"gatemesh/internal/prefixmap"
)

// A bound takes flows away from those that a filter's own policy allows.
type bound struct {
	other  *Filter       // must allow a flow too; nil allows all
	closed prefixmap.Set // addresses that have no flows
}

// Within returns a filter that allows a flow only if both f and other allow it, and neither end is in a closed prefix.
// The filter other may be nil. Methods that describe classes of addresses, such as IsDevice and PartyOf, answer as for f.
func (f *Filter) Within(other *Filter, closed []netip.Prefix) *Filter {
	next := *f
	next.memo = newMemo()
	next.bound = &bound{other: other}
	for _, p := range closed {
		next.bound.closed.Insert(p)
	}
	return &next
}

// closes reports whether one of the addresses has no flows. b may be nil.
func (b *bound) closes(src, dst netip.Addr) bool {
	return b != nil && (b.closed.Contains(src) || b.closed.Contains(dst))
}

// limit implements the bound for [Filter.decideBoth].
func (b *bound) limit(forth Decision, allowed directions, p *Packet, d Direction) (Decision, directions) {
	if b.closes(p.Src, p.Dst) {
		return stricter(forth, Decision{Reason: ByBound}), 0
	}
	if b.other == nil {
		return forth, allowed
	}

	otherForth, otherAllowed := b.other.decideBoth(p, d)
	return stricter(forth, otherForth), allowed & otherAllowed
}

// explain returns the decision of the bound alone.
func (b *bound) explain(src, dst netip.Addr, protocol uint8, dstPort uint16) Decision {
	if b.closes(src, dst) {
		return Decision{Reason: ByBound}
	}
	return b.other.Explain(src, dst, protocol, dstPort)
}

// stricter combines a filter's own decision with that of its bound. The result never refers to a rule of the bound.
func stricter(own, other Decision) Decision {
	switch {
	case other.Allowed || own.guarded():
		return own

	case other.guarded():
		return other

	case !own.Allowed && !own.Locked:
		return own

	case other.Locked:
		own.Allowed, own.Locked = false, true
		return own
	}
	return Decision{Reason: ByBound}
}
