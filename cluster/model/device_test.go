package model

import (
	"slices"
	"testing"

	"pgregory.net/rapid"
)

func TestCompareNames(t *testing.T) {
	want := []string{"", "2", "10", "br", "br-1", "br02", "br2", "br2a", "br10", "br10-2", "br10-11", "br99999999999999999999", "bra"}
	if !slices.IsSortedFunc(want, CompareNames) {
		t.Errorf("sorted as %q", slices.SortedFunc(slices.Values(want), CompareNames))
	}
	name := rapid.StringMatching(`[019a-]{0,4}`)
	rapid.Check(t, func(t *rapid.T) {
		all := rapid.SliceOfN(name, 8, 8).Draw(t, "names")
		slices.SortFunc(all, CompareNames)
		for i, a := range all {
			for _, b := range all[i:] {
				if n := CompareNames(a, b); n > 0 || (n == 0) != (a == b) || CompareNames(b, a) != -n {
					t.Fatalf("%q and %q compare as %d in %q", a, b, n, all)
				}
			}
		}
	})
}
