// Package disk opens a Badger database, after checking that its files are intact and that the volume has free space.
//
// Badger does not report every damaged file, or a lack of space, as an error. Open therefore checks the files and the
// volume first. A Volume then reports when to stop writing, early enough to leave space for Badger's background writes.
// Its Health reports a disk that hangs or has failed, and a [Txn] checks the files that it reads.
//
// For that it keeps a copy of each table's index and a checksum of each block, a few percent of the tables' size. A
// block is checked for each read: to remember the result would leave time for damage between the check and the read.
package disk

import (
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"github.com/dgraph-io/badger/v4"
	badgeroptions "github.com/dgraph-io/badger/v4/options"

	"gatemesh/internal/fault"
)

// closeTimeout limits the wait for Badger's Close, which has no timeout of its own.
const closeTimeout = 10 * time.Second

// Config configures [Open].
type Config struct {
	Dir string // created if it is missing; "": everything is kept in memory
	// Measure returns the free and total bytes of the volume; nil means [Measure].
	Measure func(dir string) (free, total uint64, err error)
	// Probe is called before each commit, and may block or fail in place of the disk; nil means the real file system.
	Probe func() error
	Log   *slog.Logger
	// SmallBuffers is for tests that open many databases, and write less than 300 kB in a transaction.
	SmallBuffers bool
}

// Open opens a database. Errors: *InUseError, *DamageError, and *ReadOnlyError if the volume is too full to open the
// database.
func Open(cfg Config) (*DB, *Volume, error) {
	dir := cfg.Dir
	if dir != "" {
		if err := os.MkdirAll(dir, 0o700); err != nil {
			return nil, nil, &DamageError{Dir: dir, Err: err}
		}
	}
	v := newVolume(cfg)
	had := v.ballast()
	tables, err := prepare(dir, v)
	if err != nil {
		return nil, nil, err
	}
	o := options(dir, cfg.Log)
	if cfg.SmallBuffers && strconv.IntSize == 64 { // see options for 32 bits
		o = o.WithMemTableSize(2 << 20).WithBaseTableSize(256 << 10).WithValueThreshold(256 << 10)
	}
	if listedNewTables(dir) >= overdueTables {
		o = o.WithNumCompactors(2) // our compactor starts only after Badger's Open
		closeTables(tables)        // they are about to be deleted
		tables = nil
	}
	db, err := openBadger(o)
	v.restoreBallast(had)
	if err != nil {
		closeTables(tables)
		if strings.Contains(err.Error(), "Another process is using this Badger database") {
			return nil, nil, &InUseError{Dir: dir, PID: lockHolder(dir)}
		}
		return nil, nil, damageError(dir, err)
	}
	v.guard = newGuard(db, dir, tables, v.Health, cfg.Log)
	v.compactor = startCompactor(db, v.guard, v.spare, cfg.Log)
	_ = v.Check() // sets the read-only state; later writes report the error
	return newDB(db), v, nil
}

// prepare verifies the files in dir, and makes room for opening them. It returns the tables, which the caller must close.
func prepare(dir string, v *Volume) ([]listedTable, error) {
	unlock, ok := lockDir(dir)
	if !ok { // if another process has the lock, Badger reports that
		return nil, nil
	}
	defer unlock()
	tables, err := verify(dir)
	if err != nil {
		return nil, err
	}
	if err := v.freeForOpen(); err != nil {
		closeTables(tables)
		return nil, err
	}
	removeEmptyLogs(dir)
	return tables, nil
}

// Lock takes the lock that an open database has on its directory. It returns an *InUseError if another process has it.
func Lock(dir string) (unlock func(), err error) {
	if _, err := os.ReadDir(dir); err != nil {
		return nil, err
	}
	unlock, ok := lockDir(dir)
	if !ok {
		return nil, &InUseError{Dir: dir, PID: lockHolder(dir)}
	}
	return unlock, nil
}

// listedNewTables returns how many tables of level 0 the manifest lists; 0 if it cannot be read.
func listedNewTables(dir string) (n int) {
	if dir == "" {
		return 0
	}
	if m, err := readManifest(dir); err == nil && len(m.Levels) > 0 {
		n = len(m.Levels[0].Tables)
	}
	return n
}

// openBadger calls badger.OpenManaged, and converts a panic to an error.
func openBadger(o badger.Options) (db *badger.DB, err error) {
	defer func() {
		if p := recover(); p != nil {
			err = fmt.Errorf("%v", p)
		}
	}()
	return badger.OpenManaged(o)
}

// damageError wraps err in a *DamageError, with the file name if err reveals it.
func damageError(dir string, err error) error {
	e := &DamageError{Dir: dir, Err: err}
	var path *fs.PathError
	if errors.As(err, &path) {
		e.File = filepath.Base(path.Path)
	}
	return e
}

// Close closes the database in dir. If the disk does not work, or has not enough space for that, it leaves the database
// open: all acknowledged writes are in the logs, which the next Open replays as after a crash.
func (v *Volume) Close(db *DB, dir string) error {
	if f := v.Fault(); f != nil && f.Hangs() {
		return fmt.Errorf("close store: %w", f)
	}
	v.compactor.stop() // outside the timeout: on a slow disk this can exceed closeTimeout
	done := make(chan error, 1)
	go func() { done <- v.close(db, dir) }()
	timeout := time.NewTimer(closeTimeout)
	defer timeout.Stop()
	select {
	case err := <-done:
		if err != nil {
			return fmt.Errorf("close store: %w", err)
		}
		return nil
	case <-timeout.C:
		return fmt.Errorf("close store %s: not done after %v; check the directory and its disk", dir, closeTimeout)
	}
}

func (v *Volume) close(db *DB, dir string) error {
	v.guard.pause(true)
	if f := v.Fault(); f != nil && !v.Works() {
		return f
	}
	if !v.freeForClose() {
		free, _, _ := v.measure(dir)
		v.log.Warn("not enough disk space to close the store; its logs are replayed at the next start",
			"free", free, "dir", dir)
		return nil
	}
	if dir == "" {
		return db.Close()
	}
	// Badger's last step is to remove this file, which holds no data. Its loss must not fail the close.
	if f, err := os.OpenFile(filepath.Join(dir, "LOCK"), os.O_RDONLY|os.O_CREATE, 0o600); err == nil {
		_ = f.Close()
	}
	return db.Close()
}

// options sizes Badger for a gateway. Uncompressed tables are read directly from the page cache, so Badger's caches,
// each of which runs a ticker, are not needed.
func options(dir string, log *slog.Logger) badger.Options {
	o := badger.DefaultOptions(dir)
	if strconv.IntSize == 32 {
		// Badger 4.9.6 has written damaged tables on 32-bit systems. This is a workaround.
		o = o.WithBaseTableSize(32 << 20)
	}
	return o.
		WithInMemory(dir == "").
		WithSyncWrites(true).
		WithMemTableSize(logSize).
		WithNumMemtables(2).
		WithValueLogFileSize(16 << 20).
		WithCompression(badgeroptions.None).
		WithBlockCacheSize(0).
		WithNumCompactors(0). // see compactor
		// Level 0 is merged straight into the last level, so a compaction writes each entry once.
		WithBaseLevelSize(1 << 40).
		WithNumLevelZeroTables(maxNewTables).
		WithNumLevelZeroTablesStall(stallTables).
		WithDetectConflicts(false).
		WithMetricsEnabled(false).
		WithLogger(badgerLog{log})
}

// lockHolder returns the PID in Badger's lock file, or 0 if unknown.
func lockHolder(dir string) int {
	b, err := os.ReadFile(filepath.Join(dir, "LOCK"))
	if err != nil {
		return 0
	}
	pid, err := strconv.Atoi(strings.TrimSpace(string(b)))
	if err != nil {
		return 0
	}
	return pid
}

// badgerLog forwards Badger's errors and warnings to slog.
type badgerLog struct{ log *slog.Logger }

func (b badgerLog) Errorf(f string, a ...any) {
	b.log.Error("badger", "message", strings.TrimSpace(fmt.Sprintf(f, a...)))
}

func (b badgerLog) Warningf(f string, a ...any) {
	b.log.Warn("badger", "message", strings.TrimSpace(fmt.Sprintf(f, a...)))
}
func (badgerLog) Infof(string, ...any)  {}
func (badgerLog) Debugf(string, ...any) {}

// removeEmptyLogs removes Badger's zero-length log files. The caller must hold the directory lock.
//
// A crash can leave such a file, and Badger then refuses to open the database (dgraph-io/badger#2207). An empty log
// holds no acknowledged write.
func removeEmptyLogs(dir string) {
	files, err := os.ReadDir(dir)
	if err != nil {
		return // Badger's Open reports it
	}
	for _, f := range files {
		if !strings.HasSuffix(f.Name(), ".mem") && !strings.HasSuffix(f.Name(), ".vlog") {
			continue
		}
		if info, err := f.Info(); err == nil && info.Size() == 0 {
			_ = os.Remove(filepath.Join(dir, f.Name()))
		}
	}
}

// ErrReadOnly says that writes are refused.
var ErrReadOnly = errors.New("store is read-only")

// InUseError says that another process has the store open.
type InUseError struct {
	Dir string
	PID int // 0 if unknown
}

func (e *InUseError) Error() string {
	if e.PID == 0 {
		return fmt.Sprintf("%s is in use by another process", e.Dir)
	}
	return fmt.Sprintf("%s is in use by process %d", e.Dir, e.PID)
}

// ReadOnlyError says that writes are refused because the disk is nearly full. It wraps ErrReadOnly.
type ReadOnlyError struct {
	Dir          string
	Free, Needed uint64 // bytes
}

func (e *ReadOnlyError) Error() string {
	return fmt.Sprintf("the disk is nearly full: %d MB free, %d MB needed", e.Free/1e6, (e.Needed+1e6-1)/1e6)
}

// Unwrap returns the [fault.Error] for the user, which wraps ErrReadOnly.
func (e *ReadOnlyError) Unwrap() error {
	hint := fmt.Sprintf("free space on the volume of %s; writing then resumes by itself", e.Dir)
	return fault.New(fault.Unavailable, hint, e.Error(), ErrReadOnly)
}

// Temporary reports that the same write can succeed later.
func (e *ReadOnlyError) Temporary() bool { return true }
