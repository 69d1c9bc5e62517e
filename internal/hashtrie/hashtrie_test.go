package hashtrie

import (
	"maps"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"gatemesh/internal/testenv/seeded"
)

func TestVersionsAgreeWithBuiltInMaps(t *testing.T) {
	const keys = 300
	seeded.Check(t, func(t *rapid.T) {
		// Each version is made from a random earlier version, by setting or removing a range of keys.
		versions := []Map[int, int]{{}}
		models := []map[int]int{{}}
		for i := range 8 {
			parent := i - rapid.IntRange(0, i).Draw(t, "age of the parent")
			m := versions[parent]
			model := maps.Clone(models[parent])
			first := rapid.IntRange(0, keys).Draw(t, "first")
			value := rapid.IntRange(0, 2).Draw(t, "value")
			for key := range rapid.SampledFrom([]int{1, 9, 100, keys}).Draw(t, "count") {
				key = (first + key) % keys
				m = m.With(key, value)
				model[key] = value
			}
			maps.DeleteFunc(model, func(_, value int) bool { return value == 0 })
			versions = append(versions, m)
			models = append(models, model)
		}

		for i, m := range versions {
			if got := maps.Collect(m.All()); !maps.Equal(got, models[i]) || m.Len() != len(got) {
				t.Fatalf("version %d has %d entries: %v, want %v", i, m.Len(), got, models[i])
			}
			if m.Len() == 0 && !isZero(m) {
				t.Fatalf("version %d is empty, but has nodes", i)
			}
			other := rapid.IntRange(0, len(versions)-1).Draw(t, "other")
			var want []int
			for key := range keys {
				if m.Get(key) != models[i][key] {
					t.Fatalf("version %d: Get(%d) = %d, want %d", i, key, m.Get(key), models[i][key])
				}
				if models[i][key] != models[other][key] {
					want = append(want, key)
				}
			}
			if got := slices.Sorted(slices.Values(m.Changed(versions[other]))); !slices.Equal(got, want) {
				t.Fatalf("versions %d and %d differ in %v, want %v", i, other, got, want)
			}
		}
	})
}

func TestChangeReplacesOneLeaf(t *testing.T) {
	var m Map[int, bool]
	for key := range 5000 {
		m = m.With(key, true)
	}
	visited := 0
	eachUnshared(m.root, m.With(7, false).root, func(old, _ *node[int, bool]) {
		for range (Map[int, bool]{root: old}).All() {
			visited++
		}
	})
	if visited == 0 || visited > maxLeaf {
		t.Errorf("a comparison after one change visits %d entries, want 1 to %d", visited, maxLeaf)
	}
}
