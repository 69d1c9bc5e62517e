package crdt

import (
	"bytes"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

var feed = RefOf("set", []byte("feed"))

// setSchema declares the kind of feed. While allUpdated is false, some member keeps all removals.
func setSchema(allUpdated *atomic.Bool) Schema {
	schema := testSchema()
	schema.Kinds["set"] = Kind{Flags: func(string) Flags { return Lasting | Unbounded }}
	schema.AllPurgeEarly = func(*Tx) (bool, error) { return allUpdated.Load(), nil }
	return schema
}

// setReplicas holds replicas with setSchema, and their monotonic clock.
type setReplicas struct {
	all        []*Store
	allUpdated atomic.Bool
	elapsed    atomic.Int64
}

func openSetReplicas(t *testing.T, n int) *setReplicas {
	c := &setReplicas{}
	c.allUpdated.Store(true)
	monotonic := func() time.Time { return time.Now().Add(time.Duration(c.elapsed.Load())) }
	for i := range n {
		s, stop := startWith(t, Config{Node: testNode(i), Monotonic: monotonic}, setSchema(&c.allUpdated))
		t.Cleanup(stop)
		c.all = append(c.all, s)
	}
	return c
}

// batchOf returns sorted elements of 100 kB in all.
func batchOf(name ...any) (elements []string) {
	for i := range 50 {
		elements = append(elements, fmt.Sprintf("%v/%02d/%s", name, i, strings.Repeat("x", 1900)))
	}
	return elements
}

// putFeed makes feed have exactly the given elements.
func putFeed(t *testing.T, s *Store, elements []string) error {
	return s.Submit(t.Context(), func(tx *Tx) error { return tx.PutElements(feed, "members", elements...) })
}

func readFeed(t *testing.T, s *Store) (e *Entity) {
	t.Helper()
	check(t, s.View(func(txn Snapshot) (err error) {
		e, err = txn.Entity(feed)
		return err
	}))
	return e
}

func wantFeed(t *testing.T, want []string, all ...*Store) {
	t.Helper()
	want = slices.Sorted(slices.Values(want))
	for i, s := range all {
		if got := readFeed(t, s).Elements("members"); !slices.Equal(got, want) {
			t.Errorf("replica %d has %d elements, from %.20q, want %d, from %.20q", i, len(got), got[:min(len(got), 1)],
				len(want), want[:min(len(want), 1)])
		}
		checkIndexes(t, s)
	}
}

func TestSetIsReplacedWhileAReplicaIsAway(t *testing.T) {
	c := openSetReplicas(t, 3)
	a, connected, away := c.all[0], c.all[1], c.all[2]
	check(t, putFeed(t, a, batchOf("first")))
	converge(t, c.all...)

	for round := range 30 {
		check(t, putFeed(t, a, batchOf(round)))
		if pull(t, connected, a) {
			t.Fatalf("round %d: the connected replica asks for a full sync", round)
		}
	}
	checkSameCells(t, a, connected)

	converge(t, c.all...)
	wantFeed(t, batchOf(29), c.all...)
	checkSameCells(t, a, away)
}

func TestSetIsReplacedOnBothSidesOfASplit(t *testing.T) {
	c := openSetReplicas(t, 2)
	check(t, putFeed(t, c.all[0], batchOf("first")))
	converge(t, c.all...)

	for split := range 2 {
		for round := range 12 {
			for side, s := range c.all {
				check(t, putFeed(t, s, batchOf(split, side, round)))
			}
		}
		converge(t, c.all...)
		wantFeed(t, slices.Concat(batchOf(split, 0, 11), batchOf(split, 1, 11)), c.all...)
		checkSameCells(t, c.all...)
	}
}

// A removal must stay while its addition can still arrive from a replica that has not seen the removal.
func TestRemovalOfAnUncoveredAdditionIsKept(t *testing.T) {
	c := openSetReplicas(t, 2)
	a, b := c.all[0], c.all[1]
	check(t, putFeed(t, a, []string{"removed"}))

	// The transfer breaks off before the vector advances.
	p := must(DecodePart(parts(t, a, b.Digest())[0]))
	_, err := b.Merge(must(Encoder.Marshal(wirePart{Delta: 1, Cells: encodePlaced(p.cells)})))
	check(t, err)

	for round := range 6 {
		check(t, putFeed(t, b, batchOf(round)))
	}
	pull(t, b, a)
	wantFeed(t, batchOf(5), b)
}

func TestReplicasThatKeptAllRemovalsHeal(t *testing.T) {
	c := openSetReplicas(t, 2)
	a, b := c.all[0], c.all[1]
	c.allUpdated.Store(false)

	// Each side fills the entity. More would not fit at a member that keeps all removals.
	var last [2][]string
	for side, s := range c.all {
		for round := 0; ; round++ {
			err := putFeed(t, s, batchOf(side, round))
			if errors.Is(err, ErrTooLarge) {
				break
			}
			check(t, err)
			if round == 20 {
				t.Fatal("the replica accepts more writes than a member that keeps all removals can merge")
			}
			last[side] = batchOf(side, round)
		}
	}

	c.allUpdated.Store(true)
	for range 3 {
		pull(t, a, b)
		pull(t, b, a)
		c.elapsed.Add(int64(unmergedPause))
	}
	converge(t, a, b)
	wantFeed(t, slices.Concat(last[0], last[1]), a, b)
}

func TestUnmergedEntityHoldsUpNoOther(t *testing.T) {
	c := openSetReplicas(t, 2)
	a, b := c.all[0], c.all[1]

	// No two gateways can do this, but a split into many parts can.
	var elements [2][]string
	for side, s := range c.all {
		for i := range 6 {
			elements[side] = append(elements[side], batchOf(side, i)...)
			check(t, putFeed(t, s, elements[side]))
		}
	}
	check(t, b.SetSettings(t.Context(), map[string][]byte{"later": []byte("arrives")}))
	mark := b.Mark()

	for range 3 {
		pull(t, a, b)
		pull(t, a, b)
		if value, _, _ := a.Setting("later"); string(value) != "arrives" {
			t.Errorf("the later write is %q, want it merged", value)
		}
		if got := a.Unmerged(); !slices.Equal(got, []Ref{feed}) {
			t.Errorf("Unmerged() = %q, want the set", got)
		}
		if mark.In(a.Digest()) {
			t.Error("the digest covers writes that were skipped")
		}
		c.elapsed.Add(int64(unmergedPause))
	}

	// The way out: the set is emptied at this replica, and the rest is requested again.
	check(t, putFeed(t, a, nil))
	converge(t, a, b)
	wantFeed(t, elements[1], a, b)
	if got := a.Unmerged(); len(got) > 0 {
		t.Errorf("Unmerged() = %q after the merge, want none", got)
	}
}

func TestEntityBeyondOnePageIsRepaired(t *testing.T) {
	c := openSetReplicas(t, 2)
	a, b := c.all[0], c.all[1]
	var elements []string
	for i := range 6 {
		elements = append(elements, batchOf(i)...)
		check(t, putFeed(t, a, elements))
	}

	for after, more := []byte(nil), true; more; more = after != nil {
		page, next, err := a.RepairPage([]byte{feed.bucket()}, after)
		check(t, err)
		_, err = b.RepairCells(page)
		check(t, err)
		after = next
	}
	wantFeed(t, elements, b)
}

// Gateways exchange nothing while their digests are equal. That must not happen while both wait for a full sync.
func TestBothSidesAwaitAFullSync(t *testing.T) {
	c := openSetReplicas(t, 2)
	a, b := c.all[0], c.all[1]
	for round := range 6 {
		for side, s := range c.all {
			check(t, putFeed(t, s, batchOf(side, round)))
		}
	}

	// The deltas cross, so both get the same cells, and learn that they have missed a purge.
	toA, toB := parts(t, b, a.Digest()), parts(t, a, b.Digest())
	for s, delta := range map[*Store][][]byte{a: toA, b: toB} {
		for _, p := range delta {
			_, err := s.Merge(p)
			check(t, err)
		}
	}

	if bytes.Equal(a.Digest(), b.Digest()) {
		t.Error("the digests are equal, although neither replica covers the other's writes")
	}
}

func TestUnmergedEntityCausesOneFullSyncInEachPause(t *testing.T) {
	c := openSetReplicas(t, 2)
	a, b := c.all[0], c.all[1]
	for side, s := range c.all {
		var elements []string
		for i := range 6 {
			elements = append(elements, batchOf(side, i)...)
			check(t, putFeed(t, s, elements))
		}

		// The other side will have missed a purge.
		for round := range 4 {
			check(t, putFeed(t, s, slices.Concat(elements[50:], batchOf(side, "round", round))))
		}
	}

	for range 3 {
		pull(t, a, b)
	}
	for range 2 {
		if pull(t, a, b) {
			t.Fatal("the replica asks for another full sync, which cannot advance its vector")
		}
	}
}
