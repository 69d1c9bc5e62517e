package disk

import (
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/dgraph-io/badger/v4"
)

// withTables opens a database on disk, and writes several tables.
func withTables(t *testing.T) (*DB, *Volume, string) {
	t.Helper()
	dir := t.TempDir()
	db, v, err := Open(Config{Dir: dir, Log: slog.Default(), SmallBuffers: true})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = v.Close(db, dir) })
	v.compactor.stop()
	fillLogs(t, db, v, maxNewTables+3)
	return db, v, dir
}

// A compaction would give damaged blocks new checksums.
func TestDamagedTablesAreNotCompacted(t *testing.T) {
	_, v, dir := withTables(t)
	if err := v.Verify(); err != nil {
		t.Fatal(err)
	}
	path := filepath.Join(dir, "000001.sst")
	f, err := os.OpenFile(path, os.O_WRONLY, 0)
	if err != nil {
		t.Fatal(err)
	}
	_, err = f.WriteAt([]byte{1}, 1000)
	if err := errors.Join(err, f.Close()); err != nil {
		t.Fatal(err)
	}
	err = v.compactor.compact()
	if _, ok := errors.AsType[*DamagedError](err); !ok {
		t.Errorf("compact() with a damaged table = %v, want a *DamagedError", err)
	}
	if _, err := os.Stat(path); err != nil {
		t.Errorf("the damaged table is gone: %v", err)
	}
}

// Tables and logs that Badger itself deletes are no damage.
func TestCompactionIsNoDamage(t *testing.T) {
	db, v, _ := withTables(t)
	done := make(chan struct{})
	var readers sync.WaitGroup
	readers.Go(func() {
		for {
			txn := v.Checked(db.Begin(false))
			value, _ := txn.Get([]byte{'k', 1})
			it := txn.NewIterator(badger.IteratorOptions{Prefix: []byte{'k', 2}})
			it.Rewind()
			found := it.Valid() && value != nil
			it.Close()
			err := txn.Err()
			txn.Close()
			if err != nil || !found {
				t.Errorf("a reader during a compaction finds its keys: %t, with the error %v, want true, nil", found, err)
				return
			}
			select {
			case <-done:
				return
			default:
			}
		}
	})
	for range 2 {
		if err := errors.Join(v.compactor.compact(), v.Verify()); err != nil {
			t.Errorf("compact and verify: %v", err)
		}
		fillLogs(t, db, v, maxNewTables+2)
		v.CheckLog()
	}
	close(done)
	readers.Wait()
	if err := v.Damage(); err != nil {
		t.Errorf("after the compactions, Damage() = %v, want nil", err)
	}
	select {
	case <-v.Suspect():
	default:
		t.Error("the compactions have asked for no verification")
	}
}

// A read that hangs is a fault. A read that is slow at each table is no fault, nor is a reader that is busy otherwise.
func TestHangingRead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		db, v, _ := withTables(t)
		txn := v.Checked(db.Begin(false))
		defer txn.Close()
		faulty := v.Faulty()
		txn.check(func(*table) error { time.Sleep(StallLimit - time.Millisecond); return nil })
		time.Sleep(time.Minute)
		select {
		case <-faulty:
			t.Fatal("a slow reader has caused a fault")
		default:
		}

		answers := make(chan struct{})
		var reader sync.WaitGroup
		reader.Go(func() { txn.check(func(*table) error { <-answers; return nil }) })
		time.Sleep(StallLimit)
		synctest.Wait()
		if fault := v.Fault(); fault == nil || !fault.Hangs() {
			t.Errorf("while the read hangs, Fault() = %v, want a hanging disk", fault)
		}
		close(answers)
		reader.Wait()
		if err := v.Refusal(); err != nil {
			t.Errorf("after the read has ended, Refusal() = %v, want nil", err)
		}
	})
}

func TestLackOfDescriptorsIsNoDamage(t *testing.T) {
	db, v, _ := withTables(t)
	txn := v.Checked(db.Begin(false))
	defer txn.Close()
	txn.check(func(*table) error { return syscall.EMFILE })
	if err := txn.Err(); !errors.Is(err, ErrUnchecked) {
		t.Errorf("after EMFILE, txn.Err() = %v, want ErrUnchecked", err)
	}
	if err := v.Refusal(); err != nil {
		t.Errorf("after EMFILE, Refusal() = %v, want nil", err)
	}
}
