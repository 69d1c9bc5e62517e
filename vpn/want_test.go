package vpn

import (
	"maps"
	"reflect"
	"slices"
	"testing"
)

// Counters holds the wanted values of some fields of Stats, by the field's name.
type Counters map[string]uint64

// WantCounters checks the named counters of an engine, and reports whether all are as wanted.
func (e *Engine) WantCounters(tb testing.TB, when string, want Counters) bool {
	tb.Helper()
	stats := reflect.ValueOf(e.Stats())
	ok := true
	for _, name := range slices.Sorted(maps.Keys(want)) {
		if got := stats.FieldByName(name).Convert(reflect.TypeFor[uint64]()).Uint(); got != want[name] {
			tb.Errorf("%s: Stats.%s = %d, want %d", when, name, got, want[name])
			ok = false
		}
	}
	return ok
}

// Field is a named part of a value whose other parts are random, or do not matter.
type Field struct {
	Name      string
	Got, Want any // comparable, and of one type
}

// WantFields checks each field. of names the whole value.
func WantFields(tb testing.TB, of string, fields []Field) {
	tb.Helper()
	for _, f := range fields {
		if f.Got != f.Want {
			tb.Errorf("%s: %s = %v, want %v", of, f.Name, f.Got, f.Want)
		}
	}
}

// WantPeers checks for how many devices an engine has a session, confirmed or not.
func (e *Engine) WantPeers(tb testing.TB, when string, want int) {
	tb.Helper()
	if got := len(e.allPeers()); got != want {
		tb.Errorf("%s: the engine has %d peers, want %d", when, got, want)
	}
}
