package crdt

import (
	"encoding/hex"
	"fmt"
	"math/rand/v2"
	"reflect"
	"testing"
	"time"

	"pgregory.net/rapid"

	"gatemesh/internal/testenv/seeded"
)

// someCells draws cells of a few replicas: every combination of generations, ranks, fields and equal times.
func someCells(t *rapid.T) []Cell {
	n := rapid.IntRange(1, 12).Draw(t, "cells")
	cells := make([]Cell, n)
	for i := range cells {
		c := Cell{
			Field:      rapid.SampledFrom([]string{"", "name", "off/1", "off/2", "tags#1"}).Draw(t, "field"),
			Generation: rapid.Uint64Range(1, 5).Draw(t, "life"),
			Stamp: Stamp{
				rapid.Uint64Range(1, 4).Draw(t, "time"),
				NewReplicaID(testNode(rapid.IntRange(0, 2).Draw(t, "node")), rapid.Uint64Range(0, 1).Draw(t, "incarnation")),
			},
			Seq:   uint64(i) + 1,
			Value: []byte(rapid.SampledFrom([]string{"", "a", "b"}).Draw(t, "value")),
		}
		if c.InSet() { // of a lasting set
			c.Generation = 0
		}
		if len(c.Field) > len("name") { // only the other fields have ranks
			c.Rank = rapid.Uint64Range(0, 3).Draw(t, "rank")
		}
		cells[i] = c.Encoded()
	}
	return cells
}

func merged(cells ...Cell) *Entity {
	e := &Entity{}
	for _, c := range cells {
		e.Merge(c)
	}
	return e
}

func (e *Entity) hash() string { return hex.EncodeToString(e.Encode()) }

// TestMergeLaws: the same cells in any order, number and grouping give one state.
func TestMergeLaws(t *testing.T) {
	seeded.Check(t, func(t *rapid.T) {
		cells := someCells(t)
		want := merged(cells...).hash()
		if got := merged(rapid.Permutation(cells).Draw(t, "order")...).hash(); got != want {
			t.Fatalf("not commutative: in another order the cells merge to %s, want %s", got, want)
		}
		if got := merged(append(cells, cells...)...).hash(); got != want {
			t.Fatalf("not idempotent: given twice, the cells merge to %s, want %s", got, want)
		}
		cut := rapid.IntRange(0, len(cells)).Draw(t, "cut")
		left, right := merged(cells[:cut]...), merged(cells[cut:]...)
		if got := merged(append(right.Clone().Cells, left.Cells...)...).hash(); got != want {
			t.Fatalf("not associative: in two groups the cells merge to %s, want %s", got, want)
		}
	})
}

// TestMergeAccounts: the cells that merge reports as taken and gone add up to the stored ones.
func TestMergeAccounts(t *testing.T) {
	seeded.Check(t, func(t *rapid.T) {
		e := &Entity{}
		stored := map[uint64]bool{} // by seq
		for _, c := range someCells(t) {
			taken, gone := e.Merge(c)
			if taken {
				stored[c.Seq] = true
			}
			for _, g := range gone {
				if !stored[g.Seq] {
					t.Fatalf("Merge(cell %d) reports cell %d as gone, which was not stored", c.Seq, g.Seq)
				}
				delete(stored, g.Seq)
			}
			if len(stored) != len(e.Cells) {
				t.Fatalf("after Merge(cell %d) the entity has %d cells, want %d", c.Seq, len(e.Cells), len(stored))
			}
		}
	})
}

// TestEditsSurviveABadClock: sixteen writers edit fifty fields, one of them with a clock that is an hour fast. An
// edit whose writer saw the value must win over it.
func TestEditsSurviveABadClock(t *testing.T) {
	const writers, fields, edits = 16, 50, 20_000
	rnd := rand.New(rand.NewPCG(1, 2))
	wall := time.Date(2026, 11, 20, 12, 0, 0, 0, time.UTC)
	clocks := make([]*clock, writers)
	at := wall
	for i := range clocks {
		offset := time.Duration(0)
		if i == 0 {
			offset = time.Hour
		}
		clocks[i] = newClock(func() time.Time { return at.Add(offset) }, func() time.Time { return at }, 0)
	}
	e := &Entity{}
	lost := 0
	for i := range edits {
		at = at.Add(10 * time.Millisecond)
		w := rnd.IntN(writers)
		field := fmt.Sprint("f", rnd.IntN(fields))
		now, _ := clocks[w].next()
		c := Cell{Field: field, Stamp: Stamp{now, NewReplicaID(testNode(w), 1)}, Seq: uint64(i) + 1}
		if old := e.Get(field); old != nil {
			c.Supersedes = old.History()
			c.Stamp.Time = max(c.Stamp.Time, old.Stamp.Time+1)
		}
		c = c.Encoded()
		if taken, _ := e.Merge(c); !taken {
			lost++
		}
		for _, o := range clocks {
			o.see(c.Stamp.Time)
		}
	}
	if lost > 0 {
		t.Errorf("%d of %d edits lost that had seen the value", lost, edits)
	}
	now, _ := clocks[1].next()
	if ahead := time.UnixMilli(int64(now >> 16)).Sub(at); ahead > MaxOffset+time.Millisecond {
		t.Errorf("a correct clock was pushed %v ahead, want at most %v", ahead, MaxOffset)
	}
}

// The clock always advances, however the wall clock steps. Received stamps push it at most MaxOffset beyond the latest
// time that the wall clock has shown.
func TestClock(t *testing.T) {
	seeded.Check(t, func(t *rapid.T) {
		wall := time.UnixMilli(1_000_000)
		c := newClock(func() time.Time { return wall }, time.Now, 0)
		last := uint64(0)
		top := wall
		for range rapid.IntRange(1, 50).Draw(t, "steps") {
			switch rapid.IntRange(0, 2).Draw(t, "step") {
			case 0:
				wall = wall.Add(time.Duration(rapid.IntRange(-2000, 2000).Draw(t, "ms")) * time.Millisecond)
				if wall.After(top) {
					top = wall
				}
			case 1:
				c.see(WallTime(wall.Add(time.Duration(rapid.IntRange(-5000, 3_600_000).Draw(t, "ahead")) * time.Millisecond)))
			}
			n, _ := c.next()
			if n <= last {
				t.Fatalf("next() = %d, want more than the last result %d", n, last)
			}
			const counterSlack = 100 // each step adds at most one to the logical counter
			if bound := WallTime(top.Add(MaxOffset)) + counterSlack; n > bound {
				t.Fatalf("next() = %d, want at most %d", n, bound)
			}
			last = n
		}
	})
}

// TestSeen: the newest stamp of each node is kept, whatever the order and grouping.
func TestSeen(t *testing.T) {
	some := rapid.SliceOfN(rapid.Custom(func(t *rapid.T) Stamp {
		return Stamp{
			Time:    rapid.Uint64Range(1, 50).Draw(t, "time"),
			Replica: NewReplicaID(testNode(rapid.IntRange(0, maxSupersedes-1).Draw(t, "node")), rapid.Uint64Range(0, 1).Draw(t, "incarnation")),
		}
	}), 0, 40)
	seeded.Check(t, func(t *rapid.T) {
		a, b := some.Draw(t, "a"), some.Draw(t, "b")
		want := newestPerNode(a, b)
		if got := newestPerNode(newestPerNode(b), newestPerNode(a), a); !reflect.DeepEqual(got, want) {
			t.Fatalf("newestPerNode() in another order and grouping = %v, want %v", got, want)
		}
		for _, s := range append(a, b...) {
			if !(&Cell{Supersedes: want}).Saw(&Cell{Stamp: s}) {
				t.Fatalf("%v is not seen by %v", s, want)
			}
		}
	})

	// Beyond maxSupersedes nodes, the oldest stamps are dropped.
	var many []Stamp
	for i := range 3 * maxSupersedes {
		many = append(many, Stamp{Time: uint64(i), Replica: NewReplicaID(testNode(i), 1)})
	}
	got := newestPerNode(many)
	if len(got) != maxSupersedes {
		t.Errorf("newestPerNode() of %d nodes keeps %d stamps, want %d", len(many), len(got), maxSupersedes)
	}
	if newest := many[len(many)-1]; !(&Cell{Supersedes: got}).Saw(&Cell{Stamp: newest}) {
		t.Errorf("newestPerNode() = %v, want the newest stamp %v in it", got, newest)
	}
}
