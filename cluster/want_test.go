package cluster

import (
	"errors"
	"net/netip"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"
)

// In the checks of this file, what names the call or the value for the failure message.

var diffOptions = cmp.Options{
	cmp.Exporter(func(reflect.Type) bool { return true }),
	cmpopts.EquateComparable(netip.Addr{}, netip.Prefix{}, netip.AddrPort{}, time.Time{}),
}

// wantEqual compares whole values, as reflect.DeepEqual does.
func wantEqual[T any](t testing.TB, what string, got, want T) {
	t.Helper()
	if !reflect.DeepEqual(got, want) {
		t.Errorf("%s (-want +got):\n%s", what, cmp.Diff(want, got, diffOptions))
	}
}

func wantSameTime(t testing.TB, what string, got, want time.Time) {
	t.Helper()
	if !got.Equal(want) {
		t.Errorf("%s = %v, want %v", what, got, want)
	}
}

// wantLen ends the test unless the list has n elements.
func wantLen[T any](t testing.TB, what string, list []T, n int) {
	t.Helper()
	if len(list) != n {
		t.Fatalf("%s: got %d, want %d: %+v", what, len(list), n, list)
	}
}

// only returns the single element of a list, or ends the test.
func only[T any](t testing.TB, what string, list []T) T {
	t.Helper()
	wantLen(t, what, list, 1)
	return list[0]
}

func wantContains(t testing.TB, what, text, part string) {
	t.Helper()
	if !strings.Contains(text, part) {
		t.Errorf("%s = %q, want it to contain %q", what, text, part)
	}
}

func wantOmits(t testing.TB, what, text, part string) {
	t.Helper()
	if strings.Contains(text, part) {
		t.Errorf("%s = %q, want it without %q", what, text, part)
	}
}

func wantErrorIs(t testing.TB, what string, err, want error) {
	t.Helper()
	if !errors.Is(err, want) {
		t.Errorf("%s: got error %v, want %v", what, err, want)
	}
}

// wantErrorAs returns the error of type E that err wraps, or ends the test.
func wantErrorAs[E error](t testing.TB, what string, err error) E {
	t.Helper()
	var want E
	if !errors.As(err, &want) {
		t.Fatalf("%s: got error %v, want a %T", what, err, want)
	}
	return want
}

// wantInvalid checks that err refuses an input, with a message that contains text.
func wantInvalid(t testing.TB, what string, err error, text string) {
	t.Helper()
	if !isInvalid(err, text) {
		t.Errorf("%s: got error %v, want a refusal with %q", what, err, text)
	}
}

// wantErrorText checks that err is an error whose message contains text.
func wantErrorText(t testing.TB, what string, err error, text string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), text) {
		t.Errorf("%s: got error %v, want an error with %q", what, err, text)
	}
}
