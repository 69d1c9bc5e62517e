package cluster

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"

	"gatemesh/cluster/crdt"
	"gatemesh/cluster/model"
)

// wireGuardCrew returns n members with all first keys.
func wireGuardCrew(t *testing.T, n int) []*Store {
	c := newCrew(t, n)
	check(t, c.all[0].SetSettings(t.Context(), map[string][]byte{"wireguard": slices.Repeat([]byte{3}, 32)}))
	c.keyed()
	return c.all
}

func wireGuardKeys(t *testing.T, s *Store) WireGuardKeys {
	t.Helper()
	keys := s.WireGuardKeys()
	return keys
}

// However rotations, retirements, merges and restores interleave, all members end with the keys that were made and not
// retired, in the same order, and with no secret of another.
func TestWireGuardKeysConverge(t *testing.T) {
	all, rnd := wireGuardCrew(t, 3), rand.New(rand.NewPCG(1, 2))
	var backup bytes.Buffer
	_, err := all[0].Backup(&backup, Backup{})
	check(t, err)
	valid, retired := map[model.Key]bool{wireGuardKeys(t, all[0])[0].Secret: true}, []model.Key{}
	for range 100 {
		s := all[rnd.IntN(len(all))]
		keys := wireGuardKeys(t, s)
		switch i := rnd.IntN(len(keys)); rnd.IntN(3) {
		case 0:
			err := s.BeginEpoch(t.Context(), EpochRequest{WireGuard: true})
			if (err != nil) != (len(keys) >= MaxKeys) {
				t.Fatalf("rotate with %d keys: %v", len(keys), err)
			} else if err == nil {
				valid[wireGuardKeys(t, s)[0].Secret] = true
			}
		case 1:
			if err := s.RetireWireGuardKeys(t.Context(), keys[i].ID); errors.Is(err, ErrCurrentKey) != (i == 0) {
				t.Fatalf("retire key %d: %v", i, err)
			} else if err == nil {
				delete(valid, keys[i].Secret)
				retired = append(retired, keys[i].Secret)
			}
		default:
			pull(t, storeState{s}, storeState{all[rnd.IntN(len(all))]})
		}
	}
	_, err = all[1].Restore(t.Context(), &backup)
	check(t, err)
	converge(t, all...)
	for _, s := range all {
		keys, got := wireGuardKeys(t, s), map[model.Key]bool{}
		for _, k := range keys {
			got[k.Secret] = true
		}
		if !maps.Equal(got, valid) || keys[0].ID != wireGuardKeys(t, all[0])[0].ID {
			t.Errorf("%d keys, want %d; the current one is %s", len(got), len(valid), keys[0].ID)
		}
		stored := slices.Concat(parts(t, storeState{s}, nil)...)
		if slices.ContainsFunc(retired, func(k model.Key) bool { return bytes.Contains(stored, k[:]) }) {
			t.Error("the secret of a retired key is still replicated")
		}
	}
}

// Each side of a partition evicts a gateway of the other. The keys of both stay valid, but neither is safe.
func TestWireGuardKeysAfterConcurrentEvictions(t *testing.T) {
	all := wireGuardCrew(t, 4)
	check(t, all[0].Evict(t.Context(), memberNode(3)))
	check(t, all[1].Evict(t.Context(), memberNode(2)))
	converge(t, all[0], all[1])
	if keys := wireGuardKeys(t, all[0]); len(keys) != 3 || keys[0].Safe || keys[0].By == memberNode(3) {
		t.Fatalf("%d keys; the current one is by %s, safe: %v", len(keys), keys[0].By, keys[0].Safe)
	}
	_, err := all[0].ReplaceUnsafeKeys(t.Context())
	check(t, err)
	if keys := wireGuardKeys(t, all[0]); len(keys) != 4 || !keys[0].Safe || keys[1].Safe {
		t.Errorf("%d keys; the current one is safe: %v", len(keys), keys[0].Safe)
	}
}

// A member that catches up is still linked to the evicted gateway, and passes on each part. So it must not get a new key
// before the eviction, whichever of their writers comes first in a delta.
func TestKeysArriveAfterEvictions(t *testing.T) {
	for first := range 2 {
		all := wireGuardCrew(t, 4)
		evicts, rotates, behind := all[first], all[1-first], all[2]
		check(t, evicts.Evict(t.Context(), memberNode(3)))
		converge(t, evicts, rotates)
		check(t, rotates.BeginEpoch(t.Context(), EpochRequest{WireGuard: true}))
		for i := range crdt.MaxPart/MaxValue + 1 {
			check(t, rotates.SetSettings(t.Context(), map[string][]byte{fmt.Sprint("filler", i): make([]byte, MaxValue)}))
		}
		for i, p := range parts(t, storeState{rotates}, behind.Digest()) {
			_, err := behind.Merge(p)
			check(t, err)
			if _, evicted := behind.Evicted(memberNode(3)); !evicted || bytes.Contains(p, wireGuardKeys(t, rotates)[0].Secret[:]) {
				t.Errorf("after part %d: %d keys, eviction known: %v", i, len(wireGuardKeys(t, behind)), evicted)
			}
		}
	}
}
