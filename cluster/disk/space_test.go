package disk

import (
	"testing"

	"pgregory.net/rapid"
)

// The mode changes only at its two marks.
func TestModeLaw(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		total := rapid.Uint64Range(1<<20, 1<<44).Draw(t, "total")
		low, ballast := limitsOf(total)
		back := low + low/4
		if ballast+back > total/2 {
			t.Fatalf("volume of %d: ballast %d and mark %d leave too little", total, ballast, back)
		}
		if ballast > total/50 {
			t.Fatalf("volume of %d: ballast of %d", total, ballast)
		}
		was := rapid.Bool().Draw(t, "was")
		free := rapid.Uint64Range(0, total).Draw(t, "free")
		now := nextReadOnly(was, free, low, back)
		if (free < low && !now) || (free >= back && now) || (free >= low && free < back && now != was) {
			t.Fatalf("free %d of %d: %v after %v", free, total, now, was)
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
		{"few tables", maxNewTables, 0, 0, false},
		{"small store", maxNewTables + 1, 1 << 20, plenty, true},
		{"less written than stored", 5, 6 * logSize, plenty, false},
		{"as much written as stored", 6, 6 * logSize, plenty, true},
		{"very large store", manyNewTables - 1, 100 * logSize, plenty, false},
		{"many tables", manyNewTables, 100 * logSize, plenty, true},
		{"little room", 5, 6 * logSize, 20 * logSize, true},
	} {
		if got := compactionDue(c.newTables, c.compacted, c.spare); got != c.want {
			t.Errorf("%s: %v, want %v", c.name, got, c.want)
		}
	}
}
