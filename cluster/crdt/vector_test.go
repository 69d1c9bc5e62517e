package crdt

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"math"
	"testing"
	"testing/synctest"
	"time"

	"pgregory.net/rapid"

	"gatemesh/internal/epoch"
	"gatemesh/internal/gateway"
	"gatemesh/internal/testenv"
	"gatemesh/internal/testenv/seeded"
)

// vectorOfRuns returns a vector in which each gateway has the same number of runs.
func vectorOfRuns(gateways, runs int, seq uint64) Vector {
	v := Vector{}
	for i := range gateways * runs {
		v[NewReplicaID(testNode(i%gateways), uint64(i))] = seq
	}
	return v
}

// restart restarts a store n times. Each run writes a setting of its own.
func restart(t testing.TB, s *Store, n int) {
	t.Helper()
	for range n {
		TestHooks{s}.Restart()
		check(t, s.SetSettings(t.Context(), map[string][]byte{fmt.Sprintf("%x", s.Replica()): nil}))
	}
}

// cellsFor counts the cells that one store would send to another.
func cellsFor(t *testing.T, to, from *Store) (n int) {
	for _, p := range parts(t, from, to.Digest()) {
		n += len(must(DecodeCells(p)))
	}
	return n
}

// tableOf returns the table of a vector.
func tableOf(v Vector) runTable {
	heads := map[ReplicaID]Head{}
	for a, seq := range v {
		heads[a] = Head{Seq: seq}
	}
	return runTable{}.with(heads)
}

// A summary rebuilds the sender's vector at an equal reader. A reader that differs never concludes from the summary
// that either side has writes which it lacks.
func TestSummaryLaws(t *testing.T) {
	replica := rapid.Custom(func(t *rapid.T) ReplicaID {
		return NewReplicaID(testNode(rapid.IntRange(0, 3).Draw(t, "gateway")), rapid.Uint64Range(0, 12).Draw(t, "run"))
	})
	departed := func(n gateway.ID) bool { return n == testNode(0) || n == testNode(1) }
	seeded.Check(t, func(t *rapid.T) {
		sender := Vector(rapid.MapOfN(replica, rapid.Uint64Range(1, 3), 5, 30).Draw(t, "sender"))
		differences := rapid.MapOfN(replica, rapid.Uint64Range(0, 3), 0, 3).Draw(t, "differences")
		reader := maps.Clone(sender)
		pending := map[ReplicaID]Head{}
		for id, seq := range differences {
			reader[id] = seq
			pending[id] = Head{Seq: seq}
		}
		summary := must(tableOf(sender).summary(departed).wire().summary())
		if v := summary.expand(tableOf(sender)); !maps.Equal(v, sender) {
			t.Fatalf("at an equal reader, expand() = %v, want %v", v, sender)
		}
		if v := summary.expand(tableOf(reader)); len(v.above(sender)) > 0 {
			t.Fatalf("expand() = %v, want no more than the sender's %v", v, sender)
		}
		difference := tableOf(reader).differenceTo(summary)
		if !difference.from.isCoveredBy(tableOf(sender), nil) {
			t.Fatalf("differenceTo() assumes that the sender has %v, want no more than %v", difference.from, sender)
		}
		for id := range reader.above(sender) {
			if got := difference.heads[id].Seq; got != reader[id] {
				t.Fatalf("differenceTo() sends run %x up to seq %d, want %d", id, got, reader[id])
			}
		}
		covered := summary.isCoveredBy(tableOf(reader), nil)
		if covered && len(sender.above(reader)) > 0 {
			t.Fatal("the reader lacks writes, but covers the summary")
		}
		if got := summary.isCoveredBy(tableOf(sender), pending); got != covered {
			t.Fatalf("isCoveredBy() with pending heads = %t, want %t as with committed heads", got, covered)
		}
	})
}

// Departed gateways add next to nothing to a digest, and a disagreement on a recent one concerns few others.
func TestSummaryOfDepartedGateways(t *testing.T) {
	v := vectorOfRuns(10_000, 1, 7)
	summary := tableOf(v).summary(func(n gateway.ID) bool { return n != testNode(0) })
	if digest := encodeDigest(summary, 1, epochSummary{}); len(digest) > 200 {
		t.Errorf("the digest has %d bytes, want at most 200", len(digest))
	}
	v[NewReplicaID(testNode(9990), 9990)]++
	if d := tableOf(v).differenceTo(summary); len(d.heads) != rangeGrowth*rangeGrowth {
		t.Errorf("%d runs are sent again, want the %d of the second newest range", len(d.heads), rangeGrowth*rangeGrowth)
	}
}

// However many runs there are, a digest stays within its limit, and a vector and an acknowledgement each fit a cell.
func TestLargestVectorsFit(t *testing.T) {
	v := vectorOfRuns(2*MaxReplicas, 4, MaxCount-1)
	epochs := epochSummary{
		Proof:   make([]byte, proofSize),
		Chain:   make([]byte, proofSize),
		Awaited: make([]epoch.ID, maxAwaited),
		Locator: make([]byte, 16*8),
	}
	_, _, err := decodeDigest(encodeDigest(tableOf(v).summary(testSchema().Departed), math.MaxUint64, epochs))
	check(t, err)
	encoded := v.Encode()
	if len(encoded) > MaxValue {
		t.Errorf("the encoded vector has %d bytes, want at most %d", len(encoded), MaxValue)
	}
	if n := len(must(DecodeVector(encoded))); n != MaxReplicas {
		t.Errorf("the encoded vector has %d entries, want %d", n, MaxReplicas)
	}
	a := ack{acknowledged: vectorOfRuns(3, maxAcknowledged, math.MaxUint32)}
	for i := range 800 { // absent members
		a.excluded = append(a.excluded, exclusion{node: testNode(i), seq: math.MaxUint32})
	}
	if b := must(a.encode()); len(b) > MaxValue {
		t.Errorf("the acknowledgement has %d bytes, want at most %d", len(b), MaxValue)
	}
}

// Deltas, purges and full syncs work with more runs than an encoded vector holds.
func TestManyRuns(t *testing.T) {
	testenv.SkipUnlessLong(t, "thousands of restarts")
	synctest.Test(t, func(t *testing.T) {
		ctx := t.Context()
		thing := RefOf("thing", []byte("a"))
		schema := testSchema()
		schema.Members = func(Source) (map[gateway.ID]bool, error) {
			return map[gateway.ID]bool{testNode(0): false, testNode(1): false, testNode(2): false}, nil
		}
		open := func(i int) *Store {
			s, stop := startWith(t, Config{Node: testNode(i)}, schema)
			t.Cleanup(stop)
			return s
		}
		a, b, absent := open(0), open(1), open(2)
		check(t, a.Submit(ctx, func(t *Tx) error { return t.Create(thing) }))
		pull(t, absent, a)
		check(t, a.Submit(ctx, func(t *Tx) error { return t.Delete(thing) }))
		time.Sleep(2 * time.Second)
		check(t, a.AcknowledgeTombstones(ctx, time.Second)) // excludes both peers
		restart(t, a, MaxReplicas+250)

		converge(t, a, b)
		restart(t, a, 1)
		if n := cellsFor(t, b, a); n != 1 {
			t.Errorf("the delta for one write has %d cells, want 1", n)
		}
		if n := len(a.Digest()); n > 300 {
			t.Errorf("the digest has %d bytes, want at most 300", n)
		}

		// The absent peer returns, and must drop the entity whose tombstone it has never had.
		check(t, b.AcknowledgeTombstones(ctx, 0)) // as a gateway does regularly
		converge(t, a, b, absent)
		checkSameCells(t, a, b, absent)
		check(t, absent.View(func(txn Snapshot) error {
			if e := must(ReadEntity(txn, thing)); len(e.Cells) > 0 {
				t.Errorf("the deleted entity has the cells %v, want none", e.Cells)
			}
			if awaited := must(absent.members(absent.NewTx(txn))).awaited(); len(awaited) != 3 {
				t.Errorf("the awaited members are %v, want all 3", awaited)
			}
			return nil
		}))
	})
}

// A vector that takes several parts and transactions does not advance after a lost part, and a crash meanwhile causes a full sync.
func TestLongVectorInterrupted(t *testing.T) {
	a := openReplica(t, 0)
	want := vectorOfRuns(1, 2*MaxReplicas+1, 1) // takes three parts
	check(t, a.Submit(t.Context(), func(t *Tx) error {
		for run, seq := range want {
			t.SetHead(run, Head{Seq: seq})
		}
		return nil
	}))
	heads := 0 // that the receiver has stored
	fullSyncDue := false
	schema := testSchema()
	schema.Committed = func(writes Overlay, _ []ChangedEntity) {
		for k, v := range writes {
			if k[0] == AtHead {
				heads++
			} else if k == string(metaAdvancing) {
				fullSyncDue = v != nil
			}
		}
		if partial := heads > 0 && heads < len(want); partial != fullSyncDue {
			t.Errorf("with %d of %d heads stored, a full sync is due: %t, want %t", heads, len(want), fullSyncDue, partial)
		}
	}
	b, stop := startWith(t, Config{Node: testNode(1)}, schema)
	defer stop()
	ps := parts(t, a, nil)
	must(b.Merge(ps[0]))
	if behind := must(b.Merge(ps[2])); !behind {
		t.Error("Merge(part 2) does not report that part 1 is missing")
	}
	if heads > 0 {
		t.Errorf("%d heads are stored although a part is lost, want none", heads)
	}
	for _, i := range []int{1, 1, 0, 2} {
		must(b.Merge(ps[i]))
	}
	if !bytes.Equal(a.Digest(), b.Digest()) {
		t.Errorf("the digests differ after all parts; %d of %d heads have arrived", heads, len(want))
	}
}

// The marks that call for a full sync outlast restarts, until a full sync has happened.
func TestFullSyncAfterRestart(t *testing.T) {
	peer := openReplica(t, 1)
	restart(t, peer, 1)
	for _, mark := range [][]byte{metaAdvancing, MetaRestored} {
		cfg := Config{Dir: t.TempDir(), Node: testNode(0)}
		s, stop := start(t, cfg)
		check(t, s.flush(Overlay{string(mark): {}}))
		stop()
		for _, want := range []bool{true, false} {
			s, stop := start(t, cfg)
			if requested, restored := (TestHooks{s}).WantsFullSync(); (requested || restored) != want {
				t.Errorf("with the mark %s, WantsFullSync() = %t, %t, want either to be set: %t", mark, requested, restored, want)
			}
			converge(t, s, peer)
			stop()
		}
	}
}

// A tombstone is purged although many runs have followed that of its writer.
func TestTombstoneOfEarlyRun(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		thing := RefOf("thing", []byte("a"))
		schema := testSchema()
		schema.Members = func(Source) (map[gateway.ID]bool, error) { return map[gateway.ID]bool{testNode(0): false}, nil }
		s, stop := startWith(t, Config{Node: testNode(0)}, schema)
		defer stop()
		check(t, s.Submit(t.Context(), func(t *Tx) error { return errors.Join(t.Create(thing), t.Delete(thing)) }))
		restart(t, s, maxAcknowledged)
		time.Sleep(time.Second) // the clock must pass the tombstone's generation
		check(t, s.AcknowledgeTombstones(t.Context(), DefaultMaxAbsence))
		synctest.Wait()
		if n := must(s.CountTombstones()); n != 0 {
			t.Errorf("CountTombstones() = %d, want 0", n)
		}
	})
}

// A write that only an absent peer had still spreads after its run has left the digest.
func TestLateWriteOfEarlyRun(t *testing.T) {
	lost, restored, absent, peer := openReplica(t, 0), openReplica(t, 0), openReplica(t, 1), openReplica(t, 2)
	restart(t, lost, 1)
	pull(t, restored, lost)
	check(t, lost.SetSettings(t.Context(), map[string][]byte{"late": nil}))
	pull(t, absent, lost)
	restart(t, restored, 2*listedRuns)
	pull(t, peer, restored)
	pull(t, absent, peer)
	if lost.Mark().In(peer.Digest()) {
		t.Error("Mark().In(the peer's digest) = true before the peer has the late write")
	}
	pull(t, peer, absent)
	if _, ok, _ := peer.Setting("late"); !ok {
		t.Error("the late write has not reached the peer")
	}
	if !bytes.Equal(peer.Digest(), absent.Digest()) {
		t.Errorf("the peer's digest is %x, want %x", peer.Digest(), absent.Digest())
	}
}

// After a rollback of its disk, a gateway's run sorts before the runs that the disk has forgotten.
func TestRollbackBeyondListedRuns(t *testing.T) {
	before, after, peer := openReplica(t, 0), openReplica(t, 0), openReplica(t, 1)
	restart(t, before, 40)
	pull(t, peer, before)
	restart(t, after, 1)
	pull(t, after, peer)
	settled([]*Store{after})
	if after.Mark().In(peer.Digest()) {
		t.Error("the first write counts as copied too early")
	}
	pull(t, peer, after)
	if !after.Mark().In(peer.Digest()) {
		t.Error("the first write does not count as copied")
	}
	check(t, after.SetSettings(t.Context(), map[string][]byte{"next": nil}))
	if n := cellsFor(t, peer, after); n != 1 {
		t.Errorf("the delta for one write has %d cells, want 1", n)
	}
}

// BenchmarkWriteAfterRuns measures one write and its delta.
func BenchmarkWriteAfterRuns(b *testing.B) {
	for _, runs := range []int{10, 1000, 5000} {
		b.Run(fmt.Sprint(runs), func(b *testing.B) {
			from, to := openReplica(b, 0), openReplica(b, 1)
			restart(b, from, runs)
			pull(b, to, from)
			for b.Loop() {
				check(b, from.SetSettings(b.Context(), map[string][]byte{"a": nil}))
				pull(b, to, from)
			}
		})
	}
}
