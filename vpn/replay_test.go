package vpn

import (
	"testing"

	"golang.zx2c4.com/wireguard/replay"
	"pgregory.net/rapid"

	"gatemesh/internal/testenv/seeded"
)

// A window gives the same answers as wireguard-go's replay filter for any counters in any order.
func TestWindowEqualsTheFilter(t *testing.T) {
	seeded.Check(t, func(t *rapid.T) {
		var w window
		var f replay.Filter
		near := rapid.Uint64Range(0, 2*smallWindow)
		far := rapid.OneOf(rapid.Uint64Range(0, 20000), rapid.Uint64(), rapid.Uint64Range(RejectAfterMessages-2, RejectAfterMessages+2))
		early := rapid.SliceOf(rapid.Uint64Range(0, smallWindow-1)).Draw(t, "early")
		mixed := rapid.SliceOf(rapid.OneOf(near, far)).Draw(t, "mixed")
		late := rapid.SliceOf(near).Draw(t, "late")
		for i, counter := range append(append(early, mixed...), late...) {
			got := w.ValidateCounter(counter, RejectAfterMessages)
			want := f.ValidateCounter(counter, RejectAfterMessages)
			if got != want {
				t.Fatalf("call %d: ValidateCounter(%d) = %v, want %v", i, counter, got, want)
			}
		}
	})
}
