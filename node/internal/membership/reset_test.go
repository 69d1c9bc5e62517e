package membership

import (
	"errors"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"gatemesh/cluster"
	"gatemesh/internal/fault"
	"gatemesh/internal/gateway"
	"gatemesh/node/internal/membership/datadir"
)

// Only one reset can be scheduled, and no earlier data is overwritten.
func TestResetsExcludeEachOther(t *testing.T) {
	dir := t.TempDir()
	now := func(c *Config) { c.Now = func() time.Time { return time.Unix(1e9, 0) } }
	m, closeStore := open(t, dir, now)
	defer closeStore()
	if err := os.MkdirAll(filepath.Join(dir, "before-20010909T014640/store"), 0o700); err != nil { // in the same second
		t.Fatal(err)
	}
	saved, err := m.scheduleReset(datadir.Reset{Seed: "first"}, nil)
	if err != nil || saved != filepath.Join(dir, "before-20010909T014640-2") {
		t.Errorf("%s, %v", saved, err)
	}
	if m.store.Refusal() == nil {
		t.Error("changes are still accepted")
	}
	var busy *fault.Error
	if _, err := m.scheduleReset(datadir.Reset{Seed: "second"}, nil); !errors.As(err, &busy) ||
		busy.Code != fault.Unavailable {
		t.Errorf("a second reset: %v", err)
	}
	d, err := datadir.Open(dir)
	if err != nil {
		t.Fatal(err)
	}
	if r := d.State().Reset; r == nil || r.Seed != "first" || r.Saved != "before-20010909T014640-2" {
		t.Errorf("%+v", r)
	}
	// A reset that another process has scheduled is not overwritten either, and then changes are accepted.
	other := &Manager{cfg: Config{Data: dir, Dir: d, Now: m.cfg.Now}, store: m.store}
	m.store.ClearReadOnly(errLeaving)
	if _, err := other.scheduleReset(datadir.Reset{Seed: "third"}, nil); err == nil || d.State().Reset.Seed != "first" ||
		m.store.Refusal() != nil {
		t.Errorf("over a scheduled reset: %v, %v", err, m.store.Refusal())
	}
}

// If a reset cannot be scheduled, changes are accepted again.
func TestResetFails(t *testing.T) {
	dir := t.TempDir()
	m, closeStore := open(t, dir, nil)
	defer closeStore()
	refused := errors.New("refused")
	if _, err := m.scheduleReset(datadir.Reset{Seed: "x"}, func() error {
		if m.store.Refusal() == nil {
			t.Error("changes are accepted while the reset is checked")
		}
		return refused
	}); !errors.Is(err, refused) || m.store.Refusal() != nil || m.Outcome() != nil {
		t.Errorf("%v, %v, %v", err, m.store.Refusal(), m.Outcome())
	}
	if err := os.RemoveAll(dir); err != nil {
		t.Fatal(err)
	}
	if _, err := m.scheduleReset(datadir.Reset{Seed: "x"}, nil); err == nil || m.store.Refusal() != nil || m.Outcome() != nil {
		t.Errorf("without a directory: %v, %v, %v", err, m.store.Refusal(), m.Outcome())
	}
}

// While other members say that this gateway was evicted, and then that it was not, a store whose reset is scheduled
// keeps refusing changes.
func TestResetWhileEvicted(t *testing.T) {
	store, err := cluster.Open(cluster.Config{Node: gateway.ID{1}})
	if err != nil {
		t.Fatal(err)
	}
	defer store.Close()
	var stop atomic.Bool
	var g sync.WaitGroup
	g.Go(func() {
		for !stop.Load() {
			store.SetReadOnly(errEvicted)
		}
	})
	defer func() { stop.Store(true); g.Wait() }()
	for range 100 {
		dir := t.TempDir()
		state, err := datadir.Open(dir)
		if err != nil {
			t.Fatal(err)
		}
		m := &Manager{cfg: Config{Data: dir, Dir: state, Now: time.Now}, store: store}
		if _, err := m.scheduleReset(datadir.Reset{}, nil); err != nil {
			t.Fatal(err)
		}
		store.ClearReadOnly(errEvicted)
		if err := store.Refusal(); err != error(errLeaving) {
			t.Fatalf("a scheduled reset has changes refused with %v", err)
		}
		store.ClearReadOnly(errLeaving)
	}
}
