package membership

import (
	"context"
	"crypto/ed25519"
	"errors"
	"log/slog"
	"net/netip"
	"slices"
	"testing"
	"time"

	"gatemesh/cluster"
	"gatemesh/internal/fault"
	"gatemesh/mesh"
	"gatemesh/node/internal/membership/datadir"
)

// open returns the manager of a data directory, and what closes its store.
func open(t *testing.T, dir string, change func(*Config)) (*Manager, func()) {
	t.Helper()
	key, err := datadir.Identity(dir)
	if err != nil {
		t.Fatal(err)
	}
	state, err := datadir.Open(dir)
	if err != nil {
		t.Fatal(err)
	}
	cfg := Config{
		Data: dir, Dir: state, Identity: key, Now: time.Now, Log: slog.New(slog.DiscardHandler),
		CheckPool: func(netip.Prefix) error { return nil },
	}
	m := New(cfg)
	if m.store, err = cluster.Open(cluster.Config{Node: m.self, Identity: key}); err != nil {
		t.Fatal(err)
	}
	if change != nil {
		change(&m.cfg)
	}
	return m, func() {
		if err := m.store.Close(); err != nil {
			t.Error(err)
		}
	}
}

// A gateway that was stopped while it joined continues the join without flags.
func TestUnfinishedJoin(t *testing.T) {
	dir := t.TempDir()
	key, other := NewClusterKey(), NewClusterKey()
	m, closeStore := open(t, dir, func(c *Config) { c.Key, c.Join = &key, "192.0.2.1:7946" })
	if err := m.recordJoin(""); err != nil {
		t.Fatal(err)
	}
	closeStore()

	m, closeStore = open(t, dir, nil)
	defer closeStore()
	if err := m.resumeJoin(); err != nil || m.cfg.Key == nil || *m.cfg.Key != key || m.cfg.Join != "192.0.2.1:7946" {
		t.Fatalf("resumed with key %v at %q, %v", m.cfg.Key, m.cfg.Join, err)
	}
	// Nothing of that cluster has come yet, so another may be joined.
	m.cfg.Key, m.cfg.Join = &other, ""
	if err := m.resumeJoin(); err != nil || m.cfg.Join != "" {
		t.Fatalf("another cluster over an empty store: %q, %v", m.cfg.Join, err)
	}
	if err := m.finishJoin(); err != nil {
		t.Fatal(err)
	}
	m.cfg.Key, m.cfg.Join = nil, ""
	if err := m.resumeJoin(); err != nil || m.cfg.Key != nil {
		t.Fatalf("a finished join is resumed: %v, %v", m.cfg.Key, err)
	}
	m.cfg.Join = "192.0.2.1"
	var hint *fault.Error
	if err := m.resumeJoin(); !errors.As(err, &hint) {
		t.Fatalf("a join without a key: %v", err)
	}
}

// The first part of a join has only the chain, which already ties the store to that cluster.
func TestJoinStopsAfterTheChain(t *testing.T) {
	member, _ := running(t)
	m, _ := running(t)
	m.cfg.Key = new(NewClusterKey())
	if _, err := member.createCluster(t.Context()); err != nil {
		t.Fatal(err)
	}
	for part, err := range member.store.Delta(nil) {
		if _, merged := m.store.Merge(part); errors.Join(err, merged, m.recordJoin("01")) != nil {
			t.Fatal(err, merged)
		}
		break
	}
	if all := m.store.Admissions(); len(all) > 0 || m.storeIsEmpty() || m.partialCluster() != "01" {
		t.Errorf("%d admissions; empty: %v; cluster %q", len(all), m.storeIsEmpty(), m.partialCluster())
	}
}

// A key that was valid when the newcomer proved it admits nobody once the keys are replaced.
func TestKeyIsReplacedDuringAJoin(t *testing.T) {
	m, ctx := running(t)
	if _, err := m.createCluster(ctx); err != nil {
		t.Fatal(err)
	}
	join := func(key ClusterKey) error {
		_, identity := datadir.NewSeed()
		return m.admitNewcomer(ctx, mesh.Newcomer{Key: identity.Public().(ed25519.PublicKey), Kind: mesh.CredentialKey, Secret: key})
	}
	old, err := m.ClusterKey()
	if err := errors.Join(err, join(old), m.store.BeginEpoch(ctx, cluster.EpochRequest{Renew: true})); err != nil {
		t.Fatal(err)
	}
	if join(old) == nil {
		t.Error("admitted with the old key")
	}

	// The keys are replaced after the last check of the key. The clock is read there, for the time of the admission.
	reads := 0
	m.cfg.Now = func() time.Time {
		if reads++; reads == 2 {
			err = m.store.BeginEpoch(ctx, cluster.EpochRequest{Renew: true})
		}
		return time.Now()
	}
	current, _ := m.ClusterKey()
	if refusal := join(current); err != nil || !errors.Is(refusal, cluster.ErrEpochChanged) {
		t.Errorf("a renewal just before the admission: %v, %v", err, refusal)
	}
}

// running returns a manager whose store runs until the test ends.
func running(t *testing.T) (*Manager, context.Context) {
	m, closeStore := open(t, t.TempDir(), nil)
	done := make(chan error, 1)
	go func() { done <- m.store.Run(t.Context()) }()
	t.Cleanup(func() { closeStore(); <-done })
	return m, t.Context()
}

// Over parts of one cluster neither another is joined nor a new one created.
func TestPartialJoin(t *testing.T) {
	key, other := NewClusterKey(), NewClusterKey()
	m, closeStore := open(t, t.TempDir(), func(c *Config) { c.Key = &key })
	ctx := t.Context()
	done := make(chan error, 1)
	go func() { done <- m.store.Run(ctx) }()
	if err := m.recordJoin(""); err != nil {
		t.Fatal(err)
	}
	if err := m.store.SetSettings(ctx, map[string][]byte{settingCluster: make([]byte, 16)}); err != nil {
		t.Fatal(err)
	}
	if _, err := m.createCluster(ctx); !errors.Is(err, errPartialJoin) {
		t.Errorf("a cluster was created over parts of another: %v", err)
	}
	m.cfg.Key = &other
	if err := m.resumeJoin(); !errors.Is(err, errPartialJoin) {
		t.Errorf("another cluster is joined over parts of the first: %v", err)
	}
	// A token names its cluster; the note does once something has come.
	m.cfg.Key = &key
	one, two := slices.Repeat([]byte{1}, 16), slices.Repeat([]byte{2}, 16)
	if err := m.recordJoin(clusterIDText(one)); err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct {
		id   []byte
		want error
	}{{one, nil}, {two, errPartialJoin}} {
		m.cfg.Token = &JoinToken{tokenPayload: tokenPayload{Cluster: c.id}}
		if err := m.resumeJoin(); !errors.Is(err, c.want) {
			t.Errorf("a token of cluster %x: %v", c.id, err)
		}
		if err := checkSameCluster(m.partialCluster(), c.id); !errors.Is(err, c.want) {
			t.Errorf("accepted by cluster %x: %v", c.id, err)
		}
	}
	closeStore()
	if err := <-done; err != nil {
		t.Fatal(err)
	}
}
