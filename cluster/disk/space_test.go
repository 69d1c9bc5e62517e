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
