package keyed

import (
	"maps"
	"math/rand/v2"
	"slices"
	"testing"
)

type record struct{ key int }

// setOf returns a set with a record for each key below n.
func setOf(n int) *Set[int, record] {
	s := NewSet(func(r *record) int { return r.key })
	for key := range n {
		s.Put(&record{key})
	}
	return s
}

func TestSetAgreesWithMap(t *testing.T) {
	for _, keys := range []int{1, 6, 50, 1000} {
		random := rand.New(rand.NewPCG(uint64(keys), 0))
		s := setOf(0)
		want := map[int]*record{}
		for _, putPercent := range []int{90, 50, 2, 70, 0} { // the table grows and shrinks
			for range 20 * keys {
				key := random.IntN(keys)
				if random.IntN(100) < putPercent {
					want[key] = &record{key}
					s.Put(want[key])
				} else {
					delete(want, key)
					s.Delete(key)
				}
			}
			checkSet(t, s, want, keys)
		}
	}
}

// checkSet compares a set with a map, whose keys are below the given limit.
func checkSet(t *testing.T, s *Set[int, record], want map[int]*record, limit int) {
	t.Helper()
	for key := range limit {
		if got := s.Get(key); got != want[key] {
			t.Fatalf("Get(%d) = %p, want %p", key, got, want[key])
		}
	}
	if got := s.Len(); got != len(want) {
		t.Fatalf("Len() = %d, want %d", got, len(want))
	}
	gotKeys := slices.Sorted(s.Keys())
	wantKeys := slices.Sorted(maps.Keys(want))
	if !slices.Equal(gotKeys, wantKeys) {
		t.Fatalf("Keys() = %v, want %v", gotKeys, wantKeys)
	}
}

// Among 400,000 keys, about 19 pairs have the same 32-bit hash.
func TestKeysWithEqualHashesStayApart(t *testing.T) {
	const n = 400_000
	if got := setOf(n).Len(); got != n {
		t.Errorf("Len() = %d, want %d", got, n)
	}
}

func TestDeleteDuringIteration(t *testing.T) {
	const n = 1000
	s := setOf(n)
	visits := make([]int, n)
	want := map[int]*record{}
	for r := range s.All() {
		visits[r.key]++
		if r.key%20 == 0 {
			want[r.key] = r
		} else {
			s.Delete(r.key)
		}
	}
	for key, got := range visits {
		if got != 1 {
			t.Fatalf("All() yields key %d %d times, want once", key, got)
		}
	}
	checkSet(t, s, want, n)
}

func TestIterationYieldsRecordsThatStay(t *testing.T) {
	const n = 1000
	random := rand.New(rand.NewPCG(1, 0))
	s := setOf(n)
	visited := map[int]bool{}
	for r := range s.All() {
		visited[r.key] = true
		for range 3 {
			s.Delete(random.IntN(n))
		}
	}
	for key := range s.Keys() {
		if !visited[key] {
			t.Errorf("All() omits key %d, want each key that stays in the set", key)
		}
	}
}

func TestOrderDoesNotDependOnSeed(t *testing.T) {
	a, b := setOf(100), setOf(100)
	a.Delete(7)
	b.Delete(7)
	first := slices.Collect(a.Keys())
	second := slices.Collect(b.Keys())
	if !slices.Equal(first, second) {
		t.Errorf("after the same calls, Keys() = %v and %v, want the same order", first, second)
	}
}

func TestEmptiedSetFreesMemory(t *testing.T) {
	s := setOf(1000)
	for key := range 1000 {
		s.Delete(key)
	}
	if got := len(s.slots); got != minSlots {
		t.Errorf("the empty set has %d slots, want %d", got, minSlots)
	}
	if got := cap(s.records); got > minSlots {
		t.Errorf("the empty set has room for %d records, want at most %d", got, minSlots)
	}
}
