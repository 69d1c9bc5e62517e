package cluster

import (
	"context"
	"sync"
	"testing"

	"gatemesh/internal/testenv"
)

// When two full syncs end at once, everything that the members have is kept.
func TestTwoFullSyncsAtOnce(t *testing.T) {
	ctx := context.Background()
	c := newTestCluster(t, 2)
	add(t, c.all[0], "laptop", testKey(0))
	add(t, c.all[0], "phone", testKey(1))
	c.equal()
	backup := parts(t, storeState{c.all[0]}, nil)
	c.remove(c.all[0], 0)
	c.round(c.all...)
	c.round(c.all...)
	c.want("all have purged", 0, 0)
	for range testenv.Size(20, 150) {
		restored := open(t, Config{Node: memberNode(2), Now: c.clock.now})
		for _, p := range backup {
			_, err := restored.Merge(p)
			check(t, err)
		}
		check(t, restored.MarkRestored(ctx))
		for _, p := range parts(t, storeState{c.all[0]}, restored.Digest()) {
			_, err := restored.Merge(p)
			check(t, err)
		}
		if requested, _ := hooks(restored).WantsFullSync(); !requested {
			t.Fatal("the restored store requests no full sync")
		}
		var last [][]byte
		for _, from := range c.all {
			all := parts(t, storeState{from}, restored.Digest())
			for _, p := range all[:len(all)-1] {
				_, err := restored.Merge(p)
				check(t, err)
			}
			last = append(last, all[len(all)-1])
		}
		var ends sync.WaitGroup
		for _, p := range last {
			ends.Go(func() {
				if _, err := restored.Merge(p); err != nil {
					t.Error(err)
				}
			})
		}
		ends.Wait()
		check(t, second(restored.FindDevice("phone")))
		wantEqual(t, "CountDevices", restored.CountDevices(), 1)
	}
}

// A full sync from a peer that has missed the same purge does not void the slower answer of the peer that has purged.
func TestFullSyncFromStalePeerFirst(t *testing.T) {
	c := newTestCluster(t, 3)
	current, stale, away := c.all[0], c.all[1], c.all[2]
	add(t, current, "laptop", testKey(0))
	c.equal()
	c.remove(current, 0)
	c.clock.move(2 * DefaultMaxAbsence)
	c.round(current)
	c.want("purged without the others", 0, 0, 0)
	if !pull(t, storeState{away}, storeState{current}) {
		t.Fatal("no full sync is requested")
	}
	slow := parts(t, storeState{current}, away.Digest())
	pull(t, storeState{away}, storeState{stale})
	for _, p := range slow {
		must(away.Merge(p))
	}
	wantEqual(t, "CountDevices", away.CountDevices(), 0)
}
