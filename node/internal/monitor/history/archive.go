package history

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"gatemesh/internal/atomicfile"
	"gatemesh/internal/gateway"
)

// maxHeadRows is the number of rows in the head that triggers a compaction. If the compaction cannot write and the head
// grows to twice this size, new rows from other gateways are dropped.
const maxHeadRows = 100_000

// Limits says how much history is kept.
type Limits struct {
	Days     int   // whole days before today
	FineDays int   // how many of these days keep fine intervals
	Bytes    int64 // on disk; the oldest days are deleted first
}

// retention is Limits resolved to absolute days and bytes.
type retention struct {
	first, firstFine day
	bytes            int64
}

func (r retention) intervals(d day) int {
	if d < r.firstFine {
		return coarseIntervals
	}
	return fineIntervals
}

// archive is this gateway's copy of the history: the day files on disk, and the head, which holds rows not yet
// compacted into them.
type archive struct {
	dir  string
	self gateway.ID
	used atomic.Int64 // see usage
	full atomic.Bool

	mu       sync.RWMutex // guards the fields below, and the files
	dayFiles map[dayFileID]summary
	size     int64 // total size of the day files
	head     map[dayFileID]dayHead
	headRows int
	journal  journal
}

// openArchive opens the archive in dir, which need not exist. It removes files left by a crash, and also malformed day
// files, since other gateways have copies of those. The archive is usable even if there is an error.
func openArchive(dir string, self gateway.ID) (*archive, error) {
	a := &archive{
		dir:      dir,
		self:     self,
		dayFiles: map[dayFileID]summary{},
		head:     map[dayFileID]dayHead{},
		journal:  journal{path: filepath.Join(dir, "journal_"+self.String())},
	}
	files, err := os.ReadDir(dir)
	if errors.Is(err, fs.ErrNotExist) {
		return a, nil
	}
	for _, f := range files {
		path := filepath.Join(dir, f.Name())
		if id, ok := parseDayFileID(f.Name()); ok {
			e := a.withDayFile(id, func(b *dayFile) error { a.note(id, b.summary); return nil })
			err = errors.Join(err, e)
			if errors.Is(e, errMalformed) {
				_ = os.Remove(path) // on failure the next write replaces it
			}
		} else if strings.HasPrefix(f.Name(), ".") || (strings.HasPrefix(f.Name(), "journal_") && path != a.journal.path) {
			_ = os.Remove(path) // on failure it only wastes space
		}
	}
	records, e := a.journal.read()
	a.add(self, records)
	return a, errors.Join(err, e)
}

func (a *archive) path(id dayFileID) string { return filepath.Join(a.dir, id.String()) }

// note records that a day file was written, or removed if s is zero. The caller holds a.mu.
func (a *archive) note(id dayFileID, s summary) {
	a.size += s.Size - a.dayFiles[id].Size
	a.dayFiles[id] = s
	if s.Size == 0 {
		delete(a.dayFiles, id)
	}
}

func (a *archive) withDayFile(id dayFileID, f func(*dayFile) error) error {
	file, err := os.Open(a.path(id))
	if err != nil {
		return err
	}
	defer file.Close()
	info, err := file.Stat()
	if err != nil {
		return err
	}
	b, err := openDayFile(file, info.Size())
	if err == nil {
		err = f(b)
	}
	if err != nil {
		return fmt.Errorf("%s: %w", file.Name(), err)
	}
	return nil
}

// add merges the records of a gateway into the head.
func (a *archive) add(gateway gateway.ID, records []record) {
	a.mu.Lock()
	defer a.unlock()
	for _, r := range records {
		id := dayFileID{Day: r.Day, Gateway: gateway}
		if !a.head[id].has(r.Series) {
			if a.headRows >= 2*maxHeadRows && gateway != a.self {
				continue
			}
			a.headRows++
			if a.head[id].count() == 0 {
				a.head[id] = newDayHead()
			}
		}
		a.head[id].merge(r.Series, r.Row)
	}
}

// log appends this gateway's records to the journal.
func (a *archive) log(encoded []byte) error {
	a.mu.Lock()
	defer a.unlock()
	return a.journal.write(encoded)
}

// unlock releases a.mu, and updates the results of usage.
func (a *archive) unlock() {
	a.used.Store(a.size + a.journal.size)
	a.full.Store(a.journal.size >= maxJournal || a.headRows >= maxHeadRows)
	a.mu.Unlock()
}

// usage returns the bytes on disk, and whether a compaction is due. It does not wait for a write to the disk.
func (a *archive) usage() (bytes int64, full bool) { return a.used.Load(), a.full.Load() }

// compact moves the head into day files. Rows that cannot be written stay in the head.
func (a *archive) compact(keep retention) error {
	a.mu.Lock()
	defer a.unlock()
	for id, rows := range a.head {
		if err := a.rewrite(id, keep, rows.source()); err != nil {
			return err
		}
		a.headRows -= rows.count()
		delete(a.head, id)
	}
	return a.journal.remove()
}

// absorb merges another gateway's copy of a day file into the local one.
func (a *archive) absorb(id dayFileID, keep retention, b *dayFile) error {
	src, err := b.source()
	if err != nil {
		return err
	}
	a.mu.Lock()
	defer a.unlock()
	return a.rewrite(id, keep, src)
}

// rewrite merges sources into a day file. A damaged file counts as empty, and is fetched again later. The caller holds
// a.mu.
func (a *archive) rewrite(id dayFileID, keep retention, sources ...source) error {
	if err := os.MkdirAll(a.dir, 0o700); err != nil {
		return err
	}
	var written summary
	err := atomicfile.Replace(a.path(id), func(w io.Writer) error {
		intact := false
		err := a.withDayFile(id, func(b *dayFile) error {
			old, err := b.source()
			intact = err == nil
			if intact {
				written, err = writeDayFile(w, keep.intervals(id.Day), append(sources, old)...)
			}
			return err
		})
		if !intact && (errors.Is(err, fs.ErrNotExist) || errors.Is(err, errMalformed)) {
			written, err = writeDayFile(w, keep.intervals(id.Day), sources...)
		}
		return err
	})
	if err == nil {
		a.note(id, written)
	}
	return err
}

// prune removes the expired day files. It then removes the oldest remaining files until the archive fits its size
// limit. It returns how many files it removed before they had expired.
func (a *archive) prune(keep retention) (early int, err error) {
	a.mu.Lock()
	defer a.unlock()
	for _, id := range slices.SortedFunc(maps.Keys(a.dayFiles), dayFileID.compare) {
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

// forget drops the head's rows that are older than the given day. Such rows exist only if writes have kept failing.
func (a *archive) forget(before day) {
	a.mu.Lock()
	defer a.unlock()
	for id, rows := range a.head {
		if id.Day < before {
			a.headRows -= rows.count()
			delete(a.head, id)
		}
	}
}

// coarsen downsamples one day file that is too old for fine intervals, and reports whether there was one.
func (a *archive) coarsen(keep retention) (bool, error) {
	a.mu.Lock()
	defer a.unlock()
	for id, s := range a.dayFiles {
		if s.Intervals > keep.intervals(id.Day) {
			return true, a.rewrite(id, keep)
		}
	}
	return false, nil
}

// scrub removes day files with a wrong checksum, so that they are fetched again.
func (a *archive) scrub(ctx context.Context) {
	a.mu.RLock()
	ids := slices.Collect(maps.Keys(a.dayFiles))
	a.mu.RUnlock()
	for _, id := range ids {
		if ctx.Err() != nil {
			return
		}
		a.mu.Lock()
		err := a.withDayFile(id, func(b *dayFile) error { _, err := b.source(); return err })
		if errors.Is(err, errMalformed) || errors.Is(err, fs.ErrNotExist) {
			_ = os.Remove(a.path(id)) // on failure the next write replaces it
			a.note(id, summary{})
		}
		a.unlock()
	}
}

// dayRow is a row with the day and gateway that it belongs to.
type dayRow struct {
	dayFileID
	intervals int
	row
}

// read returns the rows of a series, oldest first, for one gateway or, if gateway is zero, for all. It skips unreadable
// rows and returns the first error.
func (a *archive) read(s series, gateway gateway.ID, first, last day) (rows []dayRow, err error) {
	a.mu.RLock()
	ids := a.within(gateway, first, last)
	a.mu.RUnlock()
	for _, id := range ids {
		failure := a.scanDay(id, []series{s}, func(_ series, r dayRow) { rows = append(rows, r) })
		if err == nil {
			err = failure
		}
	}
	return rows, err
}

// within returns the IDs of the matching day files, on disk or in the head. The caller holds a.mu.
func (a *archive) within(gateway gateway.ID, first, last day) []dayFileID {
	ids := slices.AppendSeq(slices.Collect(maps.Keys(a.dayFiles)), maps.Keys(a.head))
	ids = slices.DeleteFunc(ids, func(id dayFileID) bool {
		return id.Day < first || id.Day > last || (!gateway.IsZero() && id.Gateway != gateway)
	})
	slices.SortFunc(ids, dayFileID.compare)
	return slices.Compact(ids)
}

// ownInterval returns this gateway's totals for one fine interval, skipping unreadable data.
func (a *archive) ownInterval(d day, interval int) map[series]total {
	a.mu.RLock()
	defer a.mu.RUnlock()
	id := dayFileID{Day: d, Gateway: a.self}
	all := map[series]total{}
	note := func(s series, r row) {
		// of two records of an interval, the later has more
		if rx, tx := r.point(interval); rx+tx > all[s].rx+all[s].tx {
			all[s] = total{rx, tx, r.quality(interval)}
		}
	}
	for _, s := range a.head[id].series() {
		note(s, a.head[id].row(s))
	}
	if a.dayFiles[id].Intervals != fineIntervals {
		return all
	}
	_ = a.withDayFile(id, func(b *dayFile) error { // the next compaction replaces a damaged file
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
	defer a.unlock()
	return a.journal.close()
}

// journal holds this gateway's records until they are in a day file. The file is not fsynced, so it survives only a
// process crash. After a machine crash, other gateways still have copies of the records. Each frame consists of a
// length (4 bytes), a CRC-32C (4 bytes), and records.
type journal struct {
	path string
	file *os.File // nil until the first write
	size int64    // bytes in complete frames
}

const (
	frameHeader = 8
	maxJournal  = 8 << 20 // size in bytes that triggers a compaction
)

// read returns the records that precede the first damaged frame. The next write overwrites the damaged frame.
func (j *journal) read() (all []record, err error) {
	f, err := os.Open(j.path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	} else if err != nil {
		return nil, err
	}
	defer f.Close()
	b, err := io.ReadAll(io.LimitReader(f, 4*maxJournal))
	for len(b) > frameHeader {
		n := frameHeader + int64(binary.BigEndian.Uint32(b))
		if n == frameHeader || n > int64(len(b)) ||
			crc32.Checksum(b[frameHeader:n], castagnoli) != binary.BigEndian.Uint32(b[4:]) {
			break
		}
		records, _ := decodeRecords(b[frameHeader:n]) // yields no records if a later version wrote the frame
		all = append(all, records...)
		b = b[n:]
		j.size += n
	}
	return all, err
}

func (j *journal) write(records []byte) (err error) {
	if j.file == nil {
		if err := os.MkdirAll(filepath.Dir(j.path), 0o700); err != nil {
			return err
		}
		if j.file, err = os.OpenFile(j.path, os.O_WRONLY|os.O_CREATE, 0o600); err != nil {
			return err
		}
	}
	frame := binary.BigEndian.AppendUint32(make([]byte, 0, frameHeader+len(records)), uint32(len(records)))
	frame = append(binary.BigEndian.AppendUint32(frame, crc32.Checksum(records, castagnoli)), records...)
	if _, err := j.file.WriteAt(frame, j.size); err != nil {
		return err
	}
	j.size += int64(len(frame))
	return nil
}

// remove empties the journal.
func (j *journal) remove() error {
	err := j.close()
	if e := os.Remove(j.path); e != nil && !errors.Is(e, fs.ErrNotExist) {
		return e
	}
	j.size = 0
	return err
}

func (j *journal) close() error {
	if j.file == nil {
		return nil
	}
	f := j.file
	j.file = nil
	return f.Close()
}
