package buckets

import (
	"testing"
	"time"
)

func TestMap(t *testing.T) {
	var m Map[string]
	start := time.Now()
	for i, step := range []struct {
		key   string
		after time.Duration
		want  bool
	}{
		{"a", 0, true},
		{"a", 0, true},
		{"a", 0, false},
		{"b", 0, true},
		{"a", time.Minute, true},
		{"a", time.Minute, false},
		{"c", time.Hour, true},
	} {
		now := start.Add(step.after)
		usedUp := m.IsUsedUp(step.key, now)
		if got := m.Take(step.key, Limit{Burst: 2, Interval: time.Minute}, now); got != step.want || usedUp == step.want {
			t.Errorf("step %d, %+v: IsUsedUp = %v, Take = %v", i, step, usedUp, got)
		}
	}
	if len(m.buckets) != 1 {
		t.Errorf("after an hour there are %d buckets, want 1", len(m.buckets))
	}
}
