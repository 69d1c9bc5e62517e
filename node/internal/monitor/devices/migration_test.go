package devices

import (
	"slices"
	"testing"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/node/api"
)

func TestCountersNeverGoDown(t *testing.T) {
	l, dead := newMigrationTracker(time.Now), gateway.ID{1}
	l.heard[dead] = time.Now().Add(-7 * time.Second)
	continued, initiated, silent := model.Key{1}, model.Key{2}, model.Key{3}
	l.begin(api.MoveFailover, []placement.Session{
		{Device: continued, Owner: dead}, {Device: initiated, Owner: dead}, {Device: silent, Owner: dead},
	}, []model.Key{continued})
	l.withdrawn(continued)
	l.confirmed(continued)
	l.confirmed(initiated)
	l.confirmed(initiated) // its next handshake
	l.failed(silent)
	l.failed(model.Key{4}) // of no move
	c := l.counters.Counters
	below, above := c.Gaps[slices.Index(GapBounds[:], 6*time.Second)], c.Gaps[len(c.Gaps)-1]
	if c.Failovers != 1 || c.Taken[api.MoveFailover] != 2 || c.Abandoned != 1 || c.GapCount != 2 || below != 0 || above != 2 {
		t.Errorf("counted %+v", c)
	}
}
