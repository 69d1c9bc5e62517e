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
		want := seconds * time.Second
		if last != want {
			t.Errorf("delay %d: Next = %v, want %v", n, last, want)
		}
		if got := b.Doubled(n); got != want {
			t.Errorf("Doubled(%d) = %v, want %v", n, got, want)
		}
	}
	for n, want := range map[int]time.Duration{-1: b.Min, 34: b.Max, 64: b.Max, math.MaxInt: b.Max} {
		if got := b.Doubled(n); got != want {
			t.Errorf("Doubled(%d) = %v, want %v", n, got, want)
		}
	}
}
