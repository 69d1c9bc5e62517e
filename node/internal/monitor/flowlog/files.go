package flowlog

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"gatemesh/internal/atomicfile"
)

// The directory of the log has two kinds of files, which are both sequences of frames:
//
//	20261230T220104.000Z   a segment: the final records that were written within segmentSpan after that time
//	open                   the journal: the records of open flows, which become final records after a crash
const (
	segmentLayout = "20060102T150405.000Z"
	journalName   = "open"

	segmentSpan  = time.Hour
	segmentBytes = 4 << 20 // size from which a new segment is begun
)

// files writes the directory of the log. Its methods are for one goroutine. Searches read the directory themselves.
type files struct {
	dir          string
	segment      time.Time // the segment that this process appends to; zero: none
	segmentSize  int64
	segmentsSize int64 // of all segments
	journalSize  int64
}

// segment is a file of final records.
type segment struct {
	path  string
	begun time.Time
}

// listSegments returns the segments in dir, the oldest first.
func listSegments(dir string) (all []segment, err error) {
	entries, err := os.ReadDir(dir)
	for _, e := range entries {
		if begun, err := time.Parse(segmentLayout, e.Name()); err == nil {
			all = append(all, segment{filepath.Join(dir, e.Name()), begun})
		}
	}
	slices.SortFunc(all, func(a, b segment) int { return strings.Compare(a.path, b.path) })
	return all, ignoreMissing(err)
}

func ignoreMissing(err error) error {
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return err
}

func (f *files) size() int64         { return f.segmentsSize + f.journalSize }
func (f *files) journalPath() string { return filepath.Join(f.dir, journalName) }

// store appends final records to a segment. A process never continues the segment of an earlier process, which may end
// in an incomplete frame.
func (f *files) store(frames []byte, now time.Time) error {
	now = now.UTC().Truncate(time.Millisecond)
	flag := 0
	if age := now.Sub(f.segment); age < 0 || age >= segmentSpan || (f.segmentSize >= segmentBytes && age > 0) {
		f.segment = now
		f.segmentSize = 0
		flag = os.O_EXCL
	}
	if err := appendFile(filepath.Join(f.dir, f.segment.Format(segmentLayout)), frames, flag); err != nil {
		f.segment = time.Time{}
		return err
	}
	f.segmentSize += int64(len(frames))
	f.segmentsSize += int64(len(frames))
	return nil
}

// appendFile appends b to a file, which it creates if necessary. After a failed write it removes the part that was
// written.
func appendFile(path string, b []byte, flag int) error {
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return err
	}
	file, err := os.OpenFile(path, os.O_WRONLY|os.O_APPEND|os.O_CREATE|flag, 0o600)
	if err != nil {
		return err
	}
	n, err := file.Write(b)
	if closeErr := file.Close(); err == nil {
		err = closeErr
	}
	if err == nil {
		return nil
	}
	if info, failure := os.Stat(path); failure == nil && info.Size() == int64(n) {
		_ = os.Remove(path) // readers tolerate an incomplete frame
	} else if failure == nil {
		_ = os.Truncate(path, info.Size()-int64(n))
	}
	return err
}

// journal appends records to the journal. A later record of a flow replaces the earlier records.
func (f *files) journal(frames []byte) error {
	err := appendFile(f.journalPath(), frames, 0)
	if err == nil {
		f.journalSize += int64(len(frames))
	}
	return err
}

// replaceJournal makes frames the content of the journal.
func (f *files) replaceJournal(frames []byte) (err error) {
	if len(frames) == 0 {
		err = ignoreMissing(os.Remove(f.journalPath()))
	} else if err = os.MkdirAll(f.dir, 0o700); err == nil {
		err = atomicfile.Write(f.journalPath(), frames)
	}
	if err == nil {
		f.journalSize = int64(len(frames))
	}
	return err
}

// abandoned returns final records for the flows that an earlier process has left in the journal. That process rewrote
// the journal in each checkpointPeriod, so it has ended within that time after its last write.
func (f *files) abandoned(now time.Time) (all []Record, err error) {
	atomicfile.RemoveLeftovers(f.journalPath())
	b, err := os.ReadFile(f.journalPath())
	last := map[Position]Record{}
	var written int64
	for r, damage := range records(b) {
		if damage != nil {
			err = damage
			continue
		}
		written = max(written, r.End)
		if r.State == stored {
			delete(last, r.Position)
		} else {
			last[r.Position] = *r
		}
	}
	for _, r := range last {
		if r.State == Open {
			r.State = Interrupted
			r.End = max(r.End, min(now.UnixMilli(), written+checkpointPeriod.Milliseconds()))
		}
		all = append(all, r)
	}
	return all, ignoreMissing(err)
}

// prune deletes the segments that were completed before oldest, and then the oldest segments until the log has at most
// limit bytes.
func (f *files) prune(oldest time.Time, limit int64) error {
	all, err := listSegments(f.dir)
	f.segmentsSize = 0
	full := false
	for _, s := range slices.Backward(all) {
		info, failure := os.Stat(s.path)
		if failure == nil {
			full = full || f.size()+info.Size() > limit
			if full || s.begun.Add(segmentSpan).Before(oldest) {
				failure = os.Remove(s.path)
			} else {
				f.segmentsSize += info.Size()
			}
		}
		if err == nil {
			err = ignoreMissing(failure)
		}
	}
	return err
}
