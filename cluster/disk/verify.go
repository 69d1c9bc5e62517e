package disk

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io/fs"
	"math"
	"os"
	"path/filepath"

	"github.com/dgraph-io/badger/v4"
	badgeroptions "github.com/dgraph-io/badger/v4/options"
	badgertable "github.com/dgraph-io/badger/v4/table"
	"github.com/dgraph-io/ristretto/v2/z"
)

// verify checks Badger's files before Badger opens them, since Badger does not report all damage as an error. It
// changes nothing. The error is a *DamageError. The caller must hold the directory lock.
func verify(dir string) error {
	if err := verifyFiles(dir); err != nil {
		return err
	}
	if err := verifyTables(dir); err != nil {
		return err
	}
	logs, err := filepath.Glob(filepath.Join(dir, "*.mem"))
	if err != nil {
		return nil // dir is not a valid glob pattern; leave the checks to Badger
	}
	for _, path := range logs {
		b, err := os.ReadFile(path)
		if err != nil {
			return &DamageError{Dir: dir, File: filepath.Base(path), Err: err}
		}
		if at, ok := verifyLog(b); !ok {
			return &DamageError{Dir: dir, File: filepath.Base(path), Err: fmt.Errorf("damaged at byte %d", at)}
		}
	}
	return nil
}

// verifyFiles returns an error if a file cannot be opened for writing.
func verifyFiles(dir string) error {
	files, err := os.ReadDir(dir)
	if err != nil {
		return &DamageError{Dir: dir, Err: err}
	}
	for _, file := range files {
		if file.Name() == "LOCK" {
			continue
		}
		f, err := os.OpenFile(filepath.Join(dir, file.Name()), os.O_RDWR, 0)
		if err != nil {
			return &DamageError{Dir: dir, File: file.Name(), Err: err}
		}
		_ = f.Close()
	}
	return nil
}

// verifyTables checks every block of the tables that the manifest lists.
func verifyTables(dir string) error {
	f, err := os.Open(filepath.Join(dir, badger.ManifestFilename))
	if errors.Is(err, fs.ErrNotExist) {
		return verifyEmpty(dir)
	}
	if err != nil {
		return &DamageError{Dir: dir, File: badger.ManifestFilename, Err: err}
	}
	defer f.Close()
	m, end, err := badger.ReplayManifestFile(f, 0, badger.DefaultOptions(dir))
	if err != nil {
		return &DamageError{Dir: dir, File: badger.ManifestFilename, Err: err}
	}
	if info, err := f.Stat(); err == nil && info.Size() > end {
		if file := unlistedTable(dir, m); file != "" {
			err := fmt.Errorf("truncated at byte %d: it does not list %s, which holds the only copy of some data",
				end, file)
			return &DamageError{Dir: dir, File: badger.ManifestFilename, Err: err}
		}
	}
	for id, t := range m.Tables {
		if err := verifyTable(badgertable.NewFilename(id, dir), t.Compression); err != nil {
			return &DamageError{Dir: dir, File: badgertable.IDToFilename(id), Err: err}
		}
	}
	return nil
}

// verifyEmpty fails if there are tables but no manifest: Badger would start empty and delete them.
func verifyEmpty(dir string) error {
	tables, _ := filepath.Glob(filepath.Join(dir, "*.sst"))
	if len(tables) == 0 {
		return nil
	}
	err := fmt.Errorf("is missing, but there are %d tables that it should list", len(tables))
	return &DamageError{Dir: dir, File: badger.ManifestFilename, Err: err}
}

// unlistedTable returns the name of a table that is missing from the manifest and holds entries that no other file has,
// or "" if there is none.
//
// A crash between writing a table and updating the manifest also leaves an unlisted table. That is harmless, because
// the table's data exists elsewhere. The table's highest entry version tells the cases apart. If a compaction wrote the
// table, that version does not exceed the highest version in the listed tables. If a flush of the log wrote it, that
// version is at least the first version in the log.
func unlistedTable(dir string, m badger.Manifest) string {
	var named uint64
	for id, t := range m.Tables {
		if v, err := lastVersion(badgertable.NewFilename(id, dir), t.Compression); err == nil {
			named = max(named, v)
		}
	}
	logged := firstLogged(dir)
	tables, _ := filepath.Glob(filepath.Join(dir, "*.sst"))
	for _, path := range tables {
		id, ok := badgertable.ParseFileID(path)
		if _, is := m.Tables[id]; !ok || is {
			continue
		}
		// A table that cannot be opened was never completed.
		if v, err := lastVersion(path, badgeroptions.None); err == nil && v > named && v < logged {
			return filepath.Base(path)
		}
	}
	return ""
}

// lastVersion returns the greatest version in a table.
func lastVersion(path string, c badgeroptions.CompressionType) (v uint64, err error) {
	err = withTable(path, c, func(t *badgertable.Table) error {
		v = t.MaxVersion()
		return nil
	})
	return v, err
}

// firstLogged returns the lowest version among the logs' first entries, or math.MaxUint64 if there is no log.
func firstLogged(dir string) uint64 {
	first := uint64(math.MaxUint64)
	logs, _ := filepath.Glob(filepath.Join(dir, "*.mem"))
	for _, path := range logs {
		b, err := os.ReadFile(path)
		if err != nil || len(b) < logHeader {
			continue
		}
		if size, _, version := cutEntry(b[logHeader:]); size > 0 {
			first = min(first, version)
		}
	}
	return first
}

// verifyTable checks every block of a table.
func verifyTable(path string, c badgeroptions.CompressionType) error {
	return withTable(path, c, (*badgertable.Table).VerifyChecksum)
}

var errDamagedTable = errors.New("damaged or incomplete")

// footerFits reports whether a table is long enough for its last two parts, the index and the index's checksum. Each
// part is followed by its length, in four bytes.
func footerFits(table []byte) bool {
	for range 2 {
		end := len(table) - 4
		if end < 0 {
			return false
		}
		size := binary.BigEndian.Uint32(table[end:])
		if uint64(size) > uint64(end) {
			return false
		}
		table = table[:end-int(size)]
	}
	return true
}

// withTable opens a table and calls fn with it. It converts a panic to an error.
func withTable(path string, c badgeroptions.CompressionType, fn func(*badgertable.Table) error) (err error) {
	f, err := z.OpenMmapFile(path, os.O_RDONLY, 0)
	if err != nil {
		return err
	}
	defer f.Close(-1)
	if !footerFits(f.Data) {
		return errDamagedTable
	}
	defer func() {
		if p := recover(); p != nil {
			err = errDamagedTable
		}
	}()
	t, err := badgertable.OpenTable(f, badgertable.Options{ReadOnly: true, BlockSize: 4 << 10, Compression: c})
	if err != nil {
		return err
	}
	return fn(t)
}

// Layout of a log of Badger: a header, then entries, then zeros.
//
//	entry   meta (1), user meta (1), lengths of key and value and the expiry (varints), key, value, CRC-32C (4)
//	key     … and the version, as its complement to 2^64-1 (8): one for all entries of a transaction
const (
	logHeader   = 20
	metaInTxn   = 1 << 6
	metaEndTxn  = 1 << 7
	maxLogEntry = 2 << 20
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// cutEntry reads the entry at the beginning of b and returns its length, 0 if there is none.
func cutEntry(b []byte) (size int, meta byte, version uint64) {
	n := 2
	if len(b) < n {
		return 0, 0, 0
	}
	var lengths [3]uint64 // key length, value length, expiry
	for i := range lengths {
		v, m := binary.Uvarint(b[n:])
		if m <= 0 {
			return 0, 0, 0
		}
		lengths[i], n = v, n+m
	}
	key, value := lengths[0], lengths[1]
	if key < 8 || key > 1<<16 || value > maxLogEntry || uint64(len(b)-n) < key+value+4 {
		return 0, 0, 0
	}
	end := n + int(key+value)
	if crc32.Checksum(b[:end], castagnoli) != binary.BigEndian.Uint32(b[end:]) {
		return 0, 0, 0
	}
	version = math.MaxUint64 - binary.BigEndian.Uint64(b[n+int(key)-8:])
	return end + 4, b[0], version
}

// verifyLog reports whether a log is undamaged, and returns the offset at which its readable entries end. A log that a
// crash has cut short counts as undamaged. Badger writes a transaction only after the previous one is on disk, so a
// crash can tear only the last transaction. The log is therefore damaged if an entry of a later transaction follows
// unreadable bytes.
func verifyLog(b []byte) (at int, ok bool) {
	at = logHeader
	var torn uint64 // version of the transaction that a crash may have cut off; 0 if unknown
	for at < len(b) {
		size, meta, version := cutEntry(b[at:])
		if size == 0 {
			break
		}
		torn = version
		if meta&metaEndTxn != 0 {
			torn++
		}
		at += size
	}
	for next := at + 1; next < len(b); next++ {
		if b[next]&(metaInTxn|metaEndTxn) == 0 {
			continue
		}
		size, _, version := cutEntry(b[next:])
		if size == 0 {
			continue
		}
		if torn == 0 {
			torn = version
		}
		if version > torn {
			return at, false
		}
	}
	return at, true
}
