package disk

import (
	"context"
	"errors"
	"io/fs"
	"log/slog"
	"math"
	"os"
	"path/filepath"
	"runtime/debug"
	"strings"
	"sync/atomic"
	"time"

	"github.com/dgraph-io/badger/v4"
	"golang.org/x/sync/errgroup"

	"gatemesh/internal/loop"
)

// Badger needs free space for its background work, and also to open and close the database. So writes are refused while
// that space is still free. A preallocated ballast file is shrunk if opening or closing needs more space than is free.
//
//	free space   0 ────── minFree ── resumeFree ──────
//	writes         refused        unchanged     accepted
//
// Another process can still fill the volume in the fraction of a second that Badger takes to write a table.
const (
	// BallastFile is the name of the ballast in the store's directory.
	BallastFile = "BALLAST"
	// CheckInterval is how often free space is checked while it is low; see [Volume.NextCheck].
	CheckInterval = time.Second

	maxBallast  = 64 << 20 // enough to open the database with three full logs
	maxMinFree  = 64 << 20 // room for one table and for a compaction, which writes new tables before removing old ones
	openReserve = 2 << 20  // space needed to open the database, in addition to the logs that are rewritten
)

// Room is the free space of a store's volume.
type Room struct {
	ReadOnly bool   // writes are refused, for lack of space or because of a fault or damage
	Free     uint64 // bytes; 0 if unknown
	Needed   uint64 // free bytes required before writes are accepted again
}

// Volume monitors the free space for a store's directory. Check, CheckLog, NextCheck, GrowBallast and Close are for one
// goroutine; the other methods are safe for concurrent use.
type Volume struct {
	*Health
	// empty if the store is in memory or cannot be measured; such a volume never counts as full
	dir                 string
	log                 *slog.Logger
	measure             func(dir string) (free, total uint64, err error)
	minFree, resumeFree uint64
	ballastSize         uint64
	compactor           *compactor
	guard               *guard

	free, needed atomic.Uint64 // see Room
	readOnly     atomic.Bool
}

func newVolume(cfg Config) *Volume {
	v := &Volume{Health: newHealth(cfg), dir: cfg.Dir, log: cfg.Log, measure: cfg.Measure}
	if v.measure == nil {
		v.measure = Measure
	}
	if v.dir == "" {
		return v
	}
	free, total, err := v.measure(v.dir)
	if err != nil {
		v.dir = ""
		return v
	}
	v.free.Store(free)
	v.minFree, v.ballastSize = limitsOf(total)
	v.resumeFree = v.minFree + v.minFree/4
	v.needed.Store(v.resumeFree)
	return v
}

// limitsOf returns the free space below which writes stop, and the size of the ballast.
func limitsOf(total uint64) (minFree, ballast uint64) {
	return min(maxMinFree, total/4), min(total/50, maxBallast)
}

// nextReadOnly returns the read-only state after a measurement. Between minFree and resumeFree the state does not
// change.
func nextReadOnly(was bool, free, minFree, resumeFree uint64) bool {
	return free < minFree || (was && free < resumeFree)
}

// Check measures the free space, and returns the result of Refusal. If writes are accepted, it starts a
// background compaction if one is due. It must be called before each write, and when NextCheck fires.
func (v *Volume) Check() error {
	if f := v.Fault(); f != nil {
		return f
	}
	if err := v.Damage(); err != nil {
		return err
	}
	defer v.watch().end() // a network file system asks its server
	err := v.checkSpace()
	if err == nil {
		v.compactor.trigger()
	}
	return err
}

// NextCheck returns a channel that fires when the next periodic Check is due.
func (v *Volume) NextCheck() <-chan time.Time {
	if v.dir != "" && v.free.Load() < 4*v.minFree {
		return time.After(CheckInterval)
	}
	return loop.After(loop.Period)
}

func (v *Volume) checkSpace() error {
	if v.dir == "" {
		return nil
	}
	free, _, err := v.measure(v.dir)
	if err != nil {
		return nil // the write itself will fail
	}
	v.free.Store(free)
	was := v.readOnly.Load()
	minFree, needed := v.minFree, v.resumeFree
	if v.compactor.newTables() >= manyNewTables {
		minFree = max(minFree, v.compactor.room()+v.minFree/4)
		needed = minFree + v.minFree/4
	}
	now := nextReadOnly(was, free, minFree, needed)
	v.needed.Store(needed)
	v.readOnly.Store(now)
	switch {
	case now && !was:
		v.log.Error("disk nearly full: changes are refused, devices are still served",
			"free", free, "needed", needed, "dir", v.dir)
	case was && !now:
		v.log.Info("disk has room again: changes are accepted", "free", free, "dir", v.dir)
	}
	return v.Refusal()
}

// spare returns how much of the free space, as of the last Check, a compaction may use. The rest is reserved for one
// log and its table.
func (v *Volume) spare() uint64 {
	if v.dir == "" {
		return math.MaxUint64
	}
	return max(v.free.Load(), v.minFree/4) - v.minFree/4
}

// ReadOnly reports whether Refusal returns an error.
func (v *Volume) ReadOnly() bool { return v.Refusal() != nil }

// Refusal returns the *FaultError, the *DamagedError, or the *ReadOnlyError of the last Check, or nil if writes are
// accepted.
func (v *Volume) Refusal() error {
	if f := v.Fault(); f != nil {
		return f
	}
	if err := v.Damage(); err != nil {
		return err
	}
	if !v.readOnly.Load() {
		return nil
	}
	return &ReadOnlyError{Dir: v.dir, Free: v.free.Load(), Needed: v.needed.Load()}
}

// Room returns what the last Check found.
func (v *Volume) Room() Room {
	return Room{ReadOnly: v.ReadOnly(), Free: v.free.Load(), Needed: v.needed.Load()}
}

// GrowBallast grows the ballast to its full size if there is room.
func (v *Volume) GrowBallast() {
	if v.dir == "" || v.Fault() != nil {
		return
	}
	defer v.watch().end()
	if has := v.ballast(); has < v.ballastSize && v.free.Load() >= v.resumeFree+v.ballastSize-has {
		v.resizeBallast(v.ballastSize)
	}
}

// freeForOpen shrinks the ballast file until there is enough free space to open the database. Afterwards,
// restoreBallast gives the unused space back to the ballast.
func (v *Volume) freeForOpen() error {
	if v.dir == "" {
		return nil
	}
	need := openReserve + 2*logBytes(v.dir)
	free := v.free.Load()
	has := v.ballast()
	if free >= need {
		return nil
	}
	if has > 0 {
		v.resizeBallast(has - min(has, need-free))
		free, _, _ = v.measure(v.dir)
	}
	if free < need {
		return &ReadOnlyError{Dir: v.dir, Free: free, Needed: need}
	}
	return nil
}

// restoreBallast grows the ballast back to its size before opening, as far as there is room.
func (v *Volume) restoreBallast(had uint64) {
	has := v.ballast()
	if v.dir == "" || has >= had {
		return
	}
	spare := openReserve + logBytes(v.dir) // after opening, Badger writes the entries of its logs to tables
	if free, _, err := v.measure(v.dir); err == nil && free > spare {
		v.resizeBallast(has + min(had-has, free-spare))
	}
}

// freeForClose shrinks the ballast by what closing needs, and reports whether there is room to write the logs to
// tables.
func (v *Volume) freeForClose() bool {
	if v.dir == "" {
		return true
	}
	need := openReserve + logBytes(v.dir)
	free, _, err := v.measure(v.dir)
	if err != nil || free >= need {
		return true
	}
	has := v.ballast()
	v.resizeBallast(has - min(has, need-free))
	free, _, err = v.measure(v.dir)
	return err != nil || free >= need
}

// ballast returns the size of the ballast, 0 if there is none.
func (v *Volume) ballast() uint64 {
	info, err := os.Stat(filepath.Join(v.dir, BallastFile))
	if err != nil {
		return 0
	}
	return uint64(max(info.Size(), 0))
}

// resizeBallast resizes the ballast. A failure is only logged, since the store works without a ballast.
func (v *Volume) resizeBallast(size uint64) {
	path := filepath.Join(v.dir, BallastFile)
	var err error
	if size == 0 {
		err = os.Remove(path)
	} else {
		err = allocate(path, int64(size))
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		v.log.Debug("could not resize the ballast file", "bytes", size, "err", err)
	}
}

// logBytes returns how much space Badger's logs take.
func logBytes(dir string) uint64 { return bytesOf(dir, ".mem") }

// Size returns how much space the files of a store take, its ballast included; 0 if that cannot be read.
func Size(dir string) uint64 { return bytesOf(dir, "") }

func bytesOf(dir, suffix string) (n uint64) {
	files, _ := os.ReadDir(dir)
	for _, f := range files {
		if info, err := f.Info(); err == nil && !f.IsDir() && strings.HasSuffix(f.Name(), suffix) {
			n += blocksOf(info)
		}
	}
	return n
}

// MinFree returns the free space below which a store refuses writes, for a volume of total bytes.
func MinFree(total uint64) uint64 {
	minFree, _ := limitsOf(total)
	return minFree
}

const (
	logSize      = 8 << 20 // bytes of a full log, which Badger then writes to one table of level 0
	maxNewTables = 2       // level-0 tables that wait for compactInterval
	// level-0 tables at which a compaction is due in any store, and writes need room for it
	manyNewTables = 10
	burstTables   = 32              // level-0 tables at which a compaction starts even during a burst of writes
	stallTables   = 2 * burstTables // level-0 tables at which Badger stops writing
	overdueTables = stallTables - 4 // level-0 tables at which Open could stall, because it adds a table for each log
	// a compaction waits only with this many times the space it needs; the burst uses up space
	burstSpare   = 4
	burstPause   = 5 * time.Second  // a burst of writes has ended when no log has filled for this long
	compactRetry = 10 * time.Second // delay before a failed compaction is retried
	// Even one new table may delete most of the store, whose index is in memory. So none is kept longer than this.
	compactInterval = 24 * time.Hour
)

// compactor compacts Badger's tables on demand. It replaces Badger's own compactors, which poll 40 times a second.
type compactor struct {
	db    *badger.DB
	guard *guard
	spare func() uint64 // disk space that a compaction may use, in bytes
	due   chan struct{} // capacity 1
	stop  func()        // stops the compactor, and waits for a running compaction to end
}

func startCompactor(db *badger.DB, files *guard, spare func() uint64, log *slog.Logger) *compactor {
	var g errgroup.Group
	ctx, cancel := context.WithCancel(context.Background())
	c := &compactor{
		db:    db,
		guard: files,
		spare: spare,
		due:   make(chan struct{}, 1),
		stop:  func() { cancel(); _ = g.Wait() },
	}
	g.Go(func() error { c.run(ctx, log); return nil })
	return c
}

// trigger schedules a compaction if one is due, without blocking. It must be called before each commit.
func (c *compactor) trigger() {
	if c.isDue() {
		loop.Wake(c.due)
	}
}

func (c *compactor) isDue() bool {
	levels := c.db.Levels()
	var compacted uint64
	for _, l := range levels[1:] {
		compacted += uint64(l.Size)
	}
	return compactionDue(levels[0].NumTables, compacted, c.spare())
}

// compactionDue reports whether to compact a store with that many tables of level 0, and that many bytes in its other
// tables. A compaction rewrites all tables. So it waits until the logs of the new tables add up to the size of the
// other tables, which keeps its cost in proportion to what was written. It does not wait if reads have to search many
// tables, or if the spare bytes of the volume may get too few.
func compactionDue(newTables int, compacted, spare uint64) bool {
	if newTables <= maxNewTables {
		return false
	}
	written := uint64(newTables) * logSize
	return written >= compacted || newTables >= manyNewTables || spare/burstSpare < written+compacted
}

func (c *compactor) newTables() int { return c.db.Levels()[0].NumTables }

// room returns the worst-case disk space for a compaction, which may rewrite all tables before it removes the old ones.
func (c *compactor) room() (bytes uint64) { return uint64(sizesOf(c.db.Levels()).bytes) }

// awaitEndOfBurst postpones a compaction while logs fill in quick succession, as when a gateway joins a large cluster.
// A compaction rewrites all tables, and begins again for each table that has been added meanwhile. The wait ends early
// if space may get short. The result is false if ctx has ended.
func (c *compactor) awaitEndOfBurst(ctx context.Context) bool {
	pause := time.NewTimer(burstPause)
	defer pause.Stop()
	for tables := 0; ; {
		if now := c.newTables(); now > tables {
			tables = now
			if tables >= burstTables || c.spare()/burstSpare < c.room() {
				return true
			}
			pause.Reset(burstPause)
		}
		select {
		case <-ctx.Done():
			return false
		case <-pause.C:
			return true
		case <-c.due:
		}
	}
}

// compact rewrites all tables. Meanwhile both the old and the new tables are mapped into memory, so it first returns
// the garbage of the preceding writes to the operating system.
func (c *compactor) compact() error {
	debug.FreeOSMemory()
	return c.guard.compact(func() error { return c.db.Flatten(1) })
}

func (c *compactor) run(ctx context.Context, log *slog.Logger) {
	// The compactor waits either for a trigger or for the time to retry. The other channel is nil.
	due := c.due
	var again <-chan time.Time
	daily := time.NewTicker(compactInterval)
	defer daily.Stop()
	for {
		overdue := false
		select {
		case <-ctx.Done():
			return
		case <-due:
			if !c.awaitEndOfBurst(ctx) {
				return
			}
		case <-again: // do not wait for trigger: the writer may be stalled by now
		case <-daily.C:
			overdue = c.newTables() > 0
		}
		due, again = c.due, nil
		if !overdue && !c.isDue() { // a trigger during the last compaction, or a day with few writes
			continue
		}
		if c.room() > c.spare() {
			due, again = nil, time.After(compactRetry)
		} else if err := c.compact(); err != nil && !errors.Is(err, ErrReadOnly) { // the guard logs damage
			log.Warn("cannot compact the store; will retry", "err", err)
			due, again = nil, time.After(compactRetry)
		}
	}
}
