package traffic

import (
	"cmp"
	"strings"
	"testing"
)

// wantEqual checks one value. The argument what names the value in the failure.
func wantEqual[T comparable](t *testing.T, what string, got, want T) {
	t.Helper()
	if got != want {
		t.Errorf("%s = %+v, want %+v", what, got, want)
	}
}

// wantAtMost checks that a value does not exceed a limit.
func wantAtMost[T cmp.Ordered](t *testing.T, what string, got, limit T) {
	t.Helper()
	if got > limit {
		t.Errorf("%s = %v, want at most %v", what, got, limit)
	}
}

// wantAtLeast checks that a value reaches a limit.
func wantAtLeast[T cmp.Ordered](t *testing.T, what string, got, limit T) {
	t.Helper()
	if got < limit {
		t.Errorf("%s = %v, want at least %v", what, got, limit)
	}
}

// wantContains checks that a text contains a part.
func wantContains(t *testing.T, what, text, part string) {
	t.Helper()
	if !strings.Contains(text, part) {
		t.Errorf("%s = %q, want it to contain %q", what, text, part)
	}
}

// wantLen ends the test unless a list has n elements.
func wantLen[T any](t *testing.T, what string, list []T, n int) {
	t.Helper()
	if len(list) != n {
		t.Fatalf("%s = %+v, want %d of them", what, list, n)
	}
}
