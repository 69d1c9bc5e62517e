// Package keyed provides containers for the state of devices. Unlike a Go map, they shrink when the devices have gone.
//
// A [Set] holds records that are found by a key which each record contains, and a [Map] holds anything else. In the place
// of a Set, a Go map would store each key a second time, in a table that is up to half empty. With the 32-byte keys of
// devices, a map takes 50 to 105 bytes for each record, and a Set 20 to 30.
package keyed

import (
	"hash/maphash"
	"iter"
	"slices"
)

// minSlots is the size of the smallest hash table. All sizes are powers of two.
const minSlots = 8

// Set holds at most one record for each key. The key of a record must not change while the record is in the set.
// Create a Set with NewSet. Concurrent reads are safe.
type Set[K comparable, R any] struct {
	keyOf   func(*R) K
	seed    maphash.Seed // random, because outsiders may choose keys
	records []*R
	slots   []slot // a hash table with linear probing, at most three quarters full
}

// slot is an entry of the hash table.
type slot struct {
	hash   uint32
	number uint32 // the record's index in Set.records, plus one; 0: the slot is empty
}

// NewSet returns an empty set, which calls keyOf to get the key of a record.
func NewSet[K comparable, R any](keyOf func(*R) K) *Set[K, R] {
	return &Set[K, R]{
		keyOf: keyOf,
		seed:  maphash.MakeSeed(),
		slots: make([]slot, minSlots),
	}
}

// Len returns the number of records.
func (s *Set[K, R]) Len() int { return len(s.records) }

// Get returns the record with a key, or nil if there is none.
func (s *Set[K, R]) Get(key K) *R {
	i, _ := s.find(key)
	if s.slots[i].number == 0 {
		return nil
	}
	return s.records[s.slots[i].number-1]
}

// Put adds a record, which must not be nil. The record replaces any record with the same key.
func (s *Set[K, R]) Put(record *R) {
	i, hash := s.find(s.keyOf(record))
	if number := s.slots[i].number; number != 0 {
		s.records[number-1] = record
		return
	}
	s.records = append(s.records, record)
	s.slots[i] = slot{hash: hash, number: uint32(len(s.records))}
	if 4*len(s.records) > 3*len(s.slots) {
		s.resize(2 * len(s.slots))
	}
}

// Delete removes the record with a key, if there is one.
func (s *Set[K, R]) Delete(key K) {
	i, _ := s.find(key)
	number := s.slots[i].number
	if number == 0 {
		return
	}
	// The last record fills the gap.
	last := len(s.records) - 1
	moved, _ := s.find(s.keyOf(s.records[last]))
	s.slots[moved].number = number
	s.records[number-1] = s.records[last]
	s.records[last] = nil
	s.records = s.records[:last]

	s.vacate(i)
	if 8*len(s.records) < len(s.slots) && len(s.slots) > minSlots {
		s.resize(len(s.slots) / 2)
		s.records = slices.Clone(s.records)
	}
}

// All yields the records, in an order that depends only on the earlier calls of Put and Delete. The caller may change
// the set meanwhile. All then still yields each record that stays in the set. It may yield a record twice if the caller
// deletes a record that it has not received yet.
func (s *Set[K, R]) All() iter.Seq[*R] {
	return func(yield func(*R) bool) {
		// backwards, because Delete moves a record towards the start
		for i := len(s.records) - 1; i >= 0; i = min(i, len(s.records)) - 1 {
			if !yield(s.records[i]) {
				return
			}
		}
	}
}

// Keys yields the keys of the records that All yields.
func (s *Set[K, R]) Keys() iter.Seq[K] {
	return func(yield func(K) bool) {
		for record := range s.All() {
			if !yield(s.keyOf(record)) {
				return
			}
		}
	}
}

// find returns the hash of a key, and the index of the key's slot or else of the empty slot where the key belongs.
func (s *Set[K, R]) find(key K) (i, hash uint32) {
	hash = uint32(maphash.Comparable(s.seed, key))
	for i = s.wrap(hash); s.slots[i].number != 0; i = s.wrap(i + 1) {
		if s.slots[i].hash == hash && s.keyOf(s.records[s.slots[i].number-1]) == key {
			break
		}
	}
	return i, hash
}

// wrap returns n modulo the number of slots.
func (s *Set[K, R]) wrap(n uint32) uint32 { return n & uint32(len(s.slots)-1) }

// vacate empties a slot. It moves back the later entries whose search would otherwise end at the empty slot (Knuth, The
// Art of Computer Programming, section 6.4, algorithm R).
func (s *Set[K, R]) vacate(gap uint32) {
	for i := s.wrap(gap + 1); s.slots[i].number != 0; i = s.wrap(i + 1) {
		displacement := s.wrap(i - s.slots[i].hash)
		if displacement >= s.wrap(i-gap) {
			s.slots[gap] = s.slots[i]
			gap = i
		}
	}
	s.slots[gap] = slot{}
}

// resize moves the entries to a new hash table with the given number of slots.
func (s *Set[K, R]) resize(size int) {
	old := s.slots
	s.slots = make([]slot, size)
	for _, entry := range old {
		if entry.number == 0 {
			continue
		}
		i := s.wrap(entry.hash)
		for s.slots[i].number != 0 {
			i = s.wrap(i + 1)
		}
		s.slots[i] = entry
	}
}
