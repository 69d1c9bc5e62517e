// Package prefixmap is a longest-prefix-match table that is cheap to compile.
//
// A [bart.Table] has hundreds of methods, which are compiled again for each value type in each package that can reach the type.
// All maps of this package share one instantiation, which importing packages cannot reach.
package prefixmap

import (
	"iter"
	"net/netip"
	"sync/atomic"

	"github.com/gaissmai/bart"
)

// table hides the type of a [bart.Table].
type table interface {
	Insert(netip.Prefix, any)
	Get(netip.Prefix) (any, bool)
	Lookup(netip.Addr) (any, bool)
	LookupPrefix(netip.Prefix) (any, bool)
	Subnets(netip.Prefix) iter.Seq2[netip.Prefix, any]
}

// newTable is a variable because a function would be inlined, and so reveal the table's type to its callers.
var newTable = func() table { return new(bart.Table[any]) }

// Map maps prefixes to values. Create a Map with [New]. Copies share their content. Concurrent reads are safe.
type Map[V any] struct{ table table }

// New returns an empty Map.
func New[V any]() Map[V] { return Map[V]{newTable()} }

// Insert sets the value of p, without its host bits. It ignores an invalid prefix.
func (m Map[V]) Insert(p netip.Prefix, v V) { m.table.Insert(p, v) }

// Get returns the value of exactly p.
func (m Map[V]) Get(p netip.Prefix) (V, bool) { return typed[V](m.table.Get(p)) }

// Lookup returns the value of the longest prefix that contains a.
func (m Map[V]) Lookup(a netip.Addr) (V, bool) { return typed[V](m.table.Lookup(a)) }

// LookupPrefix returns the value of the longest prefix that contains all of p.
func (m Map[V]) LookupPrefix(p netip.Prefix) (V, bool) { return typed[V](m.table.LookupPrefix(p)) }

// Subnets yields the prefixes that p contains, including p itself, with their values.
func (m Map[V]) Subnets(p netip.Prefix) iter.Seq2[netip.Prefix, V] {
	return func(yield func(netip.Prefix, V) bool) {
		m.table.Subnets(p)(func(subnet netip.Prefix, value any) bool {
			v, _ := value.(V)
			return yield(subnet, v)
		})
	}
}

func typed[V any](value any, found bool) (V, bool) {
	v, _ := value.(V)
	return v, found
}

// Atomic is a copy-on-write map. Readers take no lock; the caller must serialize writers. The zero value is empty.
type Atomic struct {
	table atomic.Value // *bart.Table[any]
}

// Lookup returns the value of the longest prefix that contains a, or nil.
func (m *Atomic) Lookup(a netip.Addr) (v any) {
	if table, ok := m.table.Load().(*bart.Table[any]); ok {
		v, _ = table.Lookup(a)
	}
	return v
}

// Get returns the value of exactly p, or nil.
func (m *Atomic) Get(p netip.Prefix) (v any) {
	if table, ok := m.table.Load().(*bart.Table[any]); ok {
		v, _ = table.Get(p)
	}
	return v
}

// Set changes the value of p; nil removes p.
func (m *Atomic) Set(p netip.Prefix, v any) {
	table, ok := m.table.Load().(*bart.Table[any])
	if !ok {
		table = new(bart.Table[any])
	}
	if v == nil {
		m.table.Store(table.DeletePersist(p))
	} else {
		m.table.Store(table.InsertPersist(p, v))
	}
}

// Replace replaces the whole content. The caller must not change content afterwards.
func (m *Atomic) Replace(content Map[any]) { m.table.Store(content.table) }
