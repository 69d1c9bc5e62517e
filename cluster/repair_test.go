package cluster

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"testing"

	"gatemesh/cluster/crdt"
	"gatemesh/cluster/model"
)

// lose deletes an entity from the disk with its dots and indices, unnoticed by the store.
func lose(t *testing.T, s *Store, r ref) {
	t.Helper()
	check(t, s.update(context.Background(), func(x *tx) error { return hooks(s).Purge(x.Tx, r) }))
}

// repair copies the cells of differing buckets.
func repair(t *testing.T, to, from *Store) (pages int) {
	t.Helper()
	ours, err := to.BucketHashes()
	check(t, err)
	theirs, err := from.BucketHashes()
	check(t, err)
	buckets := ours.Diff(&theirs)
	for after := []byte(nil); ; pages++ {
		part, next, err := from.RepairPage(buckets, after)
		check(t, err)
		if len(part) > crdt.MaxPart {
			t.Fatalf("page of %d bytes", len(part))
		}
		_, err = to.RepairCells(part)
		check(t, err)
		if next == nil {
			return pages + 1
		}
		if bytes.Compare(next, after) <= 0 {
			t.Fatal("pages do not come in order")
		}
		after = next
	}
}

// TestRepairCells: cells that one of two replicas with equal vectors lost are restored.
func TestRepairCells(t *testing.T) {
	a, b := withPool(t, openReplica(t, 0), "10.0.0.0/24"), openReplica(t, 1)
	for i := range 20 {
		add(t, a, fmt.Sprint("d", i), testKey(i))
	}
	for i := range 12 {
		check(t, a.SetSettings(context.Background(), map[string][]byte{fmt.Sprint(i): make([]byte, 60<<10)}))
	}
	converge(t, a, b)
	for i := range 5 {
		lose(t, a, deviceRef(testKey(i)))
	}
	lose(t, b, settingRef("3"))
	lose(t, b, settingRef("4"))
	if !SameVector(a.Digest(), b.Digest()) || bytes.Equal(a.Digest(), b.Digest()) {
		t.Fatal("not the state that cannot be")
	}
	pull(t, storeState{a}, storeState{b})
	if _, err := a.Device(testKey(0)); !errors.Is(err, model.ErrNotFound) {
		t.Fatal("mended by itself")
	}
	repair(t, a, b)
	repair(t, b, a)
	same(t, a, b)
	sound(t, a)
	if !bytes.Equal(a.Digest(), b.Digest()) {
		t.Error("digests differ")
	}
	empty := openReplica(t, 2)
	if n := repair(t, empty, a); n < 3 {
		t.Errorf("%d pages, want several", n)
	}
	same(t, a, empty)
}

// TestBucketHashesReadTheDisk: hashes are computed from the disk, not from what was written, and must add up to the
// state hash.
func TestBucketHashesReadTheDisk(t *testing.T) {
	s := withPool(t, openReplica(t, 0), "10.0.0.0/24")
	_, err := s.BucketHashes()
	check(t, err)
	check(t, hooks(s).Overwrite(crdt.Overlay{string(crdt.EntityKey(settingRef("pool"))): nil}))
	_, err = s.BucketHashes()
	wantDamaged(t, "the hashes", err)
	_, _, err = s.RepairPage([]byte{0}, nil)
	wantDamaged(t, "a page", err)
}

func TestMissing(t *testing.T) {
	a, b := withPool(t, openReplica(t, 0), "10.0.0.0/24"), openReplica(t, 1)
	cells, ahead, err := a.Missing(b.Digest())
	check(t, err)
	if cells != 2 || ahead != 0 {
		t.Errorf("an empty one lacks %d, is ahead %d", cells, ahead)
	}
	cells, ahead, err = b.Missing(a.Digest())
	check(t, err)
	if cells != 0 || ahead != 1 {
		t.Errorf("a full one lacks %d, is ahead %d", cells, ahead)
	}
	mark := a.Mark()
	if mark.In(b.Digest()) || !mark.In(a.Digest()) {
		t.Error("the mark is at the wrong one")
	}
	converge(t, a, b)
	if cells, ahead, err = a.Missing(b.Digest()); cells != 0 || ahead != 0 || err != nil || !mark.In(b.Digest()) {
		t.Error(cells, ahead, err)
	}
}
