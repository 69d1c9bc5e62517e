package devices

import (
	"encoding/json"
	"slices"
	"testing"
	"time"

	"github.com/fxamacker/cbor/v2"

	"gatemesh/cluster"
	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/node/api"
)

// FuzzMigrations: whatever another gateway tells, the log stays bounded, can be shown, and has each arrival once.
func FuzzMigrations(f *testing.F) {
	told := []Migration{{Cause: api.MoveDrain, Time: 1 << 62, Devices: 1}, {Cause: "later", Devices: 1}}
	for i := range maxMigrations - len(told) {
		told = append(told, Migration{From: gateway.ID{byte(i)}, To: gateway.ID{1}, Cause: api.MoveFailover, Time: int64(i), Devices: 2, Gap: 1e6})
	}
	seed, _ := cbor.Marshal(told)
	f.Add(seed)
	f.Fuzz(func(t *testing.T, b []byte) {
		told, _ := mesh.Decode[arrivalBatch](b)
		l := newMigrationLog(gateway.ID{9}, time.Now)
		l.merge(told)
		once := l.all()
		if l.merge(told); !slices.Equal(once, l.all()) {
			t.Error("the same message has changed the log again")
		}
		moves := groupMigrations(once, gateway.ID.String)
		if _, err := json.Marshal(moves); err != nil || len(once) > maxMigrations || len(moves) > maxMoves {
			t.Errorf("%d moves of %d arrivals, %v", len(moves), len(once), err)
		}
	})
}

func TestCountersNeverGoDown(t *testing.T) {
	l, dead := newMigrationLog(gateway.ID{9}, time.Now), gateway.ID{1}
	l.heard[dead] = time.Now().Add(-7 * time.Second)
	continued, initiated, silent := cluster.Key{1}, cluster.Key{2}, cluster.Key{3}
	l.begin(api.MoveFailover, []placement.Session{
		{Device: continued, Owner: dead}, {Device: initiated, Owner: dead}, {Device: silent, Owner: dead},
	}, []cluster.Key{continued})
	l.withdrawn(continued)
	l.confirmed(continued)
	l.confirmed(initiated)
	l.confirmed(initiated) // its next handshake
	l.failed(silent)
	l.failed(cluster.Key{4}) // of no move
	c := l.counters.Counters
	below, above := c.Gaps[slices.Index(GapBounds[:], 6*time.Second)], c.Gaps[len(c.Gaps)-1]
	if c.Failovers != 1 || c.Taken[api.MoveFailover] != 2 || c.Abandoned != 1 || c.GapCount != 2 || below != 0 || above != 2 {
		t.Errorf("counted %+v", c)
	}
}
