package keyed

import (
	"iter"
	"maps"
	"slices"
)

// minShrink is the size up to which a Map or a slice keeps its memory, so that a small one is not copied again and again.
const minShrink = 64

// isSparse reports whether a container that has room for size elements should shrink to the n that it holds. By then it
// has lost three times as many as are copied, so a deletion costs constant time on average.
func isSparse(n, size int) bool { return size > minShrink && n <= size/4 }

// Map is a Go map that gives its memory back after most of its entries have been deleted. The zero value is empty.
// Concurrent reads are safe.
type Map[K comparable, V any] struct {
	entries map[K]V
	peak    int // the greatest length of entries, for which it still has memory
	shrinks int // counts the replacements of entries
}

// Len returns the number of entries.
func (m *Map[K, V]) Len() int { return len(m.entries) }

// Get returns the value for a key, or the zero value if there is none.
func (m *Map[K, V]) Get(key K) V { return m.entries[key] }

// Lookup is like Get, and also reports whether there is a value.
func (m *Map[K, V]) Lookup(key K) (V, bool) {
	value, ok := m.entries[key]
	return value, ok
}

// Put sets the value for a key.
func (m *Map[K, V]) Put(key K, value V) {
	if m.entries == nil {
		m.entries = map[K]V{}
	}
	m.entries[key] = value
	m.peak = max(m.peak, len(m.entries))
}

// Delete removes the entry for a key, if there is one.
func (m *Map[K, V]) Delete(key K) {
	delete(m.entries, key)
	if !isSparse(len(m.entries), m.peak) {
		return
	}

	smaller := make(map[K]V, len(m.entries)) // maps.Clone would keep the size
	maps.Copy(smaller, m.entries)
	m.entries = smaller
	m.peak = len(smaller)
	m.shrinks++
}

// All yields the entries. The caller may change the map meanwhile, with the same effects as in a range over a Go map: a
// deleted entry is not yielded, and a new one may be skipped.
func (m *Map[K, V]) All() iter.Seq2[K, V] {
	return func(yield func(K, V) bool) {
		shrinks := m.shrinks
		for key, value := range m.entries {
			ok := true
			if m.shrinks != shrinks { // the range goes on in the replaced map, which misses the later changes
				value, ok = m.entries[key]
			}
			if ok && !yield(key, value) {
				return
			}
		}
	}
}

// Values returns the values in a new slice, in any order.
func (m *Map[K, V]) Values() []V {
	return slices.AppendSeq(make([]V, 0, len(m.entries)), maps.Values(m.entries))
}

// Shrink returns s, or a copy without the spare capacity if s has lost most of its elements.
func Shrink[S ~[]E, E any](s S) S {
	if !isSparse(len(s), cap(s)) {
		return s
	}
	return append(S(nil), s...) // unlike slices.Clone, this also drops the array of an empty slice
}
