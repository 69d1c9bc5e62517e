// Package sorting sorts with a comparison function, like package slices, but is cheap to compile.
//
// [slices.SortFunc] is compiled again for each element type in each package, which yields 10 to 40 KB of machine code each time.
// The functions here share the one implementation in package sort. They give the same order, but allocate and are slower. Use
// package slices where the time of sorting matters.
package sorting

import (
	"iter"
	"slices"
	"sort"
)

// Sort is like [slices.SortFunc].
func Sort[E any](s []E, cmp func(a, b E) int) {
	sort.Slice(s, func(i, j int) bool { return cmp(s[i], s[j]) < 0 })
}

// Stable is like [slices.SortStableFunc].
func Stable[E any](s []E, cmp func(a, b E) int) {
	sort.SliceStable(s, func(i, j int) bool { return cmp(s[i], s[j]) < 0 })
}

// Sorted is like [slices.SortedFunc].
func Sorted[E any](seq iter.Seq[E], cmp func(a, b E) int) []E {
	s := slices.Collect(seq)
	Sort(s, cmp)
	return s
}

// SortedStable is like [slices.SortedStableFunc].
func SortedStable[E any](seq iter.Seq[E], cmp func(a, b E) int) []E {
	s := slices.Collect(seq)
	Stable(s, cmp)
	return s
}
