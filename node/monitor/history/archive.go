package history

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"

	"gatemesh/cluster"
	"gatemesh/node/membership/datadir"
)

// maxHeadRows bounds the memory, also while nothing can be written: beyond twice as many, those of other gateways are dropped.
const maxHeadRows = 100_000

// Limits say how much is kept.
type Limits struct {
	Days     int   // whole days before today
	FineDays int   // of these, in fine steps
	Bytes    int64 // on disk; the oldest days go first
}

// retention is Limits at one moment.
type retention struct {
	first, firstFine day
	bytes            int64
}

func (r retention) steps(d day) int {
	if d < r.firstFine {
		return coarseSteps
	}
	return fineSteps
}

// archive is all that this gateway knows: blocks on disk, and the rows in memory that are to be folded into them.
type archive struct {
	dir  string
	self cluster.GatewayID

	mu       sync.RWMutex // guards the fields below, and the files
	blocks   map[blockID]summary
	size     int64 // of the blocks
	head     map[blockID]map[series]row
	headRows int
	journal  journal
}

// openArchive reads a directory, which may be missing. It removes what a crash has left, and blocks that it cannot open:
// other gateways have copies. The archive can be used also after an error.
func openArchive(dir string, self cluster.GatewayID) (*archive, error) {
	a := &archive{
		dir: dir, self: self, blocks: map[blockID]summary{}, head: map[blockID]map[series]row{},
		journal: journal{path: filepath.Join(dir, "journal_"+self.String())},
	}
	files, err := os.ReadDir(dir)
	if errors.Is(err, fs.ErrNotExist) {
		return a, nil
	}
	for _, f := range files {
		path := filepath.Join(dir, f.Name())
		if id, ok := parseBlockID(f.Name()); ok {
			e := a.withBlock(id, func(b *block) error { a.note(id, b.summary); return nil })
			if err = errors.Join(err, e); errors.Is(e, errMalformed) {
				_ = os.Remove(path) // else the next block replaces it
			}
		} else if strings.HasPrefix(f.Name(), ".") || strings.HasPrefix(f.Name(), "journal_") && path != a.journal.path {
			_ = os.Remove(path) // it only takes room
		}
	}
	records, e := a.journal.read()
	a.add(self, records)
	return a, errors.Join(err, e)
}

func (a *archive) path(id blockID) string { return filepath.Join(a.dir, id.String()) }

// note records that a block was written; the zero summary: removed. a.mu is held.
func (a *archive) note(id blockID, s summary) {
	a.size += s.Size - a.blocks[id].Size
	if a.blocks[id] = s; s.Size == 0 {
		delete(a.blocks, id)
	}
}

func (a *archive) withBlock(id blockID, f func(*block) error) error {
	file, err := os.Open(a.path(id))
	if err != nil {
		return err
	}
	defer file.Close()
	info, err := file.Stat()
	if err != nil {
		return err
	}
	b, err := openBlock(file, info.Size())
	if err == nil {
		err = f(b)
	}
	if err != nil {
		return fmt.Errorf("%s: %w", file.Name(), err)
	}
	return nil
}

// add merges the records of a gateway into the head.
func (a *archive) add(gateway cluster.GatewayID, records []record) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, r := range records {
		id := blockID{Day: r.Day, Gateway: gateway}
		old, known := a.head[id][r.Series]
		if !known {
			if a.headRows >= 2*maxHeadRows && gateway != a.self {
				continue
			}
			if a.headRows++; a.head[id] == nil {
				a.head[id] = map[series]row{}
			}
		}
		a.head[id][r.Series] = old.merge(r.Row)
	}
}

// log writes own records to the journal.
func (a *archive) log(encoded []byte) error {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.journal.write(encoded)
}

// usage returns the bytes on disk, and whether it is time to fold.
func (a *archive) usage() (bytes int64, full bool) {
	a.mu.RLock()
	defer a.mu.RUnlock()
	return a.size + a.journal.size, a.journal.size >= maxJournal || a.headRows >= maxHeadRows
}

// trusted returns the day from which ages count. It lags after a gap until three days have records, so that a clock that jumps
// ahead for a while destroys nothing.
func (a *archive) trusted(today day) day {
	a.mu.RLock()
	defer a.mu.RUnlock()
	oldest, days := today+1, 0
	for _, id := range slices.Backward(a.within(cluster.GatewayID{}, 0, today)) {
		if id.Day < oldest && days < 3 {
			oldest, days = id.Day, days+1
		}
	}
	return min(today, oldest+2)
}

// fold moves the head into blocks. What cannot be written stays.
func (a *archive) fold(keep retention) error {
	a.mu.Lock()
	defer a.mu.Unlock()
	for id, rows := range a.head {
		src := source{fineSteps, slices.Collect(maps.Keys(rows)), func(s series) (row, error) { return rows[s], nil }}
		if err := a.rewrite(id, keep, src); err != nil {
			return err
		}
		a.headRows -= len(rows)
		delete(a.head, id)
	}
	return a.journal.remove()
}

// absorb merges another gateway's copy of a block into ours.
func (a *archive) absorb(id blockID, keep retention, b *block) error {
	src, err := b.source()
	if err != nil {
		return err
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.rewrite(id, keep, src)
}

// rewrite merges sources into a block. A damaged block counts as empty, and is fetched again. a.mu is held.
func (a *archive) rewrite(id blockID, keep retention, sources ...source) error {
	if err := os.MkdirAll(a.dir, 0o700); err != nil {
		return err
	}
	var written summary
	err := datadir.ReplaceFile(a.path(id), func(w io.Writer) error {
		intact := false
		err := a.withBlock(id, func(b *block) error {
			old, err := b.source()
			if intact = err == nil; intact {
				written, err = writeBlock(w, keep.steps(id.Day), append(sources, old)...)
			}
			return err
		})
		if !intact && (errors.Is(err, fs.ErrNotExist) || errors.Is(err, errMalformed)) {
			written, err = writeBlock(w, keep.steps(id.Day), sources...)
		}
		return err
	})
	if err == nil {
		a.note(id, written)
	}
	return err
}

// prune removes what is too old, and the oldest blocks while all take too much room. It returns how many went for room.
func (a *archive) prune(keep retention) (early int, err error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, id := range slices.SortedFunc(maps.Keys(a.blocks), blockID.compare) {
		if id.Day >= keep.first {
			if a.size+a.journal.size <= keep.bytes {
				break
			}
			early++
		}
		if err := os.Remove(a.path(id)); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return early, err
		}
		a.note(id, summary{})
	}
	if a.journal.size > keep.bytes {
		return early, a.journal.remove()
	}
	return early, nil
}

// forget drops the head's rows from before a day, since they could not be written for so long.
func (a *archive) forget(before day) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for id, rows := range a.head {
		if id.Day < before {
			a.headRows -= len(rows)
			delete(a.head, id)
		}
	}
}

// coarsen rewrites one block that is too old for fine steps, and reports whether there was one.
func (a *archive) coarsen(keep retention) (bool, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for id, s := range a.blocks {
		if s.Steps > keep.steps(id.Day) {
			return true, a.rewrite(id, keep)
		}
	}
	return false, nil
}

// scrub removes the blocks whose checksum is wrong, so that they are fetched again.
func (a *archive) scrub(ctx context.Context) {
	a.mu.RLock()
	ids := slices.Collect(maps.Keys(a.blocks))
	a.mu.RUnlock()
	for _, id := range ids {
		if ctx.Err() != nil {
			return
		}
		a.mu.Lock()
		if err := a.withBlock(id, func(b *block) error { _, err := b.source(); return err }); errors.Is(err, errMalformed) || errors.Is(err, fs.ErrNotExist) {
			_ = os.Remove(a.path(id)) // else the next block replaces it
			a.note(id, summary{})
		}
		a.mu.Unlock()
	}
}

// dayRow is a row and where it is from.
type dayRow struct {
	blockID
	steps int
	row
}

// read returns the rows of a series, of one gateway or of all if that is zero, oldest first. It leaves out what it cannot read,
// and returns the first such error too.
func (a *archive) read(s series, gateway cluster.GatewayID, first, last day) (rows []dayRow, err error) {
	a.mu.RLock()
	defer a.mu.RUnlock()
	for _, id := range a.within(gateway, first, last) {
		r := dayRow{id, fineSteps, a.head[id][s]}
		if _, ok := a.blocks[id]; ok {
			e := a.withBlock(id, func(b *block) error {
				stored, err := b.row(s)
				if r.steps = b.Steps; b.Steps == coarseSteps {
					r.row = r.coarse()
				}
				r.row = r.merge(stored)
				return err
			})
			if err == nil {
				err = e
			}
		}
		rows = append(rows, r)
	}
	return rows, err
}

// within returns the blocks on disk or in the head that read selects. a.mu is held.
func (a *archive) within(gateway cluster.GatewayID, first, last day) []blockID {
	ids := slices.AppendSeq(slices.Collect(maps.Keys(a.blocks)), maps.Keys(a.head))
	ids = slices.DeleteFunc(ids, func(id blockID) bool {
		return id.Day < first || id.Day > last || !gateway.IsZero() && id.Gateway != gateway
	})
	slices.SortFunc(ids, blockID.compare)
	return slices.Compact(ids)
}

// ownStep returns what this gateway has recorded in one fine step, as far as it can be read.
func (a *archive) ownStep(d day, step int) map[series]total {
	a.mu.RLock()
	defer a.mu.RUnlock()
	id, all := blockID{Day: d, Gateway: a.self}, map[series]total{}
	note := func(s series, r row) {
		if rx, tx := r.point(step); rx+tx > 0 {
			all[s] = total{max(rx, all[s].rx), max(tx, all[s].tx)}
		}
	}
	for s, r := range a.head[id] {
		note(s, r)
	}
	if a.blocks[id].Steps != fineSteps {
		return all
	}
	_ = a.withBlock(id, func(b *block) error { // the next fold replaces a damaged one
		src, err := b.source()
		for _, s := range src.series {
			r, _ := src.row(s)
			note(s, r)
		}
		return err
	})
	return all
}

func (a *archive) close() error {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.journal.close()
}
