package loop

import (
	"math"
	"testing"
	"time"
)

func TestBackoff(t *testing.T) {
	b := Backoff{Min: time.Second, Max: 5 * time.Second}
	var last time.Duration
	for n, seconds := range []time.Duration{1, 2, 4, 5, 5} {
		last = b.Next(last)
		if want := seconds * time.Second; last != want || b.Doubled(n) != want {
			t.Errorf("delay %d: Next gives %v and Doubled %v, want %v", n, last, b.Doubled(n), want)
		}
	}
	for n, want := range map[int]time.Duration{-1: b.Min, 34: b.Max, 64: b.Max, math.MaxInt: b.Max} {
		if got := b.Doubled(n); got != want {
			t.Errorf("Doubled(%d) = %v, want %v", n, got, want)
		}
	}
}
