package disk

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"io/fs"
	"math"
	"os"
	"path/filepath"
	"slices"

	"github.com/dgraph-io/badger/v4"
	badgeroptions "github.com/dgraph-io/badger/v4/options"
	badgertable "github.com/dgraph-io/badger/v4/table"
	"github.com/dgraph-io/badger/v4/y"
	"github.com/dgraph-io/ristretto/v2/z"
)

// verify checks Badger's files before Badger opens them, since Badger does not report all damage as an error, and does
// not free everything if it fails. It changes nothing, and returns the tables, which the caller must close. The error
// is a *DamageError. The caller must hold the directory lock.
func verify(dir string) ([]listedTable, error) {
	if err := verifyFiles(dir); err != nil {
		return nil, err
	}
	if _, err := badger.OpenKeyRegistry(badger.KeyRegistryOptions{Dir: dir, ReadOnly: true}); err != nil {
		return nil, &DamageError{Dir: dir, File: badger.KeyRegistryFileName, Err: err}
	}
	if err := verifyLogs(dir); err != nil {
		return nil, err
	}
	return verifyTables(dir)
}

// verifyLogs checks the logs, and the headers of the value logs, which hold no data here.
func verifyLogs(dir string) error {
	files, err := os.ReadDir(dir)
	if err != nil {
		return &DamageError{Dir: dir, Err: err}
	}
	for _, file := range files {
		switch path := filepath.Join(dir, file.Name()); filepath.Ext(path) {
		case ".vlog":
			err = verifyLogHeader(path)
		case ".mem":
			err = verifyLogFile(path)
		}
		if err != nil {
			return &DamageError{Dir: dir, File: file.Name(), Err: err}
		}
	}
	return nil
}

// verifyLogHeader checks that a log is empty or has a header, which begins with the ID of its encryption key: zero.
func verifyLogHeader(path string) error {
	f, err := os.Open(path)
	if err != nil {
		return err
	}
	defer f.Close()
	var header [logHeader]byte
	switch _, err := io.ReadFull(f, header[:]); {
	case err == io.EOF: // see removeEmptyLogs
		return nil
	case err != nil:
		return err
	case binary.BigEndian.Uint64(header[:]) != 0:
		return errors.New("damaged header")
	}
	return nil
}

func verifyLogFile(path string) error {
	if err := verifyLogHeader(path); err != nil {
		return err
	}
	b, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	if at, ok := verifyLog(b); !ok {
		return fmt.Errorf("damaged at byte %d", at)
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

// readManifest reads the manifest of the database in dir.
func readManifest(dir string) (badger.Manifest, error) {
	f, err := os.Open(filepath.Join(dir, badger.ManifestFilename))
	if err != nil {
		return badger.Manifest{}, err
	}
	defer f.Close()
	m, _, err := badger.ReplayManifestFile(f, 0, badger.DefaultOptions(dir))
	return m, err
}

// verifyTables opens the tables that the manifest lists, and checks that the manifest lacks no table.
func verifyTables(dir string) (tables []listedTable, err error) {
	m, err := readManifest(dir)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, verifyEmpty(dir)
	}
	if err != nil {
		return nil, &DamageError{Dir: dir, File: badger.ManifestFilename, Err: err}
	}
	for id := range m.Tables {
		t, err := openTable(badgertable.NewFilename(id, dir))
		if err != nil {
			closeTables(tables)
			return nil, &DamageError{Dir: dir, File: badgertable.IDToFilename(id), Err: err}
		}
		tables = append(tables, listedTable{id, t})
	}
	if file := unlistedTable(dir, m); file != "" {
		closeTables(tables)
		err := fmt.Errorf("does not list %s, which holds the only copy of some data", file)
		return nil, &DamageError{Dir: dir, File: badger.ManifestFilename, Err: err}
	}
	return tables, nil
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
// version is at least the first version in the log. A table that is older than a listed table is the input of a
// compaction, and was about to be deleted.
func unlistedTable(dir string, m badger.Manifest) string {
	var newest uint64
	for id := range m.Tables {
		newest = max(newest, id)
	}
	tables, _ := filepath.Glob(filepath.Join(dir, "*.sst"))
	tables = slices.DeleteFunc(tables, func(path string) bool {
		id, ok := badgertable.ParseFileID(path)
		return !ok || id <= newest
	})
	if len(tables) == 0 {
		return ""
	}
	var named uint64
	for id, t := range m.Tables {
		if v, err := lastVersion(badgertable.NewFilename(id, dir), t.Compression); err == nil {
			named = max(named, v)
		}
	}
	logged := firstLogged(dir)
	for _, path := range tables {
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

// verifyTable checks every block of a table, and returns the table's greatest key.
func verifyTable(path string, c badgeroptions.CompressionType) (last []byte, err error) {
	err = withTable(path, c, func(t *badgertable.Table) error {
		last = y.ParseKey(t.Biggest())
		return t.VerifyChecksum()
	})
	return last, err
}

var errDamagedTable = errors.New("damaged or incomplete")

// withTable opens a table and calls fn with it. It converts a panic to an error.
func withTable(path string, c badgeroptions.CompressionType, fn func(*badgertable.Table) error) error {
	f, err := z.OpenMmapFile(path, os.O_RDONLY, 0)
	if err != nil {
		return err
	}
	defer f.Close(-1)
	return catch(func() error {
		if _, ok := cutIndex(f.Data); !ok {
			return errDamagedTable
		}
		t, err := badgertable.OpenTable(f, badgertable.Options{ReadOnly: true, BlockSize: 4 << 10, Compression: c})
		if err != nil {
			return err
		}
		return fn(t)
	})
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
