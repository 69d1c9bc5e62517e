package enrolment

import (
	"testing"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/node/internal/devicefile"
)

func TestEphemeralDevicesOutlastASplit(t *testing.T) {
	type period struct {
		alive  int // of four gateways
		length time.Duration
	}
	for name, c := range map[string]struct {
		periods []period
		removed bool
	}{
		"all alive":            {periods: []period{{4, 31 * time.Minute}}, removed: true},
		"one missing":          {periods: []period{{3, 23 * time.Hour}}},
		"one missing for long": {periods: []period{{3, 25 * time.Hour}}, removed: true},
		"half missing":         {periods: []period{{2, 25 * time.Hour}}},
		"just after a split":   {periods: []period{{1, 25 * time.Hour}, {4, 29 * time.Minute}}},
		"long after a split":   {periods: []period{{1, 25 * time.Hour}, {4, 31 * time.Minute}}, removed: true},
	} {
		now := time.Now()
		removed := false
		var w ephemeralWatch
		w.lastSeen.Put(model.Key{1}, now)
		for _, p := range c.periods {
			gateways := make(devicefile.Gateways, 4)
			for i := range p.alive {
				gateways[i].Alive = true
			}
			for range p.length / ephemeralCheck {
				now = now.Add(ephemeralCheck)
				removed = len(w.observe(now, gateways, func(model.Key) bool { return false })) > 0 || removed
			}
		}
		if removed != c.removed {
			t.Errorf("%s: the absent device is removed: %v, want %v", name, removed, c.removed)
		}
	}
}
