package prefixmap

import (
	"maps"
	"net/netip"
	"testing"

	"pgregory.net/rapid"

	"gatemesh/internal/testenv/seeded"
)

// prefixes draws from a few dozen addresses of each family, so that many prefixes overlap.
var prefixes = rapid.Custom(func(t *rapid.T) netip.Prefix {
	host := rapid.ByteMax(31).Draw(t, "host")
	a := netip.AddrFrom4([4]byte{10, 0, 0, host})
	if rapid.Bool().Draw(t, "IPv6") {
		a = netip.AddrFrom16([16]byte{0: 0xfd, 15: host})
	}
	return netip.PrefixFrom(a, a.BitLen()-rapid.IntRange(0, 9).Draw(t, "host bits")).Masked()
})

func covers(outer, inner netip.Prefix) bool {
	return outer.Bits() <= inner.Bits() && outer.Overlaps(inner)
}

// longest returns the value of the longest prefix that covers p.
func longest(all map[netip.Prefix]int, p netip.Prefix) (value int, found bool) {
	bits := -1
	for q, v := range all {
		if covers(q, p) && q.Bits() > bits {
			value = v
			bits = q.Bits()
		}
	}
	return value, bits >= 0
}

func TestAgreesWithLinearSearch(t *testing.T) {
	seeded.Check(t, func(t *rapid.T) {
		var m Map[int]
		var s Set
		model := map[netip.Prefix]int{}
		for i, p := range rapid.SliceOf(prefixes).Draw(t, "content") {
			m.Insert(p, i)
			s.Insert(p)
			model[p] = i
		}
		p := prefixes.Draw(t, "asked")

		want, found := model[p]
		if got, ok := m.Get(p); got != want || ok != found {
			t.Errorf("Get(%v) = %d, %t, want %d, %t", p, got, ok, want, found)
		}
		want, found = longest(model, p)
		if got, ok := m.LookupPrefix(p); got != want || ok != found {
			t.Errorf("LookupPrefix(%v) = %d, %t, want %d, %t", p, got, ok, want, found)
		}
		if got := s.Covers(p); got != found {
			t.Errorf("Covers(%v) = %t, want %t", p, got, found)
		}
		subnets := maps.Clone(model)
		maps.DeleteFunc(subnets, func(q netip.Prefix, _ int) bool { return !covers(p, q) })
		if got := maps.Collect(m.Subnets(p)); !maps.Equal(got, subnets) {
			t.Errorf("Subnets(%v) = %v, want %v", p, got, subnets)
		}
		if want := found || len(subnets) > 0; s.Overlaps(p) != want {
			t.Errorf("Overlaps(%v) = %t, want %t", p, !want, want)
		}
		a := p.Addr()
		want, found = longest(model, netip.PrefixFrom(a, a.BitLen()))
		if got, ok := m.Lookup(a); got != want || ok != found {
			t.Errorf("Lookup(%v) = %d, %t, want %d, %t", a, got, ok, want, found)
		}
		if got := s.Contains(a); got != found {
			t.Errorf("Contains(%v) = %t, want %t", a, got, found)
		}
	})
}

func TestWithLeavesTheOriginal(t *testing.T) {
	p := netip.MustParsePrefix("10.0.0.0/8")
	zero := new(Map[int])
	one := zero.With(p, 1)
	two := one.With(p, 2)
	for i, m := range []*Map[int]{zero, one, two} {
		if _, ok := m.Without(p).Get(p); ok {
			t.Errorf("map %d has the prefix after Without", i)
		}
		if got, _ := m.Get(p); got != i {
			t.Errorf("map %d: Get(%v) = %d, want %d", i, p, got, i)
		}
	}
}
