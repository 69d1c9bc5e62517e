package cluster

import (
	"net/netip"
	"slices"

	"go4.org/netipx"
)

// Ranges is a sorted list of the prefixes of the pool, networks and branches. An address belongs to the longest prefix that
// contains it. Routes, source checks and rules are built from [Ranges.Remaining], so they never see overlaps, and traffic for an
// unreachable inner range never falls back to the outer range.
type Ranges []netip.Prefix

// NewRanges returns the Ranges of the given prefixes. It adds the unroutable ranges, so that default routes exclude them.
func NewRanges(lists ...[]netip.Prefix) Ranges {
	all := slices.Concat(lists...)
	for _, r := range notForNetworks {
		all = append(all, r.prefix)
	}
	slices.SortFunc(all, netip.Prefix.Compare)
	return all
}

// Remaining returns the prefixes of one network or branch without the longer prefixes of all others.
func (r Ranges) Remaining(own []netip.Prefix) (remaining []netip.Prefix) {
	for _, p := range own {
		inner := filter(r.within(p), func(q netip.Prefix) bool { return !slices.Contains(own, q) })
		if len(inner) == 0 {
			remaining = append(remaining, p)
			continue
		}
		var b netipx.IPSetBuilder
		b.AddPrefix(p)
		for _, q := range inner {
			b.RemovePrefix(q)
		}
		set, _ := b.IPSet() // fails only for invalid prefixes, which are empty
		remaining = append(remaining, set.Prefixes()...)
	}
	return remaining
}

// within returns the prefixes that p covers.
func (r Ranges) within(p netip.Prefix) []netip.Prefix {
	first, _ := slices.BinarySearchFunc(r, p, netip.Prefix.Compare)
	end := first
	for end < len(r) && Covers(p, r[end]) {
		end++
	}
	return r[first:end]
}

// Covers reports whether outer has all addresses of inner.
func Covers(outer, inner netip.Prefix) bool {
	return outer.Bits() <= inner.Bits() && outer.Contains(inner.Addr())
}

// IsDefaultRoute reports whether a prefix is 0.0.0.0/0 or ::/0.
func IsDefaultRoute(p netip.Prefix) bool { return p.Bits() == 0 }
