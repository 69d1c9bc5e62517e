package disk

import (
	"errors"
	"log/slog"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/dgraph-io/badger/v4"

	"gatemesh/internal/testenv"
)

// TestSync checks the option on which durability rests. Killing a process would not reveal its absence, only a power
// failure would.
func TestSync(t *testing.T) {
	if !options("x", slog.Default()).SyncWrites {
		t.Error("acknowledged writes are not synced")
	}
}

// fillLogs commits as a store does, until it has filled the given number of logs. It overwrites 100 keys with values of
// 64 KiB, so the live data is 6.4 MB.
func fillLogs(t *testing.T, db *DB, v *Volume, logs int) {
	t.Helper()
	value := make([]byte, 64<<10)
	for i := range logs * int(db.Opts().MemTableSize) / len(value) {
		if err := v.Check(); err != nil {
			t.Fatal(err)
		}
		if err := db.Update(func(txn *badger.Txn) error { return txn.Set([]byte{'k', byte(i % 100)}, value) }); err != nil {
			t.Fatal(err)
		}
	}
}

// TestCompaction checks that the number of new tables stays small, and that overwritten values are dropped.
func TestCompaction(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		db, v, err := Open(Config{Log: slog.Default()})
		if err != nil {
			t.Fatal(err)
		}
		fillLogs(t, db, v, burstTables+db.Opts().NumMemtables+4)
		synctest.Wait()
		if n := v.compactor.newTables(); n >= burstTables {
			t.Errorf("%d new tables during a burst, want fewer than %d", n, burstTables)
		}
		_ = v.Check()
		time.Sleep(2 * burstPause)
		var size int64
		for _, l := range db.Levels() {
			size += l.Size
		}
		if n := db.Levels()[0].NumTables; n > maxNewTables {
			t.Errorf("%d new tables after the burst, want at most %d", n, maxNewTables)
		}
		if size > 40<<20 {
			t.Errorf("the tables take %d bytes for 6.4 MB of data, want at most 40 MiB", size)
		}
		if err := v.Close(db, ""); err != nil {
			t.Error(err)
		}
	})
}

// A store to which little more is written does not keep what was deleted or overwritten.
func TestFewTablesAreCompactedWithinADay(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		db, v, err := Open(Config{Log: slog.Default()})
		if err != nil {
			t.Fatal(err)
		}
		defer v.Close(db, "")
		fillUntil := func(tables int) {
			for v.compactor.newTables() < tables {
				fillLogs(t, db, v, 1)
				synctest.Wait()
			}
			_ = v.Check()
			time.Sleep(2 * burstPause)
		}
		fillUntil(maxNewTables + 1) // these are compacted at once
		fillUntil(1)

		time.Sleep(compactInterval - time.Minute)
		if n := v.compactor.newTables(); n == 0 || n > maxNewTables {
			t.Fatalf("%d new tables before the day is over, want 1 to %d", n, maxNewTables)
		}

		time.Sleep(2 * time.Minute)
		if n := v.compactor.newTables(); n != 0 {
			t.Errorf("%d new tables after a day, want 0", n)
		}
	})
}

// TestCompactionAwaitsTheEndOfABurst checks that tables are not rewritten while more of them follow.
func TestCompactionAwaitsTheEndOfABurst(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		db, v, err := Open(Config{Log: slog.Default()})
		if err != nil {
			t.Fatal(err)
		}
		defer v.Close(db, "")
		for range maxNewTables + 2 {
			fillLogs(t, db, v, 2)
			synctest.Wait()
			_ = v.Check()
			time.Sleep(burstPause / 2)
		}
		if n := v.compactor.newTables(); n <= 2*maxNewTables {
			t.Errorf("%d new tables during the burst, want more than %d", n, 2*maxNewTables)
		}
		time.Sleep(burstPause)
		if n := v.compactor.newTables(); n != 0 {
			t.Errorf("%d new tables after the burst, want 0", n)
		}
	})
}

// TestCompactionIsInProportion checks that a few new tables do not make a larger store rewrite itself.
func TestCompactionIsInProportion(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		db, v, err := Open(Config{Log: slog.Default()})
		if err != nil {
			t.Fatal(err)
		}
		defer v.Close(db, "")
		const stored = 2 * (maxNewTables + 1) // logs
		value := make([]byte, 64<<10)
		for i := range (stored + 1) * logSize / len(value) {
			if err := db.Update(func(txn *badger.Txn) error { return txn.Set([]byte{'s', byte(i >> 8), byte(i)}, value) }); err != nil {
				t.Fatal(err)
			}
		}
		for _, step := range []struct {
			name      string
			logs      int
			compacted bool
		}{
			{"the first data", 0, true},
			{"less written than stored", stored - 2, false},
			{"more written than stored", 4, true},
		} {
			fillLogs(t, db, v, step.logs)
			synctest.Wait()
			_ = v.Check()
			time.Sleep(2 * burstPause)
			if n := v.compactor.newTables(); (n == 0) != step.compacted {
				t.Errorf("%s: %d new tables, want them compacted: %t", step.name, n, step.compacted)
			}
		}
	})
}

// createWithNewTables leaves a store with that many tables of level 0, of 1 MB each.
func createWithNewTables(t *testing.T, dir string, tables int) {
	t.Helper()
	for i := range tables {
		db, err := badger.Open(options(dir, slog.Default()))
		if err != nil {
			t.Fatal(err)
		}
		err = db.Update(func(txn *badger.Txn) error { return txn.Set([]byte{'k', byte(i)}, make([]byte, 1_000_000)) })
		if err := errors.Join(err, db.Close()); err != nil {
			t.Fatal(err)
		}
	}
}

// TestCompactionNeedsRoom checks that a compaction waits until the volume has room for it.
func TestCompactionNeedsRoom(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		createWithNewTables(t, dir, manyNewTables-1)
		var free atomic.Uint64
		free.Store(9 << 20)
		measure := func(string) (uint64, uint64, error) { return free.Load(), 32 << 20, nil }
		db, v, err := Open(Config{Dir: dir, Measure: measure, Log: slog.Default()})
		if err != nil {
			t.Fatal(err)
		}
		defer v.Close(db, dir)
		time.Sleep(2 * compactRetry)
		if n := v.compactor.newTables(); n != manyNewTables-1 {
			t.Fatalf("%d new tables without room for a compaction, want all %d", n, manyNewTables-1)
		}
		if err := v.Check(); err != nil {
			t.Fatalf("Check() while the compaction waits = %v, want nil", err)
		}

		free.Store(30 << 20)
		_ = v.Check()
		time.Sleep(2 * compactRetry)
		if n := v.compactor.newTables(); n != 0 {
			t.Errorf("%d new tables although there is room for a compaction, want 0", n)
		}
	})
}

// TestCompactionDoesNotWaitWithLittleRoom also checks that the tables of an interrupted burst do not start Badger's own compactors.
func TestCompactionDoesNotWaitWithLittleRoom(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		createWithNewTables(t, dir, manyNewTables)
		measure := func(string) (uint64, uint64, error) { return 30 << 20, 32 << 20, nil }
		db, v, err := Open(Config{Dir: dir, Measure: measure, Log: slog.Default()})
		if err != nil {
			t.Fatal(err)
		}
		defer v.Close(db, dir)
		synctest.Wait()
		if n := v.compactor.newTables(); n != 0 {
			t.Errorf("%d new tables right after Open, want 0", n)
		}
		if n := db.Opts().NumCompactors; n != 0 {
			t.Errorf("Badger runs %d compactors of its own, want 0", n)
		}
	})
}

// TestOverdueCompactionAtOpen checks that a store with an overdue compaction opens with Badger's own compactors.
func TestOverdueCompactionAtOpen(t *testing.T) {
	testenv.SkipUnlessLong(t, "it writes many tables")
	dir := t.TempDir()
	createWithNewTables(t, dir, overdueTables)
	db, v, err := Open(Config{Dir: dir, Log: slog.Default()})
	if err != nil {
		t.Fatal(err)
	}
	if db.Opts().NumCompactors == 0 {
		t.Error("Badger opens without compactors")
	}
	if err := v.Close(db, dir); err != nil {
		t.Error(err)
	}
}

// TestCloseTimesOut checks that Close gives up on a slow volume, and says so.
func TestCloseTimesOut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		var delay time.Duration
		measure := func(string) (uint64, uint64, error) { time.Sleep(delay); return 1 << 30, 1 << 30, nil }
		db, v, err := Open(Config{Dir: dir, Measure: measure, Log: slog.Default()})
		if err != nil {
			t.Fatal(err)
		}
		delay = 2 * closeTimeout
		if err := v.Close(db, dir); err == nil || !strings.Contains(err.Error(), "not done after 10s") {
			t.Errorf("Close() = %v, want a timeout", err)
		}
		time.Sleep(2 * delay) // the database closes in the background
	})
}
