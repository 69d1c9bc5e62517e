// Package hashtrie provides an immutable map. A changed map shares most of its memory with the original, so a change
// takes logarithmic time, and the differences between two versions are found without visiting all entries.
// The B-tree and the radix tree among our dependencies offer no such comparison.
package hashtrie

import (
	"hash/maphash"
	"iter"
	"slices"
)

const (
	levelBits = 4 // bits of the hash that select a child
	fanOut    = 1 << levelBits
	maxLeaf   = 8 // a leaf with more entries is split, unless all bits of the hash are used
)

var seed = maphash.MakeSeed()

// Map is an immutable map in which the zero V stands for a missing entry. The zero Map is empty. Two maps are == if
// both are empty, or if one is an unchanged copy of the other.
type Map[K, V comparable] struct {
	root *node[K, V]
	size int
}

// A node has either children or entries. An empty node is nil.
type node[K, V comparable] struct {
	children *[fanOut]*node[K, V]
	entries  []entry[K, V]
}

type entry[K, V comparable] struct {
	key   K
	value V
}

// Len returns the number of entries.
func (m Map[K, V]) Len() int { return m.size }

// Get returns the value of a key, or the zero V.
func (m Map[K, V]) Get(key K) (value V) {
	n := m.root
	if n == nil { // spare the hash
		return value
	}
	for hash := maphash.Comparable(seed, key); n.hasChildren(); hash >>= levelBits {
		n = n.children[hash%fanOut]
	}
	if n == nil {
		return value
	}
	for i := range n.entries {
		if n.entries[i].key == key {
			return n.entries[i].value
		}
	}
	return value
}

// With returns a map in which the key has the given value. The zero V removes the key.
func (m Map[K, V]) With(key K, value V) Map[K, V] {
	switch old := m.Get(key); {
	case old == value:
		return m
	case isZero(old):
		m.size++
	case isZero(value):
		m.size--
	}
	m.root = m.root.with(entry[K, V]{key, value}, maphash.Comparable(seed, key), 0)
	return m
}

// All yields the entries in no order.
func (m Map[K, V]) All() iter.Seq2[K, V] {
	return func(yield func(K, V) bool) { m.root.each(yield) }
}

// Changed returns the keys whose values differ between the maps, in no order. It skips the nodes that the maps share.
func (m Map[K, V]) Changed(other Map[K, V]) (keys []K) {
	eachUnshared(m.root, other.root, func(own, others *node[K, V]) {
		own.each(func(key K, value V) bool {
			if other.Get(key) != value {
				keys = append(keys, key)
			}
			return true
		})
		others.each(func(key K, _ V) bool {
			if isZero(m.Get(key)) {
				keys = append(keys, key)
			}
			return true
		})
	})
	return keys
}

// eachUnshared descends two tries together, and calls fn with each pair of different nodes at which either trie ends.
func eachUnshared[K, V comparable](a, b *node[K, V], fn func(a, b *node[K, V])) {
	switch {
	case a == b:
	case a.hasChildren() && b.hasChildren():
		for i := range fanOut {
			eachUnshared(a.children[i], b.children[i], fn)
		}
	default:
		fn(a, b)
	}
}

func isZero[V comparable](v V) bool {
	var zero V
	return v == zero
}

func (n *node[K, V]) hasChildren() bool { return n != nil && n.children != nil }

// with returns a changed copy of n. The ancestors of n have used the lowest shift bits of the key's hash.
func (n *node[K, V]) with(e entry[K, V], hash uint64, shift int) *node[K, V] {
	if n.hasChildren() {
		children := *n.children
		i := hash >> shift % fanOut
		children[i] = children[i].with(e, hash, shift+levelBits)
		if isZero(children) {
			return nil
		}
		return &node[K, V]{children: &children}
	}
	var entries []entry[K, V]
	if n != nil {
		entries = append(make([]entry[K, V], 0, len(n.entries)+1), n.entries...)
		entries = slices.DeleteFunc(entries, func(old entry[K, V]) bool { return old.key == e.key })
	}
	if !isZero(e.value) {
		entries = append(entries, e)
	}
	return newNode(entries, shift)
}

func newNode[K, V comparable](entries []entry[K, V], shift int) *node[K, V] {
	if len(entries) == 0 {
		return nil
	}
	if len(entries) <= maxLeaf || shift == 64 {
		return &node[K, V]{entries: entries}
	}
	var children [fanOut]*node[K, V]
	for _, e := range entries {
		hash := maphash.Comparable(seed, e.key)
		i := hash >> shift % fanOut
		children[i] = children[i].with(e, hash, shift+levelBits)
	}
	return &node[K, V]{children: &children}
}

// each yields the entries under n, and returns false as soon as yield does.
func (n *node[K, V]) each(yield func(K, V) bool) bool {
	if n == nil {
		return true
	}
	if n.hasChildren() {
		for _, child := range n.children {
			if !child.each(yield) {
				return false
			}
		}
	}
	for _, e := range n.entries {
		if !yield(e.key, e.value) {
			return false
		}
	}
	return true
}
