package cluster

import (
	"bytes"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/cluster/model"
)

// deviceNames lists the devices of a store, which iterates over the database.
func deviceNames(t *testing.T, s *Store) (names string) {
	t.Helper()
	for _, d := range s.Devices() {
		names += d.Name + " "
	}
	return names
}

// On a full disk the changes of other gateways count at once, are not written, and reach the disk when there is room.
func TestMergeOnAFullDisk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, d := t.Context(), newFakeDisk(150<<20)
		cfg := Config{Dir: t.TempDir(), Node: testNode(0), Disk: d.measure}
		s, stop := start(t, cfg)
		defer func() { stop() }()
		other := withPool(t, openReplica(t, 1), "10.0.0.0/24")
		for i, name := range []string{"disabled", "kept", "removed"} {
			_, err := other.AddDevice(ctx, name, testKey(i))
			check(t, err)
		}
		converge(t, s, other)
		onDisk := s.Digest()
		revoked := func(when string, unsaved bool) {
			t.Helper()
			if a, err := s.Access(testKey(0)); err != nil || a.Enabled {
				t.Errorf("%s: the disabled device: %+v, %v", when, a, err)
			}
			if _, err := s.Access(testKey(2)); !errors.Is(err, model.ErrNotFound) {
				t.Errorf("%s: the removed device: %v", when, err)
			}
			if got := deviceNames(t, s); got != "disabled kept " || !bytes.Equal(s.Digest(), other.Digest()) || s.Unsaved() != unsaved {
				t.Errorf("%s: devices %q, unsaved: %v", when, got, s.Unsaved())
			}
			sound(t, s)
		}

		d.free.Store(10 << 20)
		check(t, other.EnableDevice(ctx, testKey(0), false))
		pull(t, storeState{s}, storeState{other})
		check(t, other.RemoveDevice(ctx, testKey(2)))
		pull(t, storeState{s}, storeState{other})
		revoked("full", true)
		if err := s.EnableDevice(ctx, testKey(0), true); !errors.Is(err, ErrReadOnly) {
			t.Errorf("a local change: %v", err)
		}

		stop()
		if s, stop = start(t, cfg); !bytes.Equal(s.Digest(), onDisk) {
			t.Error("something was written to the full disk")
		}
		pull(t, storeState{s}, storeState{other})
		revoked("full, after a restart", true)

		d.free.Store(150 << 20)
		time.Sleep(3 * time.Second)
		revoked("with room", false)
		stop()
		s, stop = start(t, cfg)
		revoked("with room, after a restart", false)
	})
}

// A store that can keep no more changes in memory says that it is outdated, until there is room and it has caught up.
func TestOutdated(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := newFakeDisk(10 << 20)
		s, other := open(t, Config{Dir: t.TempDir(), Node: testNode(0), Disk: d.measure}), openReplica(t, 1)
		var err error
		for i := 0; err == nil && i < 100; i++ {
			if s.Outdated() {
				t.Fatal("outdated, and nothing was refused")
			}
			check(t, other.SetSettings(t.Context(), map[string][]byte{fmt.Sprint(i): make([]byte, MaxValue)}))
			_, err = s.Merge(parts(t, storeState{other}, s.Digest())[0])
		}
		if !errors.Is(err, ErrReadOnly) || !s.Outdated() || len(s.OutdatedChanged()) != 1 {
			t.Fatalf("%v; outdated: %v", err, s.Outdated())
		}
		sound(t, s)
		d.free.Store(150 << 20)
		time.Sleep(3 * time.Second)
		if !s.Outdated() || s.Unsaved() {
			t.Error("with room it is unsaved, or up to date before it has caught up")
		}
		converge(t, s, other)
		if s.CaughtUp(); s.Outdated() {
			t.Error("still outdated")
		}
		sound(t, s)
	})
}

// While the disk fills and empties and local changes are tried, every change of another gateway is accepted, and no reader
// goes back in time.
func TestReadersNeverLoseUnsavedWrites(t *testing.T) {
	d := newFakeDisk(150 << 20)
	s, other := open(t, Config{Dir: t.TempDir(), Node: testNode(0), Disk: d.measure}), openReplica(t, 1)
	var merged atomic.Int32
	var wg sync.WaitGroup
	const rounds = 60
	wg.Go(func() {
		for least := int32(0); least < rounds; least = merged.Load() {
			if v, _ := s.Setting("n"); least > 0 && (len(v) == 0 || int32(v[0]) < least) {
				t.Errorf("read %v after %d was merged", v, least)
				return
			}
		}
	})
	wg.Go(func() {
		for i := byte(0); merged.Load() < rounds; i++ {
			if err := s.SetSettings(t.Context(), map[string][]byte{"local": {i}}); err != nil {
				time.Sleep(100 * time.Microsecond)
			}
		}
	})
	defer wg.Wait()
	defer merged.Store(rounds)
	for i := range int32(rounds) {
		d.free.Store([]uint64{10 << 20, 10 << 20, 150 << 20}[i%3])
		check(t, other.SetSettings(t.Context(), map[string][]byte{"n": {byte(i + 1)}}))
		pull(t, storeState{s}, storeState{other})
		merged.Store(i + 1)
	}
}
