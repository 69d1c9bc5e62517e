package crdt

import (
	"errors"
	"slices"
	"testing"
	"time"

	"pgregory.net/rapid"

	"gatemesh/internal/gateway"
)

// TestStable: the common vector is the greatest that no awaited member is below.
func TestStable(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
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
		cut, counted := all.acknowledgedByAll(), all.awaited()
		for j := range 4 {
			a := NewReplicaID(testNode(j), 1)
			low := uint64(1 << 62)
			for _, n := range counted {
				low = min(low, all[n].acknowledged[a])
			}
			if len(counted) == 0 {
				low = 0
			}
			if cut[a] != low {
				t.Fatalf("%d of %v, want %d", cut[a], cut, low)
			}
		}
		for n, own := range all {
			left := false
			for by, a := range all {
				for _, o := range a.excluded {
					left = left || (by != n && o.node == n && own.acknowledged[o.replica] < o.seq)
				}
			}
			if left == slices.Contains(counted, n) {
				t.Fatalf("member %v: left out %v, counted %v", n, left, counted)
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
		if len(a.acknowledged) > MaxReplicas || len(a.excluded) > MaxValue/len(gateway.ID{}) {
			t.Fatal(len(a.acknowledged), len(a.excluded))
		}
	})
}

// A request that did not fit its group is applied while that is committed. A purge at that moment must see it.
func TestPurgeSparesRevived(t *testing.T) {
	ctx, r := t.Context(), RefOf("thing", []byte("a"))
	revive, armed := newRequest(func(t *Tx) error { return t.Create(r) }), false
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
	time.Sleep(2 * time.Millisecond) // beyond its generation
	check(t, s.Submit(ctx, func(*Tx) error { armed = true; return nil }))
	check(t, s.AcknowledgeTombstones(ctx, DefaultMaxAbsence))
	check(t, <-revive.done)
	settled([]*Store{s})
	check(t, s.View(func(txn Snapshot) error {
		e, err := ReadEntity(txn, r)
		if err == nil && !e.Alive() {
			t.Error("an acknowledged entity is lost")
		}
		return err
	}))
}
