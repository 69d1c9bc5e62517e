package membership

import (
	"testing"
	"time"

	"gatemesh/cluster"
)

func TestEphemeralOverdue(t *testing.T) {
	now := time.Now()
	for name, c := range map[string]struct {
		absent          []time.Duration // the first is the ephemeral gateway's
		alive           int
		permanent, want bool
	}{
		"alive":                         {nil, 3, true, false},
		"too early":                     {[]time.Duration{9 * time.Minute}, 2, true, false},
		"larger side":                   {[]time.Duration{time.Hour}, 2, false, true},
		"smaller side":                  {[]time.Duration{time.Hour, time.Hour}, 1, true, false},
		"smaller side, a day later":     {[]time.Duration{day, day}, 1, true, true},
		"smaller side, ephemeral":       {[]time.Duration{day, day}, 1, false, false},
		"tie, permanent":                {[]time.Duration{time.Hour}, 1, true, true},
		"tie, ephemeral":                {[]time.Duration{time.Hour}, 1, false, false},
		"many, lost at different times": {[]time.Duration{time.Hour, 2 * time.Hour, 3 * time.Hour}, 2, false, true},
	} {
		all := absences{}
		for i, d := range c.absent {
			all[cluster.Node{byte(i + 1)}] = now.Add(-d)
		}
		if got := all.overdue(cluster.Node{1}, c.alive, c.permanent, now); got != c.want {
			t.Errorf("%s: got %v", name, got)
		}
	}
}
