package cluster

import (
	"context"
	"errors"
	"testing"
)

func authorityOf(t *testing.T, s *Store) SharedKey {
	t.Helper()
	k, err := s.AuthorityKey(context.Background())
	check(t, err)
	return k
}

func TestAuthorityKey(t *testing.T) {
	c := newCrew(t, 4)
	c.keyed()
	ctx := context.Background()
	a, b, x, y := c.all[0], c.all[1], c.all[2], c.all[3]
	known := map[KeyID]bool{}
	agree := func(when string, some ...*Store) SharedKey {
		t.Helper()
		converge(t, some...)
		k := authorityOf(t, some[0])
		for _, s := range some {
			list, err := s.Conflicts()
			if got := authorityOf(t, s); got.Secret != k.Secret || len(list) > 0 || err != nil {
				t.Fatalf("%s: keys %s and %s, conflicts %v, %v", when, k.ID, got.ID, list, err)
			}
		}
		return k
	}

	known[authorityOf(t, a).ID], known[authorityOf(t, b).ID] = true, true
	first := agree("made in a partition", c.all...)
	if r := ring(t, a); len(known) != 2 || !known[first.ID] || r.Rotated() || len(r.Keys) != 2 {
		t.Errorf("key %s of %v, ring %v", first.ID, known, r.Keys)
	}
	_, err := a.RotateKey(ctx, GossipKey, false)
	check(t, err)
	if agree("rotation", c.all...).ID != first.ID {
		t.Error("a rotation has replaced the authority")
	}

	// Each side of a partition evicts a gateway, and the other evicted one gets that side's new key.
	check(t, a.Evict(ctx, memberNode(2)))
	check(t, b.Evict(ctx, memberNode(3)))
	for _, side := range [][]*Store{{y, a}, {x, b}} {
		k := agree("eviction", side...)
		if known[k.ID] || k.By != side[1].node {
			t.Errorf("after an eviction the key is %s, by %s", k.ID, k.By)
		}
		known[k.ID] = true
	}
	converge(t, a, b)
	if authorityOf(t, a).ID == authorityOf(t, b).ID {
		t.Error("after the partition no new keys are made")
	}
	last := agree("two evictions", a, b)
	if known[last.ID] {
		t.Error("an evicted gateway has the key")
	}

	// An evicted gateway writes a key that seems the oldest.
	check(t, x.update(ctx, func(t *tx) error {
		k := last
		k.Secret[0]++
		k.ID, k.Made = KeyIDOf(authorityKey, k.Secret), k.Made.AddDate(-1, 0, 0)
		return t.addKey(&k)
	}))
	pull(t, storeState{a}, storeState{x})
	if agree("forgery", a, b).ID != last.ID {
		t.Error("an evicted gateway has chosen the key")
	}
	check(t, a.Evict(ctx, memberNode(1)))
	check(t, b.Learn(a.node, a.Epochs().Chain.Encode()))
	if _, err := b.AuthorityKey(ctx); !errors.Is(err, ErrNotMember) {
		t.Errorf("an evicted gateway makes a key: %v", err)
	}
}
