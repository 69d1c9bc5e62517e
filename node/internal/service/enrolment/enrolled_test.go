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
		"all alive":            {[]period{{4, 31 * time.Minute}}, true},
		"one missing":          {[]period{{3, 23 * time.Hour}}, false},
		"one missing for long": {[]period{{3, 25 * time.Hour}}, true},
		"half missing":         {[]period{{2, 25 * time.Hour}}, false},
		"just after a split":   {[]period{{1, 25 * time.Hour}, {4, 29 * time.Minute}}, false},
		"long after a split":   {[]period{{1, 25 * time.Hour}, {4, 31 * time.Minute}}, true},
	} {
		now, removed := time.Now(), false
		w := ephemeralWatch{lastSeen: map[model.Key]time.Time{{1}: now}}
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
			t.Errorf("%s: removed is %v", name, removed)
		}
	}
}
