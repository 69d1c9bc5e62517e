package vpn

import (
	"fmt"
	"testing"
	"time"
)

func TestTimestamps(t *testing.T) {
	at := time.Date(2026, 11, 20, 12, 0, 0, 999_999_999, time.UTC)
	const want = "400000006b00364a3b000000" // 2^62 + 10 + 1795176000 s, 24 bits of the nanoseconds cut
	if got := fmt.Sprintf("%x", stamp(at)); got != want {
		t.Errorf("stamp(%v) = %s, want %s", at, got, want)
	}
	var zero, last Timestamp
	for i := range last {
		last[i] = 0xff
	}
	full := stamp(at)
	be.PutUint32(full[8:], nanosecond-1)
	for _, c := range []struct {
		name     string
		now      time.Time
		floor    Timestamp
		want     Timestamp
		possible bool
	}{
		{"no floor", at, zero, stamp(at), true},
		{"floor in the past", at, stamp(at.Add(-time.Hour)), stamp(at), true},
		{"floor is now", at, stamp(at), added(stamp(at), 0, 1), true},
		{"floor ahead", at, stamp(at.Add(time.Hour)), added(stamp(at.Add(time.Hour)), 0, 1), true},
		{"full second", at, full, added(full, 1, 1-nanosecond), true},
		{"end of time", at, last, zero, false},
	} {
		got, ok := nextSent(c.now, c.floor)
		if ok != c.possible {
			t.Errorf("%s: nextSent finds a timestamp: %v, want %v", c.name, ok, c.possible)
		}
		if ok && got != c.want {
			t.Errorf("%s: nextSent = %x, want %x", c.name, got, c.want)
		}
		if ok && !after(got, c.floor) {
			t.Errorf("%s: nextSent = %x, which is not after %x", c.name, got, c.floor)
		}
	}
}

func added(ts Timestamp, seconds, nanos int) Timestamp {
	be.PutUint64(ts[:], be.Uint64(ts[:])+uint64(seconds))
	be.PutUint32(ts[8:], be.Uint32(ts[8:])+uint32(nanos))
	return ts
}
