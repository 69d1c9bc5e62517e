package disk

import (
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/dgraph-io/badger/v4"
	badgeroptions "github.com/dgraph-io/badger/v4/options"
	badgertable "github.com/dgraph-io/badger/v4/table"

	"gatemesh/internal/loop"
)

// Badger does not report damage that occurs while a database is open. Without checksums it returns the damaged bytes.
// With checksums it skips the damaged block, so that keys seem absent or have older values, and a compaction makes that
// permanent. It never checks a table's index again. So a guard checks the bytes that a read is about to use, and all
// tables before a compaction. The guard is thus the first to read those bytes, and also notices a disk that hangs in a
// read.

// guard notices damage of an open database. Its methods are safe for concurrent use, except checkLog. For a database in
// memory it checks nothing.
type guard struct {
	db     *badger.DB
	dir    string // "": in memory
	health *Health
	log    *slog.Logger

	damage  atomic.Pointer[damage] // nil: none is known
	suspect chan struct{}          // capacity 1; see Volume.Suspect

	compacting sync.Mutex // held during a compaction, and while verify runs
	loading    sync.Mutex // held while the tables are replaced; taken before mu; guards deletes
	deletes    bool       // a compaction may be deleting tables; otherwise only a damaged manifest loses a table

	mu     sync.RWMutex // guards the fields below; held shared while a table is read
	tables []listedTable
	levels levelSizes // Badger's tables, as they were just before the manifest was read
	paused bool       // see compact

	logSize int64 // bytes of a log's file
	lastLog int   // the number of the log to which Badger last wrote
}

// damage is what a guard has found.
type damage struct {
	*DamageError
	effects
}

// effects are the consequences of damage, besides that writes are refused.
type effects uint8

const (
	someReads effects = 0      // only the reads fail that meet the damage
	allReads  effects = 1 << 0 // all reads fail
	lasting   effects = 1 << 1 // the damage is not forgotten if the tables pass their checks
)

type listedTable struct {
	id uint64
	*table
}

func closeTables(all []listedTable) {
	for _, t := range all {
		t.close()
	}
}

// levelSizes changes whenever Badger adds or removes a table.
type levelSizes struct {
	tables     int
	bytes, top int64 // of all levels, and of level 0
}

func sizesOf(levels []badger.LevelInfo) (s levelSizes) {
	for _, l := range levels {
		s.tables += l.NumTables
		s.bytes += l.Size
	}
	s.top = levels[0].Size
	return s
}

// newGuard returns the guard of a database, which takes over some tables that are verified already.
func newGuard(db *badger.DB, dir string, verified []listedTable, health *Health, log *slog.Logger) *guard {
	g := &guard{db: db, dir: dir, health: health, log: log, tables: verified, suspect: make(chan struct{}, 1)}
	if dir != "" {
		g.deletes = db.Opts().NumCompactors > 0
		g.logSize = 2 * db.Opts().MemTableSize
		g.findLog()
	}
	return g
}

// report records damage, and returns the error for the reader or writer that has met it.
func (g *guard) report(file string, cause error, e effects) error {
	found := &DamageError{Dir: g.dir, File: file, Err: cause}
	for {
		known := g.damage.Load()
		next := &damage{found, e}
		if known != nil {
			next = &damage{known.DamageError, known.effects | e}
		}
		if !g.damage.CompareAndSwap(known, next) {
			continue
		}
		if known == nil {
			g.log.Error("the store is damaged: changes are refused, and no data is passed on",
				"dir", g.dir, "damage", found.Reason())
			loop.Wake(g.suspect)
		}
		return &DamagedError{found}
	}
}

// refusal returns a *DamagedError if there is damage with all the given effects.
func (g *guard) refusal(e effects) error {
	if d := g.damage.Load(); d != nil && d.effects&e == e {
		return &DamagedError{d.DamageError}
	}
	return nil
}

// refresh verifies the tables that Badger has added since the last call. It returns an error if no read is safe.
func (g *guard) refresh() error {
	if err := g.refusal(allReads); err != nil || g.dir == "" {
		return err
	}
	levels := sizesOf(g.db.Levels())
	g.mu.RLock()
	current := g.paused || g.levels == levels
	g.mu.RUnlock()
	if current {
		return nil
	}
	return g.reload()
}

// reload replaces g.tables by the tables that the manifest lists. Badger lists a table before it reads the table, and
// takes it off the list before it deletes the file.
func (g *guard) reload() error {
	g.loading.Lock()
	defer g.loading.Unlock()
	return g.reloadLocked()
}

func (g *guard) reloadLocked() error {
	if g.paused {
		return nil
	}
	reading := g.health.watch()
	defer reading.end()
	levels := sizesOf(g.db.Levels())
	manifest, err := readManifest(g.dir)
	if err == nil && !g.deletes && len(manifest.Tables) < levels.tables {
		err = fmt.Errorf("lists %d of %d tables", len(manifest.Tables), levels.tables)
	}
	if err != nil {
		e := allReads
		if levels == g.levels { // the guard knows all tables anyway
			e = someReads
		}
		return g.failure(badger.ManifestFilename, err, e)
	}
	tables := slices.DeleteFunc(slices.Clone(g.tables), func(t listedTable) bool {
		_, listed := manifest.Tables[t.id]
		return !listed && g.deletes
	})
	var failure error
	for id := range manifest.Tables {
		if hasTable(tables, id) {
			continue
		}
		reading.advance()
		t, err := openTable(badgertable.NewFilename(id, g.dir))
		if err == nil {
			tables = append(tables, listedTable{id, t})
		} else if !g.isDeleted(id) {
			failure = g.failure(badgertable.IDToFilename(id), err, allReads)
			levels = levelSizes{tables: -1} // the next refresh tries again
		}
	}
	g.replace(tables, levels)
	return failure
}

// failure returns the error for a file that has failed a check, and records damage unless the host is at fault.
func (g *guard) failure(file string, err error, e effects) error {
	if isHostFailure(err) {
		return fmt.Errorf("%w: %w", ErrUnchecked, err)
	}
	return g.report(file, err, e)
}

func hasTable(tables []listedTable, id uint64) bool {
	return slices.ContainsFunc(tables, func(t listedTable) bool { return t.id == id })
}

// replace sets the tables, and closes the others. g.loading is held.
func (g *guard) replace(tables []listedTable, levels levelSizes) {
	g.mu.Lock()
	defer g.mu.Unlock()
	for _, t := range g.tables {
		if !hasTable(tables, t.id) {
			t.close()
		}
	}
	g.tables = tables
	g.levels = levels
}

// isDeleted reports whether a compaction has replaced a table. g.loading is held.
func (g *guard) isDeleted(id uint64) bool {
	if !g.deletes {
		return false
	}
	defer g.health.watch().end()
	manifest, err := readManifest(g.dir)
	_, listed := manifest.Tables[id]
	return !listed && err == nil
}

// each applies a check to all tables, except those that a compaction has replaced.
func (g *guard) each(check func(*table) error) error {
	for {
		id, err := g.firstFailure(check)
		if err == nil {
			return nil
		}
		if err := g.explainFailure(id, err); err != nil {
			return err
		}
	}
}

// explainFailure returns the error for a table that has failed a check, or nil if a compaction has replaced the table.
func (g *guard) explainFailure(id uint64, failure error) error {
	g.loading.Lock()
	defer g.loading.Unlock()
	if !hasTable(g.tables, id) || g.isDeleted(id) {
		return g.reloadLocked()
	}
	e := someReads
	if errors.Is(failure, errDamagedIndex) { // Badger consults the index even for keys that the table lacks
		e = allReads
	}
	return g.failure(badgertable.IDToFilename(id), failure, e)
}

func (g *guard) firstFailure(check func(*table) error) (id uint64, err error) {
	g.mu.RLock()
	defer g.mu.RUnlock()
	if len(g.tables) == 0 {
		return 0, nil
	}
	reading := g.health.watch()
	defer reading.end()
	for _, t := range g.tables {
		if err := check(t.table); err != nil {
			return t.id, err
		}
		reading.advance()
	}
	return 0, nil
}

// explainPanic returns the damage that has made a read of Badger panic with p. If there is none, it panics again.
func (g *guard) explainPanic(p any) error {
	if g.dir == "" {
		panic(p)
	}
	if err := g.reload(); err != nil {
		return err
	}
	if err := g.each((*table).check); err != nil {
		return err
	}
	if _, isFault := p.(interface{ Addr() uintptr }); !isFault {
		panic(p)
	}
	return g.report("", errors.New("the disk has failed a read"), someReads)
}

// verify checks all tables, and that the directory still has the files that the next start needs. If so, it forgets
// earlier damage of the files: a disk that has failed for a while may work again.
func (g *guard) verify() error {
	if err := g.refusal(lasting); err != nil || g.dir == "" {
		return err
	}
	g.compacting.Lock()
	defer g.compacting.Unlock()
	known := g.damage.Load()
	if err := g.verifyFiles(); err != nil {
		return err
	}
	if known != nil && known.effects&lasting == 0 && g.damage.CompareAndSwap(known, nil) {
		g.log.Warn("the store's files are intact again: changes are accepted", "dir", g.dir)
	}
	return nil
}

// verifyFiles implements verify. g.compacting is held.
func (g *guard) verifyFiles() error {
	if err := g.reload(); err != nil {
		return err
	}
	if err := g.each((*table).check); err != nil {
		return err
	}
	g.loading.Lock()
	defer g.loading.Unlock()
	reading := g.health.watch()
	defer reading.end()
	for _, t := range g.tables { // the open file may have lost its name, or its end
		reading.advance()
		_, err := verifyTable(badgertable.NewFilename(t.id, g.dir), badgeroptions.None)
		if err != nil && !g.isDeleted(t.id) {
			return g.failure(badgertable.IDToFilename(t.id), err, someReads)
		}
	}
	return nil
}

// compact runs a compaction, unless the store is damaged. The error is then a *DamagedError.
func (g *guard) compact(run func() error) error {
	if err := g.refusal(someReads); err != nil {
		return err
	}
	if g.dir == "" {
		return run()
	}
	g.compacting.Lock()
	defer g.compacting.Unlock()
	if err := g.verifyFiles(); err != nil {
		return err
	}
	g.beginCompaction()
	defer g.endCompaction()
	return run()
}

func (g *guard) beginCompaction() {
	if runtime.GOOS == "windows" { // an open file cannot be deleted there, so reads go unchecked meanwhile
		g.pause(true)
	}
	g.loading.Lock()
	defer g.loading.Unlock()
	g.deletes = true
}

func (g *guard) endCompaction() {
	if runtime.GOOS == "windows" {
		g.pause(false)
	}
	g.loading.Lock()
	defer g.loading.Unlock()
	if g.reloadLocked() == nil { // else the replaced tables are still known; the next read reports the error
		g.deletes = g.db.Opts().NumCompactors > 0
	}
	loop.Wake(g.suspect) // damage during the compaction has got new checksums
}

// pause closes the tables, and says whether they stay closed.
func (g *guard) pause(paused bool) {
	g.loading.Lock()
	defer g.loading.Unlock()
	g.replace(nil, levelSizes{})
	g.mu.Lock()
	defer g.mu.Unlock()
	g.paused = paused
}

// checkLog checks that the log to which Badger writes still has its name and its size. Otherwise a commit would not be
// durable. No commit may be under way.
func (g *guard) checkLog() {
	if g.dir == "" || g.checkLogSize() == nil {
		return
	}
	g.findLog() // Badger deletes a full log some time after it has begun the next
	if err := g.checkLogSize(); err != nil {
		_ = g.report(logName(g.lastLog), err, lasting) // the caller asks for the refusal
	}
}

// findLog notices that Badger has begun another log.
func (g *guard) findLog() {
	newest := newestLog(g.dir)
	if newest <= g.lastLog {
		return
	}
	g.lastLog = newest
	if err := stopReadahead(filepath.Join(g.dir, logName(newest))); err != nil {
		g.log.Debug("readahead stays on for the store's log", "error", err)
	}
}

// checkLogSize returns an error if the last log is missing or too short. It leaves other failures to the commit.
func (g *guard) checkLogSize() error {
	info, err := os.Stat(filepath.Join(g.dir, logName(g.lastLog)))
	if errors.Is(err, fs.ErrNotExist) {
		return errors.New("is missing")
	}
	if err == nil && info.Size() < g.logSize {
		return fmt.Errorf("has %d of %d bytes", info.Size(), g.logSize)
	}
	return nil
}

func logName(number int) string { return fmt.Sprintf("%05d.mem", number) }

// newestLog returns the greatest number of a log, or 0.
func newestLog(dir string) (newest int) {
	files, _ := os.ReadDir(dir)
	for _, f := range files {
		var number int
		if _, err := fmt.Sscanf(f.Name(), "%d.mem", &number); err == nil {
			newest = max(newest, number)
		}
	}
	return newest
}
