// Package disk opens Badger only if its files are sound and the volume has room.
//
// Badger panics at some damage, silently drops what follows a damaged log entry,
// and writes through memory maps of sparse files, so that a full volume kills the
// process. Open checks for all of this first. A Volume then says when to stop
// writing, early enough for what Badger writes in the background.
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
)

// closeTimeout ends the wait for Badger to close: it never returns once its directory is gone.
const closeTimeout = 10 * time.Second

// Open opens the database in dir, which is created if missing; "" keeps everything in memory. measure returns the free
// and total bytes of the volume; nil means [Measure]. Errors: *InUseError, *DamageError, and *ReadOnlyError if the
// volume has no room even for opening.
func Open(dir string, measure func(string) (free, total uint64, err error), log *slog.Logger) (*badger.DB, *Volume, error) {
	if dir != "" {
		if err := os.MkdirAll(dir, 0o700); err != nil {
			return nil, nil, &DamageError{Dir: dir, Err: err}
		}
	}
	v := newVolume(dir, measure, log)
	had := v.ballast()
	if unlock, ok := lockDir(dir); ok { // otherwise another process has it, and Badger reports that
		err := verify(dir)
		if err == nil {
			err = v.freeForOpen()
		}
		if err == nil {
			removeEmptyLogs(dir)
		}
		unlock()
		if err != nil {
			return nil, nil, err
		}
	}
	o := options(dir, log)
	if listedNewTables(dir) >= manyNewTables {
		o = o.WithNumCompactors(2) // ours starts too late
	}
	db, err := openBadger(o)
	v.restoreBallast(had)
	if err != nil {
		if strings.Contains(err.Error(), "Another process is using this Badger database") {
			return nil, nil, &InUseError{Dir: dir, PID: lockOwner(dir)}
		}
		return nil, nil, damageError(dir, err)
	}
	v.compactor = startCompactor(db, v.spare, log)
	_ = v.Check() // sets the mode; writes report it
	return db, v, nil
}

// listedNewTables returns how many tables of level 0 the manifest lists; 0 if it cannot be read.
func listedNewTables(dir string) (n int) {
	if dir == "" {
		return 0
	}
	f, err := os.Open(filepath.Join(dir, badger.ManifestFilename))
	if err != nil {
		return 0
	}
	defer f.Close()
	if m, _, err := badger.ReplayManifestFile(f, 0, badger.DefaultOptions(dir)); err == nil && len(m.Levels) > 0 {
		n = len(m.Levels[0].Tables)
	}
	return n
}

// openBadger turns Badger's panics at damaged files into errors.
func openBadger(o badger.Options) (db *badger.DB, err error) {
	defer func() {
		if p := recover(); p != nil {
			err = fmt.Errorf("%v", p)
		}
	}()
	return badger.Open(o)
}

// damageError names the damaged file, if Badger's error tells it.
func damageError(dir string, err error) error {
	e := &DamageError{Dir: dir, Err: err}
	var path *fs.PathError
	switch {
	case errors.As(err, &path):
		e.File = filepath.Base(path.Path)
	case strings.Contains(err.Error(), "key registry"), strings.Contains(err.Error(), "sanity text"):
		e.File = badger.KeyRegistryFileName
	}
	return e
}

// Close closes the database in dir. Without room for that it leaves the database open: every acknowledged write is in
// its logs, which the next Open reads as after a crash.
func (v *Volume) Close(db *badger.DB, dir string) error {
	v.compactor.stop() // on a slow disk that takes longer than closeTimeout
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
		return fmt.Errorf("close store %s: not done after %v; was the directory removed?", dir, closeTimeout)
	}
}

func (v *Volume) close(db *badger.DB, dir string) error {
	if !v.freeForClose() {
		free, _, _ := v.measure(dir)
		v.log.Warn("no room to close the store; its logs are replayed at the next start", "free", free, "dir", dir)
		return nil
	}
	return db.Close()
}

// options sizes Badger for a gateway. Tables that are not compressed are read where the kernel keeps them, so they need
// no caches, each of which has a ticker.
func options(dir string, log *slog.Logger) badger.Options {
	o := badger.DefaultOptions(dir)
	if strconv.IntSize == 32 {
		// With the default, Badger 4.9.6 has written damaged tables on these systems, and panicked when it read them.
		// The tests of this package as GOARCH=386 show whether a later version still needs this.
		o = o.WithBaseTableSize(32 << 20)
	}
	return o.
		WithInMemory(dir == "").
		WithSyncWrites(true).
		WithMemTableSize(8 << 20).
		WithNumMemtables(2).
		WithValueLogFileSize(16 << 20).
		WithCompression(badgeroptions.None).
		WithBlockCacheSize(0).
		WithNumCompactors(0). // see compactor
		WithNumLevelZeroTables(maxNewTables).
		WithDetectConflicts(false).
		WithMetricsEnabled(false).
		WithLogger(badgerLog{log})
}

// lockOwner returns the process that Badger's lock file names, 0 if unknown.
func lockOwner(dir string) int {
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

// badgerLog passes on Badger's errors and warnings.
type badgerLog struct{ log *slog.Logger }

func (b badgerLog) Errorf(f string, a ...any) {
	b.log.Error("badger", "message", strings.TrimSpace(fmt.Sprintf(f, a...)))
}

func (b badgerLog) Warningf(f string, a ...any) {
	b.log.Warn("badger", "message", strings.TrimSpace(fmt.Sprintf(f, a...)))
}
func (badgerLog) Infof(string, ...any)  {}
func (badgerLog) Debugf(string, ...any) {}
