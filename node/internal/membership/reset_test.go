package membership

import (
	"errors"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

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
	if want := filepath.Join(dir, "before-20010909T014640-2"); err != nil || saved != want {
		t.Errorf("scheduleReset = %q, %v; want %q", saved, err, want)
	}
	if m.store.Refusal() == nil {
		t.Error("changes are accepted, although a reset is scheduled")
	}

	_, err = m.scheduleReset(datadir.Reset{Seed: "second"}, nil)
	if busy, ok := errors.AsType[*fault.Error](err); !ok || busy.Code != fault.Unavailable {
		t.Errorf("a second scheduleReset = %v, want the code %s", err, fault.Unavailable)
	}
	d, err := datadir.Open(dir)
	if err != nil {
		t.Fatal(err)
	}
	first := datadir.Reset{Seed: "first", Saved: "before-20010909T014640-2"}
	if diff := cmp.Diff(&first, d.State().Reset); diff != "" {
		t.Errorf("the recorded reset (-want +got):\n%s", diff)
	}

	// A reset that another process has scheduled is not overwritten either, and then changes are accepted.
	other := &Manager{cfg: Config{Data: dir, Dir: d, Now: m.cfg.Now}, store: m.store}
	m.store.ClearReadOnly(errLeaving)
	if _, err := other.scheduleReset(datadir.Reset{Seed: "third"}, nil); err == nil {
		t.Error("scheduleReset in another process succeeded, want an error")
	}
	if got := d.State().Reset.Seed; got != "first" {
		t.Errorf("the recorded reset has the seed %q, want first", got)
	}
	if err := m.store.Refusal(); err != nil {
		t.Errorf("after the refused reset, changes are refused: %v", err)
	}
}

// If a reset cannot be scheduled, changes are accepted again.
func TestResetFails(t *testing.T) {
	dir := t.TempDir()
	m, closeStore := open(t, dir, nil)
	defer closeStore()
	wantNoReset := func(when string) {
		t.Helper()
		if err := m.store.Refusal(); err != nil {
			t.Errorf("%s, changes are refused: %v", when, err)
		}
		if got := m.Outcome(); got != nil {
			t.Errorf("%s, Outcome() = %v, want nil", when, got)
		}
	}

	refused := errors.New("refused")
	_, err := m.scheduleReset(datadir.Reset{Seed: "x"}, func() error {
		if m.store.Refusal() == nil {
			t.Error("changes are accepted while the reset is checked")
		}
		return refused
	})
	if !errors.Is(err, refused) {
		t.Errorf("scheduleReset = %v, want the error of its check", err)
	}
	wantNoReset("after a failed check")

	if err := os.RemoveAll(dir); err != nil {
		t.Fatal(err)
	}
	if _, err := m.scheduleReset(datadir.Reset{Seed: "x"}, nil); err == nil {
		t.Error("scheduleReset without a data directory succeeded, want an error")
	}
	wantNoReset("after a failed write")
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
			t.Fatalf("with a scheduled reset, Refusal() = %v, want errLeaving", err)
		}
		store.ClearReadOnly(errLeaving)
	}
}
