package crdt

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"io"
	"log/slog"
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/dgraph-io/badger/v4"

	"gatemesh/internal/epoch"
	"gatemesh/internal/gateway"
)

var quiet = slog.New(slog.NewTextHandler(io.Discard, nil))

// testNode returns the i-th node.
func testNode(i int) gateway.ID {
	var n gateway.ID
	binary.BigEndian.PutUint64(n[:], uint64(i)+1)
	return n
}

func check(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func testSchema() Schema {
	return Schema{
		Kinds:           Kinds{"setting": {NoFutureStamps: true, Flags: func(string) Flags { return ListConflicts }}},
		MayWrite:        func(*Tx, Ref, *Cell) error { return nil },
		Members:         func(Source) (map[gateway.ID]bool, error) { return nil, nil },
		Departed:        func(gateway.ID) bool { return false },
		AllPurgeEarly:   func(*Tx) (bool, error) { return true, nil },
		OwnWritesLost:   func(*Tx) error { return nil },
		EpochsChanged:   func(*Tx, Epochs, Epochs) error { return nil },
		Dropped:         func(*Tx, Drop) error { return nil },
		MayHold:         func(Ref) bool { return false },
		Hold:            func(*Tx, Ref, *Entity) error { return nil },
		Revokes:         func(Ref, *Cell) bool { return false },
		Entered:         func(*Tx, []*epoch.Epoch, Vector) error { return nil },
		Finish:          func(*Tx) error { return nil },
		Reading:         func(Snapshot) error { return nil },
		Committed:       func(Overlay, []ChangedEntity) {},
		Changed:         func([]ChangedEntity) {},
		Maintain:        func(context.Context, time.Time) error { return nil },
		NextMaintenance: func(time.Time) time.Duration { return time.Hour },
	}
}

// startWith opens a store and runs it until stop.
func startWith(t testing.TB, cfg Config, schema Schema) (s *Store, stop func()) {
	t.Helper()
	cfg.Log = quiet
	if cfg.Monotonic == nil {
		cfg.Monotonic = cfg.Now // a test that moves the wall clock lets time pass
	}
	s, err := Open(cfg, schema)
	check(t, err)
	done := make(chan error, 1)
	go func() { done <- s.Run(context.Background()) }()
	return s, func() { check(t, errors.Join(s.Close(), <-done)) }
}

func start(t testing.TB, cfg Config) (s *Store, stop func()) { return startWith(t, cfg, testSchema()) }

// openReplica opens the store of the i-th node, in memory.
func openReplica(t testing.TB, i int) *Store {
	s, stop := start(t, Config{Node: testNode(i)})
	t.Cleanup(stop)
	return s
}

func settingRef(name string) Ref { return RefOf("setting", []byte(name)) }

// SetSettings writes an entity of one field for each name, in one transaction.
func (s *Store) SetSettings(ctx context.Context, values map[string][]byte) error {
	return s.Submit(ctx, func(t *Tx) (err error) {
		for name, value := range values {
			err = errors.Join(err, t.Put(settingRef(name), "value", value))
		}
		return err
	})
}

// Setting returns what SetSettings has written.
func (s *Store) Setting(name string) (value []byte, ok bool, err error) {
	err = s.View(func(txn Snapshot) error {
		e, err := ReadEntity(txn, settingRef(name))
		if err == nil {
			value, ok = e.Value("value"), e.Get("value") != nil
		}
		return err
	})
	return value, ok, err
}

// parts returns all parts of a delta.
func parts(t testing.TB, from *Store, digest []byte) [][]byte {
	t.Helper()
	var all [][]byte
	for p, err := range from.Delta(digest) {
		check(t, err)
		if len(p) > 256<<10 {
			t.Fatalf("Delta() yields a part of %d bytes, want at most 256 KiB", len(p))
		}
		all = append(all, p)
	}
	return all
}

// pull merges one delta of the store "from" into the store "to". It reports whether Merge has found a part missing.
func pull(t testing.TB, to, from *Store) (behind bool) {
	t.Helper()
	for _, p := range parts(t, from, to.Digest()) {
		b, err := to.Merge(p)
		check(t, err)
		behind = behind || b
	}
	return behind
}

// converge lets all replicas pull from each other until nothing is missing.
func converge(t testing.TB, all ...*Store) {
	t.Helper()
	for range 10 {
		for i, a := range all {
			for j, b := range all {
				if i != j {
					pull(t, a, b)
				}
			}
		}
		equal := settled(all)
		for _, s := range all {
			equal = equal && bytes.Equal(s.Digest(), all[0].Digest())
		}
		if equal {
			return
		}
	}
	t.Fatal("replicas do not converge")
}

// settled reports whether no committer writes on its own any more. A committer that has answered another request has
// done its earlier work.
func settled(all []*Store) bool {
	before := make([][]byte, len(all))
	for i, s := range all {
		before[i] = s.Digest()
	}
	for i, s := range all {
		_ = s.Barrier(context.Background())
		_ = s.Barrier(context.Background())
		if !bytes.Equal(before[i], s.Digest()) {
			return false
		}
	}
	return true
}

// contents returns the keys of the database that begin with one of the given bytes, and their values.
func contents(t testing.TB, s *Store, first ...byte) map[string]string {
	t.Helper()
	all := map[string]string{}
	check(t, s.View(func(txn Snapshot) error {
		it := txn.NewIterator(badger.DefaultIteratorOptions)
		defer it.Close()
		for it.Rewind(); it.Valid(); it.Next() {
			if k := it.Item().Key(); slices.Contains(first, k[0]) {
				all[string(k)] = string(must(it.Item().ValueCopy(nil)))
			}
		}
		return nil
	}))
	return all
}

// checkSameCells fails unless all stores have the same cells and indexes.
func checkSameCells(t testing.TB, all ...*Store) {
	t.Helper()
	for i, s := range all {
		if !maps.Equal(contents(t, s, AtEntity, AtDot, atTombstone), contents(t, all[0], AtEntity, AtDot, atTombstone)) {
			t.Fatalf("replica %d differs from the first", i)
		}
	}
}

// checkIndexes fails unless the dots, the heads and the state hash of a store match its entities.
func checkIndexes(t testing.TB, s *Store) {
	t.Helper()
	dots, cells, hash := map[string]string{}, map[ReplicaID]uint64{}, uint64(0)
	check(t, s.View(func(txn Snapshot) error {
		err := EachEntity(txn, nil, func(r Ref, e *Entity) error {
			for _, c := range e.Cells {
				dots[string(DotKey(r, &c))] = ""
				cells[c.Stamp.Replica]++
				hash ^= c.Hash(r)
			}
			return nil
		})
		for a, h := range must(ReadHeads(txn)) {
			if h.Cells != cells[a] {
				t.Errorf("head of %x counts %d cells, want %d", a, h.Cells, cells[a])
			}
		}
		if stored := must(ReadNumber(txn, MetaStateHash)); stored != hash {
			t.Errorf("state hash is %x, want %x", stored, hash)
		}
		return err
	}))
	if !maps.Equal(contents(t, s, AtDot), dots) {
		t.Error("the dots do not match the cells")
	}
}
