package disk

import (
	"log/slog"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/dgraph-io/badger/v4"
	"github.com/prometheus/procfs"
)

// A small commit costs a few pages, wherever it lies in the first log or in a later one.
func TestSmallCommitsWriteLittle(t *testing.T) {
	written := func() uint64 {
		self, err := procfs.Self()
		if err != nil {
			t.Skipf("no /proc: %v", err)
		}
		counts, err := self.IO()
		if err != nil {
			t.Skipf("the kernel does not count a process's writes: %v", err)
		}
		return counts.WriteBytes
	}
	dir := t.TempDir()
	db, v, err := Open(Config{Dir: dir, Log: slog.Default()})
	if err != nil {
		t.Fatal(err)
	}
	defer v.Close(db, dir)
	commit := func(size int) {
		v.CheckLog()
		if err := db.Update(func(txn *badger.Txn) error { return txn.Set([]byte("k"), make([]byte, size)) }); err != nil {
			t.Fatal(err)
		}
	}
	const step, commits = 256 << 10, 8
	for filled := 0; filled < 2*logSize-4*step; filled += step {
		commit(step)
		commit(100) // Badger begins a new log only with the commit after the one that has filled the old
		// The bytes of the table to which Badger converts a full log are not those of a commit.
		for start := time.Now(); ; time.Sleep(time.Millisecond) {
			if _, err := os.Stat(filepath.Join(dir, logName(newestLog(dir)-1))); err != nil {
				break
			}
			if time.Since(start) > time.Minute {
				t.Fatal("Badger has not deleted its full log after a minute")
			}
		}
		before := written()
		for range commits {
			commit(100)
		}
		if each := (written() - before) / commits; each > 64<<10 {
			t.Fatalf("after %d kB, a commit of 100 bytes wrote %d kB, want at most 64 kB", filled>>10, each>>10)
		}
	}
}
