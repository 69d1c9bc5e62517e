package cluster

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"gatemesh/internal/gateway"
	"gatemesh/internal/testenv/seeded"
)

// ringOf returns a keyring with keys of the given generations, which are also their IDs.
func ringOf(generations ...uint64) *Keyring {
	r := &Keyring{Former: map[KeyID]KeyKind{}, Status: map[gateway.ID]map[KeyKind]KeyStatus{}}
	for _, g := range generations {
		r.Keys = append(r.Keys, SharedKey{ID: KeyID{byte(g)}, Kind: GossipKey, Generation: g})
	}
	return r
}

// withStatus adds the status of member i: the generation that it uses, and the generations that it accepts.
func (r *Keyring) withStatus(i int, uses uint64, holds ...uint64) *Keyring {
	h := KeyStatus{Uses: KeyID{byte(uses)}}
	for _, g := range holds {
		h.Accepts = append(h.Accepts, KeyID{byte(g)})
	}
	r.Status[testNode(i)] = map[KeyKind]KeyStatus{GossipKey: h}
	return r
}

// with changes the i-th key.
func (r *Keyring) with(i int, change func(*SharedKey)) *Keyring {
	change(&r.Keys[i])
	return r
}

func TestNextRotationStep(t *testing.T) {
	urgent := func(k *SharedKey) { k.Urgent = true }
	behind := func(i int) func(*SharedKey) { return func(k *SharedKey) { k.Skipped = []gateway.ID{testNode(i)} } }
	for _, c := range []struct {
		name    string
		ring    *Keyring
		present []int // of members 0, 1 and 2; 0 decides
		use     uint64
		remove  []uint64
		waits   []int
	}{
		{name: "one key", ring: ringOf(1), present: []int{0, 1, 2}, use: 1},
		{name: "a new key, and no status", ring: ringOf(2, 1), present: []int{0, 1, 2}, use: 1, waits: []int{0, 1, 2}},
		{
			name:    "a present member lacks the new key",
			ring:    ringOf(2, 1).withStatus(0, 1, 1, 2).withStatus(1, 1, 1, 2).withStatus(2, 1, 1),
			present: []int{0, 1, 2},
			use:     1,
			waits:   []int{0, 1, 2},
		},
		{
			name:    "an absent member lacks the new key",
			ring:    ringOf(2, 1).withStatus(0, 1, 1, 2).withStatus(1, 1, 1, 2).withStatus(2, 1, 1),
			present: []int{0, 1},
			use:     2,
			waits:   []int{0, 1, 2},
		},
		{
			name:    "all accept the new key",
			ring:    ringOf(2, 1).withStatus(0, 1, 1, 2).withStatus(1, 1, 1, 2).withStatus(2, 1, 1, 2),
			present: []int{0, 1, 2},
			use:     2,
			waits:   []int{0, 1, 2},
		},
		{
			name:    "a member never returns to the old key",
			ring:    ringOf(2, 1).withStatus(0, 2, 1, 2).withStatus(1, 2, 1, 2),
			present: []int{0, 1, 2},
			use:     2,
			waits:   []int{2},
		},
		{
			name:    "all use the new key",
			ring:    ringOf(2, 1).withStatus(0, 2, 1, 2).withStatus(1, 2, 1, 2).withStatus(2, 2, 1, 2),
			present: []int{0},
			use:     2,
			remove:  []uint64{1},
		},
		{
			name:    "a skipped member does not delay the removal",
			ring:    ringOf(2, 1).with(0, behind(2)).withStatus(0, 2, 1, 2).withStatus(1, 2, 1, 2),
			present: []int{0, 1},
			use:     2,
			remove:  []uint64{1},
		},
		{
			name:    "a skipped member that is present does not delay the use",
			ring:    ringOf(2, 1).with(0, behind(2)).withStatus(0, 1, 1, 2).withStatus(1, 1, 1, 2),
			present: []int{0, 1, 2},
			use:     2,
			waits:   []int{0, 1},
		},
		{
			name:    "an urgent key waits for no absent member",
			ring:    ringOf(2, 1).with(0, urgent).withStatus(0, 2, 1, 2).withStatus(1, 2, 1, 2),
			present: []int{0, 1},
			use:     2,
			remove:  []uint64{1},
		},
		{
			name:    "an urgent key waits for a present member",
			ring:    ringOf(2, 1).with(0, urgent).withStatus(0, 2, 1, 2).withStatus(1, 2, 1, 2),
			present: []int{0, 1, 2},
			use:     2,
			waits:   []int{2},
		},
		{
			name:    "any newer key frees the oldest",
			ring:    ringOf(3, 2, 1).withStatus(0, 3, 1, 2, 3).withStatus(1, 3, 1, 2, 3).withStatus(2, 2, 1, 2),
			present: []int{0, 1},
			use:     3,
			remove:  []uint64{1},
		},
		{
			name:    "an urgent key, then an ordinary key",
			ring:    ringOf(3, 2, 1).with(1, urgent).withStatus(0, 3, 1, 2, 3).withStatus(1, 3, 1, 2, 3),
			present: []int{0, 1},
			use:     3,
			remove:  []uint64{1},
		},
	} {
		next := NextRotationStep(c.ring, GossipKey, testNode(0), []gateway.ID{testNode(0), testNode(1), testNode(2)},
			func(n gateway.ID) bool {
				return slices.ContainsFunc(c.present, func(i int) bool { return testNode(i) == n })
			})
		var waits, remove []string
		for _, i := range c.waits {
			waits = append(waits, testNode(i).String())
		}
		for _, g := range c.remove {
			remove = append(remove, KeyID{byte(g)}.String())
		}
		wantEqual(t, c.name+": Use", next.Use, KeyID{byte(c.use)})
		wantEqual(t, c.name+": Remove", fmt.Sprint(next.Remove), fmt.Sprint(remove))
		wantEqual(t, c.name+": WaitsFor", fmt.Sprint(next.WaitsFor), fmt.Sprint(waits))
	}
}

// ringReplica models a member's keyring, merged as the store does.
type ringReplica struct {
	keys   map[KeyID]SharedKey
	gone   map[KeyID]bool
	held   map[gateway.ID]KeyStatus
	order  map[gateway.ID]int // versions of the statuses
	behind map[KeyID]map[gateway.ID]bool
}

func (a *ringReplica) merge(b *ringReplica) {
	maps.Copy(a.keys, b.keys)
	maps.Copy(a.gone, b.gone)
	for n, h := range b.held {
		if b.order[n] > a.order[n] {
			a.held[n] = h
			a.order[n] = b.order[n]
		}
	}
	for id, ns := range b.behind {
		if a.behind[id] == nil {
			a.behind[id] = map[gateway.ID]bool{}
		}
		maps.Copy(a.behind[id], ns)
	}
}

func (a *ringReplica) ring() *Keyring {
	r := ringOf()
	for id, k := range a.keys {
		if a.gone[id] {
			continue
		}
		k.Skipped = slices.Collect(maps.Keys(a.behind[id]))
		r.Keys = append(r.Keys, k)
	}
	slices.SortFunc(r.Keys, func(a, b SharedKey) int {
		if a.newer(&b) {
			return -1
		}
		return 1
	})
	for n, h := range a.held {
		r.Status[n] = map[KeyKind]KeyStatus{GossipKey: h}
	}
	return r
}

// TestKeyringLaws lets members rotate, lose contact, synchronize in pairs and take steps in any order. No key is
// removed while an awaited member uses no newer one, and when all meet again, one key remains that all use.
func TestKeyringLaws(t *testing.T) {
	seeded.Check(t, func(t *rapid.T) {
		n := rapid.IntRange(2, 5).Draw(t, "members")
		rng := rand.New(rand.NewPCG(rapid.Uint64().Draw(t, "seed"), 0))
		var members []gateway.ID
		var all []*ringReplica
		first := SharedKey{ID: KeyID{1}, Kind: GossipKey}
		for i := range n {
			members = append(members, testNode(i))
			all = append(all, &ringReplica{
				keys:   map[KeyID]SharedKey{first.ID: first},
				gone:   map[KeyID]bool{},
				held:   map[gateway.ID]KeyStatus{},
				order:  map[gateway.ID]int{},
				behind: map[KeyID]map[gateway.ID]bool{},
			})
		}
		side := make([]int, n) // side of the partition
		sees := func(i int) func(gateway.ID) bool {
			return func(o gateway.ID) bool { return side[slices.Index(members, o)] == side[i] }
		}
		truth := make([]KeyStatus, n) // what each member really accepts and uses
		for i := range truth {
			truth[i] = KeyStatus{[]KeyID{first.ID}, first.ID}
		}
		forced := false
		step := func(i int) {
			r := all[i].ring()
			next := NextRotationStep(r, GossipKey, members[i], members, sees(i))
			if len(next.Accept) == 0 {
				t.Fatalf("member %d accepts no key", i)
			}
			h := KeyStatus{Uses: next.Use}
			for _, k := range next.Accept {
				h.Accepts = append(h.Accepts, k.ID)
			}
			truth[i] = h
			if !slices.Equal(all[i].held[members[i]].Accepts, h.Accepts) || all[i].held[members[i]].Uses != h.Uses {
				all[i].held[members[i]] = h
				all[i].order[members[i]]++
			}
			for _, id := range next.Remove {
				old := all[i].keys[id]
				for j := range n {
					uses := all[j].keys[truth[j].Uses]
					if !forced && !uses.newer(&old) {
						t.Fatalf("member %d removes the key %v, which member %d uses", i, id, j)
					}
				}
				all[i].gone[id] = true
			}
		}
		keys := 1
		for range rapid.IntRange(1, 120).Draw(t, "steps") {
			i, j := rng.IntN(n), rng.IntN(n)
			switch op := rng.IntN(20); {
			case op == 0 && keys < 12:
				newest := all[i].ring().Keys[0]
				keys++
				k := SharedKey{ID: KeyID{byte(rng.IntN(255) + 1), byte(keys)}, Kind: GossipKey, Generation: newest.Generation + 1, Urgent: rng.IntN(4) == 0}
				forced = forced || k.Urgent
				all[i].keys[k.ID] = k
			case op == 1:
				side[i] = rng.IntN(2)
			case op == 2 && rng.IntN(3) == 0:
				newest := all[i].ring().Keys[0]
				all[i].merge(&ringReplica{behind: map[KeyID]map[gateway.ID]bool{newest.ID: {members[j]: true}}})
				forced = true
			case op < 10 && side[i] == side[j]:
				all[i].merge(all[j])
			default:
				step(i)
			}
		}

		// The partition ends, and the members finish all rotations.
		for i := range side {
			side[i] = 0
		}
		for range 3 + 4*keys {
			for i := range n {
				for j := range n {
					all[i].merge(all[j])
				}
			}
			for i := range n {
				step(i)
			}
		}
		for i := range n {
			keys := all[i].ring().Keys
			if len(keys) != 1 {
				t.Fatalf("member %d is left with the keys %v, want one", i, keys)
			}
			if truth[i].Uses != truth[0].Uses || truth[i].Uses != keys[0].ID {
				t.Fatalf("member %d has %v and uses %v, want %v as member 0", i, keys[0].ID, truth[i].Uses, truth[0].Uses)
			}
			if len(truth[i].Accepts) != 1 {
				t.Fatalf("member %d accepts %v, want one key", i, truth[i].Accepts)
			}
		}
	})
}
