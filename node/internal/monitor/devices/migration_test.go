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

// Of three devices of a dead gateway, two are confirmed at this gateway, and one stays silent. Each is counted once,
// whatever happens to the device afterwards.
func TestCountersNeverGoDown(t *testing.T) {
	l := newMigrationTracker(time.Now)
	dead := gateway.ID{1}
	l.heard[dead] = time.Now().Add(-7 * time.Second)
	continued, initiated, silent := model.Key{1}, model.Key{2}, model.Key{3}
	l.begin(api.MoveFailover, []placement.Session{
		{Device: continued, Gateway: dead}, {Device: initiated, Gateway: dead}, {Device: silent, Gateway: dead},
	}, []model.Key{continued})
	l.withdrawn(continued)
	l.confirmed(continued)
	l.confirmed(initiated)
	l.confirmed(initiated) // its next handshake
	l.failed(silent)
	l.failed(model.Key{4}) // of no move
	c := l.counters.Counters
	wantCount := func(what string, got, want uint64) {
		t.Helper()
		if got != want {
			t.Errorf("counted %d %s, want %d", got, what, want)
		}
	}
	wantCount("failovers", c.Failovers, 1)
	wantCount("taken devices", c.Taken[api.MoveFailover], 2)
	wantCount("abandoned devices", c.Abandoned, 1)
	wantCount("gaps", c.GapCount, 2)
	wantCount("gaps of up to 6 s", c.Gaps[slices.Index(GapBounds[:], 6*time.Second)], 0)
	wantCount("gaps in the widest bucket", c.Gaps[len(c.Gaps)-1], 2)
}
