package crdt

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"testing"
)

// TestParts: the vector advances correctly when parts of a delta are lost, repeated or mixed.
func TestParts(t *testing.T) {
	a := openReplica(t, 0)
	for i := range 12 {
		check(t, a.SetSettings(context.Background(), map[string][]byte{fmt.Sprint(i): make([]byte, 60<<10)}))
	}
	t.Run("complete", func(t *testing.T) {
		b := openReplica(t, 1)
		ps := parts(t, a, nil)
		if len(ps) < 3 {
			t.Fatalf("%d parts, want several", len(ps))
		}
		for i, p := range ps {
			if i < len(ps)-1 && bytes.Equal(b.Digest(), a.Digest()) {
				t.Error("the vector moved before the last part")
			}
			behind, err := b.Merge(p)
			check(t, err)
			if behind {
				t.Errorf("behind at part %d", i)
			}
		}
		if !bytes.Equal(a.Digest(), b.Digest()) {
			t.Error("not equal")
		}
		same(t, a, b)
		for range parts(t, a, b.Digest()) {
			t.Error("something to send where nothing is missing")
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
				x, err := b.Merge(p)
				check(t, err)
				behind = behind || x
			}
			if lost < len(ps)-1 && !behind {
				t.Errorf("part %d lost, not behind", lost)
			}
			if v, err := b.ExpandDigest(b.Digest()); err != nil || len(v) > 0 {
				t.Errorf("part %d lost, vector %v, %v", lost, v, err)
			}
			pull(t, b, a)
			same(t, a, b)
		}
	})
	t.Run("doubled and mixed", func(t *testing.T) {
		b := openReplica(t, 1)
		one, two := parts(t, a, nil), parts(t, a, nil)
		for i := range one {
			for _, p := range [][]byte{one[i], two[i], one[i], two[max(i-1, 0)]} {
				if behind, err := b.Merge(p); behind || err != nil {
					t.Fatal(behind, err)
				}
			}
		}
		same(t, a, b)
		if !bytes.Equal(a.Digest(), b.Digest()) {
			t.Error("not equal")
		}
	})
	t.Run("too many at once", func(t *testing.T) {
		b := openReplica(t, 1)
		first := parts(t, a, nil)
		_, err := b.Merge(first[0])
		check(t, err)
		for range maxDeltas {
			_, err := b.Merge(parts(t, a, nil)[0])
			check(t, err)
		}
		behind := false
		for _, p := range first[1:] {
			x, err := b.Merge(p)
			check(t, err)
			behind = behind || x
		}
		if !behind || len(b.incoming.order) > maxDeltas {
			t.Error("a forgotten delta moved the vector")
		}
	})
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
			t.Error("not behind")
		}
	}
	if _, ok, _ := c.Setting("two"); !ok {
		t.Error("the write was not applied")
	}
	if behind := pull(t, c, a); behind {
		t.Error("behind after a pull")
	}
	if _, ok, _ := c.Setting("one"); !ok {
		t.Error("a write was passed over")
	}
}

// TestBeyondTheSendersVector: a replica passes on cells from an incomplete delta, even if their writer is gone and
// both vectors are equal.
func TestBeyondTheSendersVector(t *testing.T) {
	a := openReplica(t, 0)
	for i := range 12 {
		check(t, a.SetSettings(context.Background(), map[string][]byte{fmt.Sprint(i): make([]byte, 60<<10)}))
	}
	ps := parts(t, a, nil)
	b, c := openReplica(t, 1), openReplica(t, 2)
	_, err := b.Merge(ps[0])
	check(t, err)
	_, err = c.Merge(ps[1])
	check(t, err)
	if bytes.Equal(b.Digest(), c.Digest()) {
		t.Fatal("equal digests of different states")
	}
	converge(t, b, c)
	same(t, b, c)
	for _, p := range parts(t, a, nil) {
		_, err := b.Merge(p)
		check(t, err)
	}
	converge(t, b, c)
	same(t, a, b, c)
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
		t.Error("the same incarnation still")
	}
	converge(t, one, two, peer)
	same(t, one, two, peer)
	for name, want := range map[string]string{"a": "one", "one0": "one", "one1": "one", "one2": "one", "two": string(make([]byte, 50<<10))} {
		if v, ok, err := peer.Setting(name); !ok || err != nil || string(v) != want {
			t.Errorf("setting %s is %.10q, %v, %v", name, v, ok, err)
		}
	}
	for _, s := range []*Store{one, two, peer} {
		sound(t, s)
	}
}

// TestCloneOfTheDead is TestClonedGateway with the other copy gone: its writes come back from the peer, although this
// one used their numbers again.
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
	same(t, two, peer)
	for _, name := range []string{"dead0", "dead1", "dead2", "dead3", "two"} {
		for i, s := range []*Store{two, peer} {
			if _, ok, err := s.Setting(name); !ok || err != nil {
				t.Errorf("replica %d: setting %s: %v, %v", i, name, ok, err)
			}
		}
	}
}

// wirePartOf makes a part with cells of a node that does not run.
func wirePartOf(t *testing.T, w wirePart, fields map[string]int) []byte {
	t.Helper()
	seq := uint64(0)
	for _, f := range slices.Sorted(maps.Keys(fields)) {
		seq++
		c := Cell{
			Field: f, Stamp: Stamp{1, NewReplicaID(testNode(50), 1)}, Seq: seq, Value: make([]byte, fields[f]),
		}.Encoded()
		w.Cells = append(w.Cells, encodePlaced([]PlacedCell{{settingRef("large"), c}})...)
	}
	b, err := Encoder.Marshal(w)
	check(t, err)
	return b
}

// TestLargeEntities: a part whose cells belong to large entities is merged in several transactions; one that does not
// fit at all does not advance the vector.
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
		t.Fatalf("%d parts, want one", n)
	}
	converge(t, a, b)
	same(t, a, b)

	for i := range 8 {
		fields := map[string]int{}
		for j := range 3 {
			fields[fmt.Sprint(i, "-", j)] = 60 << 10
		}
		part := wirePartOf(t, wirePart{Delta: 7, Index: uint64(i)}, fields)
		if _, err := b.Merge(part); err != nil {
			if !errors.Is(err, ErrTooLarge) {
				t.Fatal(err)
			}
			to := Vector{NewReplicaID(testNode(50), 1): 3}.wire()
			last := wirePartOf(t, wirePart{Delta: 7, Index: uint64(i) + 1, Last: true, From: &wireSummary{}, To: &to}, nil)
			if behind, err := b.Merge(last); !behind || err != nil {
				t.Errorf("the vector moved past a part that was not merged: %v, %v", behind, err)
			}
			return
		}
	}
	t.Fatal("the large entity was taken")
}

// TestCloneSeenByDigest: a digest that is ahead of our own writes reveals a clone.
func TestCloneSeenByDigest(t *testing.T) {
	s := openReplica(t, 0)
	check(t, s.SetSettings(context.Background(), map[string][]byte{"a": nil}))
	own := *s.replica.Load()
	for range parts(t, s, encodeDigest(vectorSummary{listed: Vector{own: 9}}, 0, epochSummary{})) {
		continue
	}
	settled([]*Store{s})
	settled([]*Store{s})
	if *s.replica.Load() == own {
		t.Error("the same incarnation still")
	}
	check(t, s.View(func(txn Snapshot) error {
		heads, err := ReadHeads(txn)
		if h := heads[own]; h.Seq != 0 || h.Cells != 0 {
			t.Errorf("the old incarnation's head is %+v: what its other copy wrote would not come in", heads[own])
		}
		return err
	}))
	sound(t, s)
}

// TestRestoredBackup replaces a store by an old copy. Its newer writes come back from the others, and they get its
// next ones.
func TestRestoredBackup(t *testing.T) {
	ctx := context.Background()
	now, old, peer := openReplica(t, 0), openReplica(t, 0), openReplica(t, 1)
	check(t, now.SetSettings(ctx, map[string][]byte{"a": []byte("1")}))
	pull(t, old, now) // the copy, which gets a new incarnation when opened
	check(t, now.SetSettings(ctx, map[string][]byte{"b": []byte("2")}))
	pull(t, peer, now)
	check(t, old.SetSettings(ctx, map[string][]byte{"c": []byte("3")}))
	converge(t, old, peer)
	same(t, old, peer)
	for name, want := range map[string]string{"a": "1", "b": "2", "c": "3"} {
		if v, _, _ := peer.Setting(name); string(v) != want {
			t.Errorf("setting %s is %q", name, v)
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
		if len(v.listed) != min(i+1, listedRuns) || v.listed[s.Replica()] != 1 {
			t.Errorf("run %d: the digest lists %v", i, v.listed)
		}
		sound(t, s)
		stop()
	}
}

func TestInvalidParts(t *testing.T) {
	s := openReplica(t, 0)
	check(t, s.SetSettings(context.Background(), map[string][]byte{"a": nil}))
	p := parts(t, s, nil)[0]
	bad := map[string][]byte{
		"empty": nil, "garbage": []byte("garbage"), "cut": p[:len(p)-1], "long": append(slices.Clone(p), 0),
		"huge": make([]byte, MaxPart+1),
	}
	for _, name := range slices.Sorted(maps.Keys(bad)) {
		if _, err := s.Merge(bad[name]); !errors.Is(err, ErrInvalidPart) {
			t.Errorf("%s: %v", name, err)
		}
	}
	n := 0
	for _, err := range s.Delta([]byte("garbage")) {
		n++
		if !errors.Is(err, ErrInvalidPart) {
			t.Error(err)
		}
	}
	if n != 1 {
		t.Errorf("an invalid digest yielded %d times", n)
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
				t.Fatal(err)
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
					t.Fatalf("cell %d of %q came back otherwise", i, r)
				}
				a, seq, at, ok := CutDot(DotKey(r, &e.Cells[i]))
				if !ok || a != e.Cells[i].Stamp.Replica || seq != e.Cells[i].Seq || at != r {
					t.Fatalf("dot of cell %d of %q came back otherwise", i, r)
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
				t.Fatal(err)
			}
			if err == nil {
				if _, err := DecodePart(p); err != nil {
					t.Fatal(err)
				}
			}
		}
	})
}
