package membership

import (
	"bytes"
	"context"
	"crypto/ed25519"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"gatemesh/cluster"
	"gatemesh/internal/epoch"
	"gatemesh/internal/gateway"
	"gatemesh/node/internal/membership/datadir"
)

func TestEvaluateRefusals(t *testing.T) {
	now := time.Unix(1e9, 0)
	by := func(evicted bool, ago time.Duration) refusal { return refusal{evicted: evicted, at: now.Add(-ago)} }
	withCause := func(r refusal) refusal { r.cause = []byte{1}; return r }
	credible := func(cause []byte) bool { return cause != nil }
	for _, c := range []struct {
		name              string
		refusals          []refusal
		connected         int
		silenced, evicted bool
	}{
		{"nobody refuses", nil, 0, false, false},
		{"alone with one that refuses", []refusal{by(true, 0)}, 0, true, true},
		{"one without a cause", []refusal{by(true, 0)}, 1, false, false},
		{"one with a cause", []refusal{withCause(by(true, 0))}, 3, true, true},
		{"only the suspension has a cause", []refusal{withCause(by(false, 0)), by(true, 0)}, 3, true, false},
		{"a cause long ago", []refusal{withCause(by(true, refusalExpiry))}, 1, false, false},
		{"two refuse, one was evicted, too", []refusal{by(true, 0), by(true, 0)}, 1, true, true},
		{"suspended", []refusal{by(false, 0), by(false, 0)}, 1, true, false},
		{"one knows more", []refusal{by(false, 0), by(true, 0)}, 0, true, true},
		{"long ago", []refusal{by(true, refusalExpiry)}, 0, false, false},
		{"one long ago", []refusal{by(true, refusalExpiry), by(false, 0)}, 0, true, false},
	} {
		refusals := map[gateway.ID]refusal{}
		for i, r := range c.refusals {
			refusals[gateway.ID{byte(i)}] = r
		}
		if silenced, evicted := evaluateRefusals(refusals, c.connected, credible, now); silenced != c.silenced || evicted != c.evicted {
			t.Errorf("%s: silenced %v, evicted %v", c.name, silenced, evicted)
		}
	}
}

// The refusal of a member that was evicted itself does not count, even if it came before. Nor does an eviction by it.
func TestRefusalsOfNonMembers(t *testing.T) {
	_, key := datadir.NewSeed()
	self := gateway.IDOf(key.Public().(ed25519.PublicKey))
	store, err := cluster.Open(cluster.Config{Node: self, Identity: key})
	if err != nil {
		t.Fatal(err)
	}
	ctx, stop := context.WithCancel(context.Background())
	var g sync.WaitGroup
	g.Go(func() { _ = store.Run(ctx) })
	defer func() { stop(); g.Wait(); store.Close() }()
	m := &Manager{store: store, self: self}
	var ids []gateway.ID
	for range 3 {
		err := store.Admit(ctx, cluster.Admission{Key: key.Public().(ed25519.PublicKey), Sponsor: self, At: time.Unix(1e9, 0)})
		if err != nil {
			t.Fatal(err)
		}
		ids = append(ids, gateway.IDOf(key.Public().(ed25519.PublicKey)))
		_, key = datadir.NewSeed()
	}
	refusals := map[gateway.ID]refusal{ids[1]: {evicted: true}, ids[2]: {evicted: true}}
	if m.dropUnfounded(refusals); len(refusals) != 2 {
		t.Fatalf("%d members refuse", len(refusals))
	}
	removal, renewal := cause{by: ids[1]}, cause{by: ids[1], epoch: shortID{1}}
	if !m.isCredible(removal.encode()) || !m.isCredible(renewal.encode()) {
		t.Error("a removal or an epoch of a member is not believed")
	}
	if err := errors.Join(store.CreateCluster(ctx, nil), store.BeginEpoch(ctx, cluster.EpochRequest{Evict: ids[2]})); err != nil {
		t.Fatal(err)
	}
	current := decodeCause(m.ExclusionCause(ids[2]))
	for name, c := range map[string][]byte{
		"by an evicted gateway": cause{by: ids[2], epoch: shortID{1}}.encode(), "by a stranger": cause{epoch: shortID{1}}.encode(),
		"that the store has": current.encode(), "that is cut short": renewal.encode()[1:],
		"by a member that has missed the eviction": removal.encode(),
	} {
		if m.isCredible(c) {
			t.Errorf("an exclusion %s is believed", name)
		}
	}
	refusals[ids[1]] = refusal{evicted: true, cause: current.encode()}
	if m.dropUnfounded(refusals); len(refusals) != 1 || !refusals[ids[1]].evicted {
		t.Errorf("%v", refusals)
	}
	refusals[ids[1]] = refusal{evicted: true, cause: removal.encode()}
	if m.dropUnfounded(refusals); len(refusals) != 0 {
		t.Errorf("the refusal of a member that has missed the eviction counts")
	}
	if err := store.BeginEpoch(ctx, cluster.EpochRequest{Offline: []epoch.Key{{1}}}); err != nil || m.isCredible(renewal.encode()) {
		t.Errorf("an epoch under the replaced signing key is believed: %v", err)
	}
}

// If the state cannot be read, that does not mean that the gateway was evicted.
func TestUnreadableEviction(t *testing.T) {
	dir := t.TempDir()
	m, closeStore := open(t, dir, nil)
	if err := m.checkEvicted(); err != nil {
		t.Errorf("without an eviction: %v", err)
	}
	closeStore()
	if err := os.Mkdir(filepath.Join(dir, "state.json"), 0o700); err != nil {
		t.Fatal(err)
	}
	var path *fs.PathError
	if _, err := datadir.Open(dir); !errors.As(err, &path) {
		t.Errorf("%v", err)
	}
}

func FuzzDecodeCause(f *testing.F) {
	f.Add(cause{by: gateway.ID{1}, epoch: shortID{2}, follows: []shortID{{3}}}.encode())
	f.Fuzz(func(t *testing.T, b []byte) {
		if got := decodeCause(b).encode(); !bytes.HasPrefix(b, got) && !bytes.Equal(got, cause{}.encode()) {
			t.Errorf("%x is read as %x", b, got)
		}
	})
}
