package crdt

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"
)

// TestParts: the vector advances correctly when parts of a delta are lost, repeated or mixed.
func TestParts(t *testing.T) {
	a := openReplica(t, 0)
	fillSeveralParts(t, a)
	t.Run("complete", func(t *testing.T) {
		b := openReplica(t, 1)
		ps := parts(t, a, nil)
		if len(ps) < 3 {
			t.Fatalf("the delta has %d parts, want at least 3", len(ps))
		}
		for i, p := range ps {
			if i < len(ps)-1 && bytes.Equal(b.Digest(), a.Digest()) {
				t.Error("the vector moved before the last part")
			}
			behind, err := b.Merge(p)
			check(t, err)
			if behind {
				t.Errorf("Merge(part %d) reports a missing part, want none", i)
			}
		}
		if !bytes.Equal(a.Digest(), b.Digest()) {
			t.Errorf("after all parts the digest is %x, want the sender's %x", b.Digest(), a.Digest())
		}
		checkSameCells(t, a, b)
		if n := len(parts(t, a, b.Digest())); n > 0 {
			t.Errorf("the delta for an equal replica has %d parts, want none", n)
		}
	})
	t.Run("one lost", func(t *testing.T) {
		ps := parts(t, a, nil)
		for lost := range ps {
			b := openReplica(t, 1)
			behind := false
			for i, p := range ps {
				if i == lost {
					continue
				}
				gap, err := b.Merge(p)
				check(t, err)
				behind = behind || gap
			}
			if lost < len(ps)-1 && !behind {
				t.Errorf("part %d is lost, but no Merge reports a missing part", lost)
			}
			if v, err := b.ExpandDigest(b.Digest()); err != nil || len(v) > 0 {
				t.Errorf("part %d is lost: ExpandDigest() = %v, %v, want an empty vector", lost, v, err)
			}
			pull(t, b, a)
			checkSameCells(t, a, b)
		}
	})
	t.Run("doubled and mixed", func(t *testing.T) {
		b := openReplica(t, 1)
		one, two := parts(t, a, nil), parts(t, a, nil)
		for i := range one {
			for _, p := range [][]byte{one[i], two[i], one[i], two[max(i-1, 0)]} {
				if behind, err := b.Merge(p); behind || err != nil {
					t.Fatalf("round %d: Merge() = %t, %v, want false, nil", i, behind, err)
				}
			}
		}
		checkSameCells(t, a, b)
		if !bytes.Equal(a.Digest(), b.Digest()) {
			t.Errorf("after all parts the digest is %x, want the sender's %x", b.Digest(), a.Digest())
		}
	})
	t.Run("too many at once", func(t *testing.T) {
		b := openReplica(t, 1)
		first := parts(t, a, nil)
		_, err := b.Merge(first[0])
		check(t, err)
		for range maxDeltas { // these make b forget the first delta
			_, err := b.Merge(parts(t, a, nil)[0])
			check(t, err)
		}
		behind := false
		for _, p := range first[1:] {
			gap, err := b.Merge(p)
			check(t, err)
			behind = behind || gap
		}
		if !behind {
			t.Error("no Merge of the rest of a forgotten delta reports a missing part")
		}
		if n := len(b.incoming.order); n > maxDeltas {
			t.Errorf("%d deltas are tracked, want at most %d", n, maxDeltas)
		}
	})
}

// fillSeveralParts writes so much that a delta with all cells has at least three parts.
func fillSeveralParts(t *testing.T, s *Store) {
	t.Helper()
	for i := range 12 {
		check(t, s.SetSettings(t.Context(), map[string][]byte{fmt.Sprint(i): make([]byte, 60<<10)}))
	}
}

// TestDeltaForAnother: a delta made for a replica that knew more is merged but does not advance the vector.
func TestDeltaForAnother(t *testing.T) {
	ctx := context.Background()
	a, b, c := openReplica(t, 0), openReplica(t, 1), openReplica(t, 2)
	check(t, a.SetSettings(ctx, map[string][]byte{"one": nil}))
	pull(t, b, a)
	check(t, a.SetSettings(ctx, map[string][]byte{"two": nil}))
	for _, p := range parts(t, a, b.Digest()) {
		behind, err := c.Merge(p)
		check(t, err)
		if !behind {
			t.Error("Merge(a delta for another replica) reports nothing missing")
		}
	}
	if _, ok, _ := c.Setting("two"); !ok {
		t.Error("the write in the delta for another replica was not applied")
	}
	if behind := pull(t, c, a); behind {
		t.Error("Merge(a delta for this replica) reports a missing part")
	}
	if _, ok, _ := c.Setting("one"); !ok {
		t.Error("the write that the first delta omitted has never arrived")
	}
}

// TestBeyondTheSendersVector: a replica passes on cells from an incomplete delta, even if their writer is gone and
// both vectors are equal.
func TestBeyondTheSendersVector(t *testing.T) {
	a := openReplica(t, 0)
	fillSeveralParts(t, a)
	ps := parts(t, a, nil)
	b, c := openReplica(t, 1), openReplica(t, 2)
	_, err := b.Merge(ps[0])
	check(t, err)
	_, err = c.Merge(ps[1])
	check(t, err)
	if bytes.Equal(b.Digest(), c.Digest()) {
		t.Fatal("two replicas have merged different parts, but have equal digests")
	}
	converge(t, b, c)
	checkSameCells(t, b, c)
	for _, p := range parts(t, a, nil) {
		_, err := b.Merge(p)
		check(t, err)
	}
	converge(t, b, c)
	checkSameCells(t, a, b, c)
}

// TestClonedGateway runs two copies of a gateway with one incarnation, as after cloning a running machine. No write
// of either is lost.
func TestClonedGateway(t *testing.T) {
	ctx := context.Background()
	one, two, peer := openReplica(t, 0), openReplica(t, 0), openReplica(t, 1)
	two.replica.Store(one.replica.Load())
	check(t, one.SetSettings(ctx, map[string][]byte{"a": []byte("one"), "both": []byte("one")}))
	pull(t, two, one) // the copy's current state
	for i := range 3 {
		check(t, one.SetSettings(ctx, map[string][]byte{fmt.Sprint("one", i): []byte("one")}))
	}
	pull(t, peer, one)
	check(t, two.SetSettings(ctx, map[string][]byte{"two": make([]byte, 50<<10)}))
	before := *two.replica.Load()
	pull(t, two, peer)
	if !settled([]*Store{two}) && *two.replica.Load() == before {
		t.Error("the store keeps its incarnation, although a clone has written with it")
	}
	converge(t, one, two, peer)
	checkSameCells(t, one, two, peer)
	for name, want := range map[string]string{"a": "one", "one0": "one", "one1": "one", "one2": "one", "two": string(make([]byte, 50<<10))} {
		if v, _, err := peer.Setting(name); err != nil || string(v) != want {
			t.Errorf("at the peer, Setting(%q) = %.10q, %v, want %.10q", name, v, err, want)
		}
	}
	for _, s := range []*Store{one, two, peer} {
		checkIndexes(t, s)
	}
}

// TestCloneOfTheDead is TestClonedGateway with the other copy gone. The writes of the dead copy come back from the
// peer, although the surviving copy has used their sequence numbers again.
func TestCloneOfTheDead(t *testing.T) {
	ctx := context.Background()
	dead, two, peer := openReplica(t, 0), openReplica(t, 0), openReplica(t, 1)
	two.replica.Store(dead.replica.Load())
	for i := range 4 {
		check(t, dead.SetSettings(ctx, map[string][]byte{fmt.Sprint("dead", i): nil}))
		if i == 0 {
			pull(t, two, dead)
		}
	}
	pull(t, peer, dead)
	check(t, two.SetSettings(ctx, map[string][]byte{"two": nil}))
	converge(t, two, peer)
	checkSameCells(t, two, peer)
	for _, name := range []string{"dead0", "dead1", "dead2", "dead3", "two"} {
		for i, s := range []*Store{two, peer} {
			if _, ok, err := s.Setting(name); !ok || err != nil {
				t.Errorf("replica %d: Setting(%q) finds it: %t, %v, want true", i, name, ok, err)
			}
		}
	}
}

// TestLargeEntities: a part whose cells belong to large entities is merged in several transactions.
func TestLargeEntities(t *testing.T) {
	ctx := context.Background()
	a, b := openReplica(t, 0), openReplica(t, 1)
	for i := range 40 {
		check(t, a.SetSettings(ctx, map[string][]byte{fmt.Sprint(i): make([]byte, 60<<10)}))
	}
	pull(t, b, a)
	for i := range 40 { // small fields besides the large ones, as from a newer version
		check(t, a.Submit(ctx, func(tx *Tx) error { return tx.Put(settingRef(fmt.Sprint(i)), "note", []byte{1}) }))
	}
	if n := len(parts(t, a, b.Digest())); n != 1 {
		t.Fatalf("the delta with the small fields has %d parts, want 1", n)
	}
	converge(t, a, b)
	checkSameCells(t, a, b)
}

// TestCloneSeenByDigest: a digest that is ahead of our own writes reveals a clone.
func TestCloneSeenByDigest(t *testing.T) {
	s := openReplica(t, 0)
	check(t, s.SetSettings(context.Background(), map[string][]byte{"a": nil}))
	own := *s.replica.Load()
	digestAhead := encodeDigest(vectorSummary{listed: Vector{own: 9}}, 0, epochSummary{})
	parts(t, s, digestAhead)
	settled([]*Store{s})
	settled([]*Store{s})
	if *s.replica.Load() == own {
		t.Error("the store keeps its incarnation, although a clone has written with it")
	}
	check(t, s.View(func(txn Snapshot) error {
		heads, err := ReadHeads(txn)
		if h := heads[own]; h.Seq != 0 || h.Cells != 0 {
			t.Errorf("the old incarnation's head is %+v, want Seq and Cells 0, so that the clone's writes can be merged", h)
		}
		return err
	}))
	checkIndexes(t, s)
}

// TestRestoredBackup replaces a store by an old copy. The writes that the copy lacks come back from the peer, and the
// peer gets the copy's next writes.
func TestRestoredBackup(t *testing.T) {
	ctx := context.Background()
	now, old, peer := openReplica(t, 0), openReplica(t, 0), openReplica(t, 1)
	check(t, now.SetSettings(ctx, map[string][]byte{"a": []byte("1")}))
	pull(t, old, now) // the copy, which gets a new incarnation when opened
	check(t, now.SetSettings(ctx, map[string][]byte{"b": []byte("2")}))
	pull(t, peer, now)
	check(t, old.SetSettings(ctx, map[string][]byte{"c": []byte("3")}))
	converge(t, old, peer)
	checkSameCells(t, old, peer)
	for name, want := range map[string]string{"a": "1", "b": "2", "c": "3"} {
		if v, _, _ := peer.Setting(name); string(v) != want {
			t.Errorf("at the peer, Setting(%q) = %q, want %q", name, v, want)
		}
	}
}

// TestDeadIncarnations: the digest does not grow with each restart, and lists the current run.
func TestDeadIncarnations(t *testing.T) {
	dir := t.TempDir()
	for i := range 8 {
		s, stop := start(t, Config{Dir: dir, Node: testNode(0)})
		check(t, s.SetSettings(context.Background(), map[string][]byte{"started": {byte(i)}}))
		v, _, err := decodeDigest(s.Digest())
		check(t, err)
		if got, want := len(v.listed), min(i+1, listedRuns); got != want {
			t.Errorf("run %d: the digest lists %d runs, want %d", i, got, want)
		}
		if got := v.listed[s.Replica()]; got != 1 {
			t.Errorf("run %d: the digest lists %d writes of the current run, want 1", i, got)
		}
		checkIndexes(t, s)
		stop()
	}
}

func TestInvalidParts(t *testing.T) {
	s := openReplica(t, 0)
	check(t, s.SetSettings(context.Background(), map[string][]byte{"a": nil}))
	p := parts(t, s, nil)[0]
	bad := map[string][]byte{
		"empty":           nil,
		"garbage":         []byte("garbage"),
		"truncated":       p[:len(p)-1],
		"a trailing byte": append(slices.Clone(p), 0),
		"too large":       make([]byte, MaxPart+1),
	}
	for name, part := range bad {
		t.Run(name, func(t *testing.T) {
			if _, err := s.Merge(part); !errors.Is(err, ErrInvalidPart) {
				t.Errorf("Merge() = %v, want ErrInvalidPart", err)
			}
		})
	}
	n := 0
	for _, err := range s.Delta([]byte("garbage")) {
		n++
		if !errors.Is(err, ErrInvalidPart) {
			t.Errorf("Delta(garbage) yields the error %v, want ErrInvalidPart", err)
		}
	}
	if n != 1 {
		t.Errorf("Delta(garbage) yields %d times, want once", n)
	}
	for range s.Delta(nil) {
		break // a consumer may stop early
	}
}

// FuzzPart decodes random parts without a store: decoding is bounded, and decoded cells survive merging, encoding and
// decoding.
func FuzzPart(f *testing.F) {
	src := openReplica(f, 0)
	check(f, src.SetSettings(context.Background(), map[string][]byte{"a": {1}, "b": nil}))
	for p := range src.Delta(nil) {
		f.Add(p)
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		p, err := DecodePart(b)
		if err != nil {
			if !errors.Is(err, ErrInvalidPart) {
				t.Fatalf("DecodePart() = %v, want nil or ErrInvalidPart", err)
			}
			return
		}
		all := map[Ref]*Entity{}
		for _, r := range p.cells {
			if all[r.Ref] == nil {
				all[r.Ref] = &Entity{}
			}
			all[r.Ref].Merge(r.Cell)
		}
		for r, e := range all {
			b := e.Encode()
			back, err := DecodeEntity(b)
			check(t, err)
			for i := range e.Cells {
				if back.Cells[i].Compare(&e.Cells[i]) != 0 {
					t.Fatalf("cell %d of %q decodes as %+v, want %+v", i, r, back.Cells[i], e.Cells[i])
				}
				replica, seq, ref, ok := CutDot(DotKey(r, &e.Cells[i]))
				if got, want := (dot{replica, seq}), e.Cells[i].dot(); !ok || got != want {
					t.Fatalf("CutDot() of cell %d of %q gives the dot %v, %t, want %v", i, r, got, ok, want)
				}
				if ref != r {
					t.Fatalf("CutDot() of cell %d gives the ref %q, want %q", i, ref, r)
				}
			}
		}
	})
}

// FuzzDigest decodes random digests: each is refused with ErrInvalidPart or answered.
func FuzzDigest(f *testing.F) {
	s := openReplica(f, 0)
	check(f, s.SetSettings(context.Background(), map[string][]byte{"a": nil}))
	f.Add(s.Digest())
	f.Add([]byte{})
	f.Add(encodeDigest(tableOf(vectorOfRuns(2, 5, 7)).summary(testSchema().Departed), 1, epochSummary{}))
	f.Fuzz(func(t *testing.T, b []byte) {
		for p, err := range s.Delta(b) {
			if err != nil && !errors.Is(err, ErrInvalidPart) {
				t.Fatalf("Delta() yields the error %v, want nil or ErrInvalidPart", err)
			}
			if err == nil {
				if _, err := DecodePart(p); err != nil {
					t.Fatalf("DecodePart(a part from Delta) = %v, want nil", err)
				}
			}
		}
	})
}
