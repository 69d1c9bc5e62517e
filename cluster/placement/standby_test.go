package placement

import (
	"math/rand/v2"
	"slices"
	"testing"

	"gatemesh/internal/gateway"
	"gatemesh/internal/testenv/seeded"

	"pgregory.net/rapid"
)

// Standby gateways get devices only if no active one has room.
func TestPlaceStandby(t *testing.T) {
	self, b, c, s := testNode(0), testNode(1), testNode(2), testNode(3)
	load := func(n gateway.ID, sessions int, standby bool) Load {
		return Load{Node: n, Sessions: sessions, Capacity: 10, Standby: standby}
	}
	draining, old := load(b, 0, false), load(b, 0, false)
	draining.Draining = true
	old.Age = MaxLoadAge
	for name, x := range map[string]struct {
		own   Load
		peers []Load
		want  gateway.ID
	}{
		"an active one has room":          {load(self, 9, false), []Load{load(s, 0, true)}, self},
		"it is full":                      {load(self, 10, false), []Load{load(s, 0, true)}, s},
		"another active one has room":     {load(self, 10, false), []Load{load(s, 0, true), load(b, 9, false)}, b},
		"all active ones are full":        {load(self, 10, false), []Load{load(s, 0, true), load(b, 10, false)}, s},
		"all are full":                    {load(self, 10, false), []Load{load(s, 10, true), load(b, 10, false)}, self},
		"at a standby":                    {load(self, 0, true), []Load{load(b, 9, false)}, b},
		"at a standby, which is full":     {load(self, 10, true), []Load{load(b, 9, false)}, b},
		"at a standby, the active full":   {load(self, 5, true), []Load{load(b, 10, false)}, self},
		"at a standby, the active drains": {load(self, 5, true), []Load{draining}, self},
		"at a standby, the active silent": {load(self, 5, true), []Load{old}, self},
		"at a standby, none active":       {load(self, 5, true), nil, self},
		"two standbys, none active":       {load(self, 5, true), []Load{load(s, 0, true)}, s},
		"two standbys, one active":        {load(self, 5, true), []Load{load(s, 0, true), load(c, 9, false)}, c},
	} {
		t.Run(name, func(t *testing.T) {
			for seed := range uint64(20) {
				got, here := Choose(x.own, x.peers, rand.New(rand.NewPCG(seed, 0)))
				if wantHere := x.want == self; got != x.want || here != wantHere {
					t.Errorf("seed %d: Choose() = %v, %t, want %v, %t", seed, got, here, x.want, wantHere)
				}
			}
			if got, want := ActiveHasRoom(x.own, x.peers), roomSomewhere(x.own, x.peers); got != want {
				t.Errorf("ActiveHasRoom() = %t, want %t", got, want)
			}
		})
	}
}

func roomSomewhere(own Load, peers []Load) bool {
	for _, l := range append(peers, own) {
		if !l.Standby && !l.Draining && l.Age < MaxLoadAge && l.Sessions < l.Capacity {
			return true
		}
	}
	return false
}

func drawWeighted(t *rapid.T) (all []Candidate) {
	for i := range rapid.IntRange(0, 8).Draw(t, "gateways") {
		all = append(all, Candidate{
			Node:     testNode(i),
			Capacity: rapid.IntRange(0, 3).Draw(t, "capacity"),
			Standby:  rapid.Bool().Draw(t, "standby"),
			Full:     rapid.Bool().Draw(t, "full"),
		})
	}
	return all
}

// Active gateways with room come first, then standby ones with room, then the others, and all gateways compute the
// same order.
func TestSuccessorsLaws(t *testing.T) {
	seeded.Check(t, func(t *rapid.T) {
		all := drawWeighted(t)
		device := testKey(rapid.IntRange(0, 99).Draw(t, "device"))
		dead := testNode(rapid.IntRange(0, 8).Draw(t, "dead"))
		rank := Successors(device, dead, all)
		at := func(n gateway.ID) Candidate {
			return all[slices.IndexFunc(all, func(w Candidate) bool { return w.Node == n })]
		}
		usable := filter(all, func(w Candidate) bool { return w.Node != dead && w.Capacity > 0 })
		if len(rank) != len(usable) {
			t.Fatalf("Successors() returns %d gateways, want all %d that are alive and have capacity", len(rank), len(usable))
		}
		spare := slices.ContainsFunc(usable, func(w Candidate) bool { return w.Standby && !w.Full })
		last := 0
		for _, n := range rank {
			w := at(n)
			class := 0
			switch {
			case w.Standby && w.Full:
				class = 3
			case w.Standby:
				class = 1
			case w.Full && spare:
				class = 2
			}
			if class < last {
				t.Fatalf("%+v comes too late in %v", w, rank)
			}
			last = class
		}
		shuffled := rapid.Permutation(all).Draw(t, "order")
		if other := Successors(device, dead, shuffled); !slices.Equal(rank, other) {
			t.Fatalf("Successors(the candidates shuffled) = %v, want %v", other, rank)
		}
		if len(rank) == 0 || slices.ContainsFunc(all, func(w Candidate) bool { return w.Standby || w.Full }) {
			return
		}
		gone := rank[rapid.IntRange(0, len(rank)-1).Draw(t, "gone")]
		less := filter(all, func(w Candidate) bool { return w.Node != gone })
		want := filter(rank, func(n gateway.ID) bool { return n != gone })
		if got := Successors(device, dead, less); !slices.Equal(got, want) {
			t.Fatalf("Successors(without %v) = %v, want %v", gone, got, want)
		}
	})
}
