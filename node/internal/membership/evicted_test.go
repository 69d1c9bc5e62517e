package membership

import (
	"context"
	"crypto/ed25519"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"time"

	"gatemesh/cluster"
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
	store, err := cluster.Open(cluster.Config{Node: self})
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
	if m.dropNonMembers(refusals); len(refusals) != 2 {
		t.Fatalf("%d members refuse", len(refusals))
	}
	cause := func(subject, by gateway.ID) []byte { return slices.Concat(subject[:], by[:]) }
	if !m.isCredible(cause(self, ids[2])) || !m.isCredible(cause(ids[2], ids[1])) {
		t.Error("an eviction by a member is not believed")
	}
	if err := store.EvictAndRotateKeys(ctx, ids[2], time.Time{}); err != nil {
		t.Fatal(err)
	}
	for name, c := range map[string][]byte{
		"by an evicted gateway": cause(self, ids[2]), "by a stranger": cause(self, gateway.ID{1}),
		"that the store has": cause(ids[2], ids[1]), "that is cut short": cause(self, ids[1])[1:],
	} {
		if m.isCredible(c) {
			t.Errorf("an eviction %s is believed", name)
		}
	}
	if m.dropNonMembers(refusals); len(refusals) != 1 || !refusals[ids[1]].evicted {
		t.Errorf("%v", refusals)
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
