package model

import (
	"slices"
	"testing"

	"pgregory.net/rapid"

	"gatemesh/internal/testenv/seeded"
)

// CompareNames sorts the numbers in names by their value, and is a total order.
func TestCompareNames(t *testing.T) {
	want := []string{"", "2", "10", "br", "br-1", "br02", "br2", "br2a", "br10", "br10-2", "br10-11", "br99999999999999999999", "bra"}
	if !slices.IsSortedFunc(want, CompareNames) {
		t.Errorf("CompareNames sorts as %q, want %q", slices.SortedFunc(slices.Values(want), CompareNames), want)
	}
	name := rapid.StringMatching(`[019a-]{0,4}`)
	seeded.Check(t, func(t *rapid.T) {
		all := rapid.SliceOfN(name, 8, 8).Draw(t, "names")
		slices.SortFunc(all, CompareNames)
		for i, a := range all {
			for _, b := range all[i:] {
				n := CompareNames(a, b)
				if n > 0 {
					t.Fatalf("CompareNames(%q, %q) = %d, against their order in the sorted list %q", a, b, n, all)
				}
				if (n == 0) != (a == b) {
					t.Fatalf("CompareNames(%q, %q) = %d, want 0 exactly for equal names", a, b, n)
				}
				if reverse := CompareNames(b, a); reverse != -n {
					t.Fatalf("CompareNames(%q, %q) = %d, want %d", b, a, reverse, -n)
				}
			}
		}
	})
}
