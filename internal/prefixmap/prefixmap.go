// Package prefixmap provides longest-prefix-match tables that are cheap to compile.
//
// A [bart.Table] has hundreds of methods. The compiler instantiates all of them, for each value type, in every package
// that can reach the type, even through a private field. All tables of this package share one instantiation, which
// importers cannot reach. No other package may import bart.
package prefixmap

import (
	"iter"
	"net/netip"

	"github.com/gaissmai/bart"
)

// Map maps prefixes to values. Prefixes are stored without their host bits, and invalid prefixes are ignored. The zero
// value is an empty map. Concurrent reads are safe. V must not be an interface type.
type Map[V any] struct{ trie trie }

// Insert sets the value of p.
func (m *Map[V]) Insert(p netip.Prefix, v V) { m.trie.insert(p, v) }

// With returns a map in which p has the value v. It leaves m unchanged, so m may be read meanwhile. The maps share
// memory: Insert must not be called on either of them afterwards.
func (m *Map[V]) With(p netip.Prefix, v V) *Map[V] { return &Map[V]{m.trie.with(p, v)} }

// Without is like With, but removes p.
func (m *Map[V]) Without(p netip.Prefix) *Map[V] { return &Map[V]{m.trie.without(p)} }

// Get returns the value of exactly p, and whether there is one.
func (m *Map[V]) Get(p netip.Prefix) (V, bool) {
	v, ok := m.trie.get(p).(V)
	return v, ok
}

// Lookup returns the value of the longest prefix that contains a, and whether there is one.
func (m *Map[V]) Lookup(a netip.Addr) (V, bool) {
	v, ok := m.trie.lookup(a).(V)
	return v, ok
}

// LookupPrefix returns the value of the longest prefix that contains all of p, and whether there is one.
func (m *Map[V]) LookupPrefix(p netip.Prefix) (V, bool) {
	v, ok := m.trie.lookupPrefix(p).(V)
	return v, ok
}

// Subnets yields the prefixes that p contains, including p itself, with their values.
func (m *Map[V]) Subnets(p netip.Prefix) iter.Seq2[netip.Prefix, V] {
	return func(yield func(netip.Prefix, V) bool) {
		m.trie.subnets(p, func(subnet netip.Prefix, v any) bool { return yield(subnet, v.(V)) })
	}
}

// Set is a set of prefixes. The rules for a [Map] apply.
type Set struct{ trie trie }

// Insert adds p.
func (s *Set) Insert(p netip.Prefix) { s.trie.insert(p, struct{}{}) }

// Contains reports whether a prefix of the set contains a.
func (s *Set) Contains(a netip.Addr) bool { return s.trie.lookup(a) != nil }

// Covers reports whether a single prefix of the set contains all of p.
func (s *Set) Covers(p netip.Prefix) bool { return s.trie.lookupPrefix(p) != nil }

// Overlaps reports whether a prefix of the set has an address in common with p.
func (s *Set) Overlaps(p netip.Prefix) bool { return s.trie.overlaps(p) }

// trie hides the type of a bart.Table. Its methods are not inlined, because that would reveal the type to the importing
// package. They return nil for a missing value.
type trie struct {
	table any // *bart.Table[any]; nil: empty
}

// empty is never modified.
var empty bart.Table[any]

// tableOf is not a method, because importers instantiate the types in the signatures of all methods.
func tableOf(t trie) *bart.Table[any] {
	if table, ok := t.table.(*bart.Table[any]); ok {
		return table
	}
	return &empty
}

//go:noinline
func (t *trie) insert(p netip.Prefix, v any) {
	if t.table == nil {
		t.table = new(bart.Table[any])
	}
	tableOf(*t).Insert(p, v)
}

//go:noinline
func (t trie) with(p netip.Prefix, v any) trie { return trie{tableOf(t).InsertPersist(p, v)} }

//go:noinline
func (t trie) without(p netip.Prefix) trie { return trie{tableOf(t).DeletePersist(p)} }

//go:noinline
func (t trie) get(p netip.Prefix) any {
	v, _ := tableOf(t).Get(p)
	return v
}

//go:noinline
func (t trie) lookup(a netip.Addr) any {
	v, _ := tableOf(t).Lookup(a)
	return v
}

//go:noinline
func (t trie) lookupPrefix(p netip.Prefix) any {
	v, _ := tableOf(t).LookupPrefix(p)
	return v
}

//go:noinline
func (t trie) overlaps(p netip.Prefix) bool { return tableOf(t).OverlapsPrefix(p) }

//go:noinline
func (t trie) subnets(p netip.Prefix, yield func(netip.Prefix, any) bool) {
	tableOf(t).Subnets(p)(yield)
}
