package disk

import (
	"testing"

	"pgregory.net/rapid"

	"gatemesh/internal/testenv/seeded"
)

// A store turns read-only below minFree, and writable again at resumeFree. In between it stays as it was. The ballast
// and the required free space leave most of any volume usable.
func TestReadOnlyHysteresis(t *testing.T) {
	seeded.Check(t, func(t *rapid.T) {
		total := rapid.Uint64Range(1<<20, 1<<44).Draw(t, "total")
		minFree, ballast := limitsOf(total)
		resumeFree := minFree + minFree/4
		if ballast+resumeFree > total/2 {
			t.Fatalf("limitsOf(%d) reserves %d for the ballast and %d free, want at most half in all", total, ballast, resumeFree)
		}
		if ballast > total/50 {
			t.Fatalf("limitsOf(%d) gives a ballast of %d, want at most 2 %%", total, ballast)
		}

		was := rapid.Bool().Draw(t, "was")
		free := rapid.Uint64Range(0, total).Draw(t, "free")
		want := was
		switch {
		case free < minFree:
			want = true
		case free >= resumeFree:
			want = false
		}
		if got := nextReadOnly(was, free, minFree, resumeFree); got != want {
			t.Fatalf("nextReadOnly(%t, %d, %d, %d) = %t, want %t", was, free, minFree, resumeFree, got, want)
		}
	})
}

func TestCompactionDue(t *testing.T) {
	const plenty = 1 << 40
	for _, c := range []struct {
		name             string
		newTables        int
		compacted, spare uint64
		want             bool
	}{
		{name: "few tables", newTables: maxNewTables, want: false},
		{name: "small store", newTables: maxNewTables + 1, compacted: 1 << 20, spare: plenty, want: true},
		{name: "less written than stored", newTables: 5, compacted: 6 * logSize, spare: plenty, want: false},
		{name: "as much written as stored", newTables: 6, compacted: 6 * logSize, spare: plenty, want: true},
		{name: "very large store", newTables: manyNewTables - 1, compacted: 100 * logSize, spare: plenty, want: false},
		{name: "many tables", newTables: manyNewTables, compacted: 100 * logSize, spare: plenty, want: true},
		{name: "little room", newTables: 5, compacted: 6 * logSize, spare: 20 * logSize, want: true},
	} {
		t.Run(c.name, func(t *testing.T) {
			if got := compactionDue(c.newTables, c.compacted, c.spare); got != c.want {
				t.Errorf("compactionDue(%d, %d, %d) = %t, want %t", c.newTables, c.compacted, c.spare, got, c.want)
			}
		})
	}
}
