package crdt

import (
	"errors"
	"slices"
	"testing"
	"time"

	"pgregory.net/rapid"

	"gatemesh/internal/gateway"
	"gatemesh/internal/testenv/seeded"
)

// TestStable: acknowledgedByAll is the entrywise minimum of the awaited members' acknowledgements. A member is awaited
// unless another member has excluded it, and it has not acknowledged that exclusion yet.
func TestStable(t *testing.T) {
	seeded.Check(t, func(t *rapid.T) {
		all := members{}
		for i := range rapid.IntRange(0, 4).Draw(t, "members") {
			a := ack{replica: NewReplicaID(testNode(i), 1), acknowledged: Vector{}}
			a.seq = rapid.Uint64Range(0, 3).Draw(t, "seq")
			for j := range 4 {
				if seq := rapid.Uint64Range(0, 4).Draw(t, "have"); seq > 0 {
					a.acknowledged[NewReplicaID(testNode(j), 1)] = seq
				}
			}
			for j := range 4 {
				if a.seq > 0 && rapid.IntRange(0, 3).Draw(t, "without") == 0 {
					by := rapid.IntRange(0, 3).Draw(t, "by")
					a.excluded = append(a.excluded, exclusion{testNode(j), NewReplicaID(testNode(by), 1), rapid.Uint64Range(1, 4).Draw(t, "since")})
				}
			}
			all[testNode(i)] = a
		}
		got := all.acknowledgedByAll()
		awaited := all.awaited()
		for j := range 4 {
			replica := NewReplicaID(testNode(j), 1)
			want := uint64(1 << 62)
			for _, n := range awaited {
				want = min(want, all[n].acknowledged[replica])
			}
			if len(awaited) == 0 {
				want = 0
			}
			if got[replica] != want {
				t.Fatalf("acknowledgedByAll() has %d for node %d, want %d", got[replica], j, want)
			}
		}
		for n, own := range all {
			excluded := false
			for by, a := range all {
				for _, o := range a.excluded {
					excluded = excluded || (by != n && o.node == n && own.acknowledged[o.replica] < o.seq)
				}
			}
			if got := slices.Contains(awaited, n); got == excluded {
				t.Fatalf("member %v is awaited: %t, want %t", n, got, !excluded)
			}
		}
	})
}

func FuzzAck(f *testing.F) {
	b, err := ack{acknowledged: Vector{NewReplicaID(testNode(0), 1): 7}, excluded: []exclusion{{node: testNode(1)}}}.encode()
	check(f, err)
	f.Add(b)
	f.Add([]byte{})
	f.Fuzz(func(t *testing.T, b []byte) {
		if len(b) > MaxValue {
			return
		}
		a := decodeAck(&Entity{Cells: []Cell{{Field: fieldAck, Seq: 1, Value: b}}})
		if len(a.acknowledged) > MaxReplicas {
			t.Fatalf("decodeAck() returns %d entries, want at most %d", len(a.acknowledged), MaxReplicas)
		}
		if limit := MaxValue / len(gateway.ID{}); len(a.excluded) > limit {
			t.Fatalf("decodeAck() returns %d exclusions, want at most %d", len(a.excluded), limit)
		}
	})
}

// A request that did not fit its group is applied while the group is being committed. If the request creates a deleted
// entity again, a purge at that moment must spare the entity.
func TestPurgeSparesRevived(t *testing.T) {
	ctx := t.Context()
	r := RefOf("thing", []byte("a"))
	revive := newRequest(func(t *Tx) error { return t.Create(r) })
	armed := false
	var s *Store
	schema := testSchema()
	schema.Members = func(Source) (map[gateway.ID]bool, error) { return map[gateway.ID]bool{testNode(0): false}, nil }
	schema.Changed = func(changes []ChangedEntity) {
		if armed && len(changes) > 0 { // in the committer, after the acknowledgement
			armed = false
			s.pipeline.apply(newRequest(nil))
			s.pipeline.deferred = []*request{revive}
		}
	}
	s, stop := startWith(t, Config{Node: testNode(0)}, schema)
	defer stop()
	check(t, s.Submit(ctx, func(t *Tx) error { return errors.Join(t.Create(r), t.Delete(r)) }))
	time.Sleep(2 * time.Millisecond) // a tombstone is acknowledged only when the clock has passed its generation
	check(t, s.Submit(ctx, func(*Tx) error { armed = true; return nil }))
	check(t, s.AcknowledgeTombstones(ctx, DefaultMaxAbsence))
	check(t, <-revive.done)
	settled([]*Store{s})
	check(t, s.View(func(txn Snapshot) error {
		e, err := ReadEntity(txn, r)
		if err == nil && !e.Alive() {
			t.Error("the purge has dropped an entity whose new creation had succeeded")
		}
		return err
	}))
}
