package keyed

import (
	"maps"
	"math/rand/v2"
	"runtime"
	"slices"
	"testing"
)

func TestMapIsLikeAGoMap(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	var m Map[int, int]
	want := map[int]int{}
	for step := range 40_000 {
		key := random.IntN(1000)
		if growing := step/5000%2 == 0; growing == (random.IntN(20) > 0) {
			m.Put(key, step)
			want[key] = step
		} else {
			m.Delete(key)
			delete(want, key)
		}

		wantValue, wantOK := want[key]
		if got, ok := m.Lookup(key); got != wantValue || ok != wantOK || m.Len() != len(want) {
			t.Fatalf("step %d: Lookup(%d) = %d, %t with Len() = %d, want %d, %t and %d",
				step, key, got, ok, m.Len(), wantValue, wantOK, len(want))
		}
		if step%1000 == 0 && !maps.Equal(maps.Collect(m.All()), want) {
			t.Fatalf("step %d: All() = %v, want %v", step, maps.Collect(m.All()), want)
		}
	}
	if m.shrinks == 0 {
		t.Error("the map has never shrunk")
	}
}

func TestMapShrinksDuringAll(t *testing.T) {
	const n, kept = 1000, 10
	var m Map[int, string]
	for key := range n {
		m.Put(key, "old")
	}

	first := -1
	var rest []int
	for key, value := range m.All() {
		if first >= 0 {
			rest = append(rest, key)
			if value != "new" {
				t.Errorf("All() yields %d with the value %q, want the new one", key, value)
			}
			continue
		}

		first = key
		for other := kept; other < n; other++ {
			m.Delete(other)
		}
		for other := range kept {
			m.Put(other, "new")
		}
	}

	slices.Sort(rest)
	want := slices.DeleteFunc([]int{0, 1, 2, 3, 4, 5, 6, 7, 8, 9}, func(key int) bool { return key == first })
	if !slices.Equal(rest, want) {
		t.Errorf("after the deletions All() yields %v, want %v", rest, want)
	}
}

func TestMapGivesMemoryBack(t *testing.T) {
	liveHeap := func() int64 {
		runtime.GC()
		var stats runtime.MemStats
		runtime.ReadMemStats(&stats)
		return int64(stats.HeapAlloc)
	}

	const n = 100_000
	var m Map[int, int]
	before := liveHeap()
	for key := range n {
		m.Put(key, key)
	}
	full := liveHeap() - before
	for key := 100; key < n; key++ {
		m.Delete(key)
	}

	if left := liveHeap() - before; left > full/20 {
		t.Errorf("%d of %d entries take %d of %d bytes, want at most a twentieth", m.Len(), n, left, full)
	}
	runtime.KeepAlive(&m)
}

func TestShrink(t *testing.T) {
	for _, c := range []struct {
		length, capacity int
		shrinks          bool
	}{{0, minShrink, false}, {0, 1000, true}, {250, 1000, true}, {251, 1000, false}} {
		s := make([]int, c.length, c.capacity)
		for i := range s {
			s[i] = i
		}
		if got := Shrink(s); !slices.Equal(got, s) || (cap(got) < c.capacity) != c.shrinks {
			t.Errorf("Shrink(%d of %d elements) has %d of %d, want the same elements, and less room: %t",
				c.length, c.capacity, len(got), cap(got), c.shrinks)
		}
	}
}
