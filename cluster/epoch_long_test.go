package cluster

import (
	"bytes"
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"gatemesh/cluster/crdt"
	"gatemesh/internal/epoch"
	"gatemesh/internal/gateway"
	"gatemesh/internal/testenv"
)

// addEpochs begins n epochs, of which every fourth is a renewal, and removes the keys that each epoch replaces. The cluster's first
// WireGuard key stays valid.
func addEpochs(t testing.TB, s *Store, n int) {
	t.Helper()
	for i := range n {
		err := s.BeginEpoch(t.Context(), EpochRequest{Renew: i%4 == 0, WireGuard: true})
		r := s.Keyring()
		replaced := filter(r.Of(WireGuardKey)[1:], func(k SharedKey) bool { return k.Generation > 0 })
		if err := errors.Join(err, s.RemoveKeys(t.Context(), append(replaced, r.Of(GossipKey)[1:]...)...)); err != nil {
			t.Fatalf("epoch %d: %v", i, err)
		}
	}
}

func crewWithKeys(t *testing.T, n int) *crew {
	c := newCrew(t, n)
	check(t, c.all[0].SetSettings(t.Context(), map[string][]byte{"wireguard": bytes.Repeat([]byte{3}, 32)}))
	c.keyed()
	return c
}

// liveEntities counts the entities of a kind that are not deleted.
func liveEntities(t *testing.T, s *Store, kind string) (n int) {
	check(t, s.Each(kind, func(_ []byte, e *entity) error {
		if !e.IsTombstone() {
			n++
		}
		return nil
	}))
	return n
}

func deltaOf(t *testing.T, s *Store, digest []byte) (parts [][]byte) {
	for part, err := range s.Delta(digest) {
		check(t, err)
		parts = append(parts, part)
	}
	return parts
}

func TestLongChain(t *testing.T) {
	c, ctx := crewWithKeys(t, 4), t.Context()
	a, away, current := c.all[0], c.all[1], c.all[2]
	add(t, away, "late", testKey(0))
	check(t, a.Evict(ctx, memberNode(3)))
	retired := a.WireGuardKeys()[0]
	epochs, part := 1001, crdt.MaxPart
	if !testenv.Long() {
		epochs, part = 101, 24<<10
	}
	hooks(a).SetPartSize(part)
	addEpochs(t, a, epochs)
	chain := a.Epochs().Chain
	if size := len(chain.Encode()); size < part {
		t.Fatalf("the chain of %d bytes fits into one part", size)
	}
	if keys := a.WireGuardKeys(); len(keys) != 2 || epoch.Key(keys[0].Public) != chain.WireGuardKeys()[0] {
		t.Errorf("%d WireGuard keys, or the current key is not the announced key", len(keys))
	}
	if epochs, keys := liveEntities(t, a, kindEpoch), liveEntities(t, a, kindKey); epochs > 2*keptRenewals || keys > 4*keptFormerKeys {
		t.Errorf("%d entities of epochs, and %d of keys", epochs, keys)
	}
	if r := a.Keyring(); !r.wasRetired(retired.Secret, chain) || r.Former[retired.ID] != "" {
		t.Error("an old key is not pruned, or could be imported")
	}
	follows := func(t *testing.T, s *Store) {
		t.Helper()
		_, evicted := s.Evicted(memberNode(3))
		if st := s.Epochs(); st.Chain.Hash() != chain.Hash() || len(st.Awaited) > 0 || !evicted || len(s.WireGuardKeys()) != 2 {
			t.Errorf("%d epochs, %d awaited, evicted: %t, %d keys", len(st.Chain.All()), len(st.Awaited), evicted, len(s.WireGuardKeys()))
		}
	}

	t.Run("join", func(t *testing.T) {
		s, parts := open(t, Config{Node: memberNode(7), Now: c.clock.now}), deltaOf(t, a, nil)
		if behind, err := s.Merge(parts[1]); err != nil || !behind || !must(s.IsEmpty()) {
			t.Errorf("without the first page: behind %t, %v", behind, err)
		}
		if _, err := s.Merge(parts[0]); err != nil || !must(s.IsEmpty()) {
			t.Errorf("a part of the chain is taken: %v", err)
		}
		pull(t, storeState{s}, storeState{a})
		follows(t, s)
	})
	t.Run("backup", func(t *testing.T) {
		var backup bytes.Buffer
		must(a.Backup(&backup, Backup{}))
		s := open(t, Config{Node: memberNode(8), Now: c.clock.now})
		must(s.Restore(ctx, &backup))
		follows(t, s)
		stored := must(epoch.LoadFrom(chain.Heads(), func(id epoch.ID) (b []byte, err error) {
			err = s.View(func(txn snapshot) error {
				b, err = txn.Get(crdt.KeyAt(crdt.AtEpoch, id[:]))
				return err
			})
			return b, err
		}))
		if stored.Checksum() != chain.Checksum() {
			t.Error("the disk has another chain")
		}
	})
	t.Run("absent member", func(t *testing.T) {
		meet(t, away, a)
		follows(t, away)
		if got := deviceStates(a); got != "late" {
			t.Errorf("devices: %s", got)
		}
	})
	t.Run("one more epoch", func(t *testing.T) {
		meet(t, current, a)
		check(t, a.BeginEpoch(ctx, EpochRequest{WireGuard: true}))
		news, back := slices.Concat(deltaOf(t, a, current.Digest())...), slices.Concat(deltaOf(t, current, a.Digest())...)
		if len(news) > 4<<10 || len(back) > 1<<10 {
			t.Errorf("%d bytes to a member, and %d back", len(news), len(back))
		}
	})
}

// FinishEpoch must not undo the changes since a theft again when the details of that eviction are pruned.
func TestPrunedEvictionStaysFinished(t *testing.T) {
	c, ctx := crewWithKeys(t, 2), t.Context()
	a := c.all[0]
	check(t, a.BeginEpoch(ctx, EpochRequest{Evict: memberNode(1), Since: wallStart.Add(-time.Hour)}))
	eviction := epochRef(a.Evictions()[0].Epoch)
	// check after each epoch, because the next epoch would finish the eviction again, and so write the mark again
	for i := range keptRenewals + 2 {
		addEpochs(t, a, 1)
		if storedEntity(t, a, eviction).Get(fieldFinished) == nil {
			t.Fatalf("after %d renewals the eviction is no longer finished", i+1)
		}
	}
	before := a.Digest()
	check(t, a.FinishEpoch(ctx, func(gateway.ID) bool { return true }))
	details := storedEntity(t, a, eviction)
	if !bytes.Equal(a.Digest(), before) || details.Get(fieldFinished) == nil || len(details.Value(fieldVector)) > 0 {
		t.Errorf("%+v", details)
	}
}

// A renewal drops the retirement of a key whose entity is pruned already. The key is then valid again, so that must be listed.
func TestDroppedPrunedKeyIsListed(t *testing.T) {
	var old KeyID
	before := func(s *Store) {
		check(t, s.BeginEpoch(t.Context(), EpochRequest{WireGuard: true}))
		old = s.WireGuardKeys()[0].ID
		check(t, s.BeginEpoch(t.Context(), EpochRequest{WireGuard: true}))
	}
	a := renewalWithout(t, 3, before, func(s *Store) {
		check(t, s.RetireWireGuardKeys(t.Context(), old))
		check(t, s.update(t.Context(), func(t *tx) error { return t.deleteUncreated(keyRef(old)) }))
	}).all[0]
	if !strings.Contains(droppedList(a), "!") {
		t.Errorf("listed: %s", droppedList(a))
	}
	if resolveAll(t, a, true); a.Keyring().Former[old] != WireGuardKey || droppedList(a) != "" {
		t.Errorf("not applied; listed: %s", droppedList(a))
	}
}

func TestOldKeyOutlastsManyRotations(t *testing.T) {
	const rotations = 2 * maxGenerationStep
	for epochs, want := range map[uint64]int{1: 1, rotations: 2} {
		r := Keyring{Keys: []SharedKey{{Kind: WireGuardKey}, {Kind: WireGuardKey, Generation: rotations}}}
		if r.order(epochs); len(r.Keys) != want {
			t.Errorf("after %d epochs: %d valid keys, want %d", epochs, len(r.Keys), want)
		}
	}
}
