// Package sqlite reads whole tables from an in-memory SQLite database file and its write-ahead log. It does no file
// I/O, and limits the time and memory that reading may take.
package sqlite

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/ncruces/go-sqlite3"
	"github.com/ncruces/go-sqlite3/util/vfsutil"
	"github.com/ncruces/go-sqlite3/vfs"
)

// limits bounds the reading of one table.
type limits struct {
	rows   int
	value  int   // bytes in one value
	result int   // bytes in the returned rows
	memory int64 // bytes that SQLite may allocate
	time   time.Duration
}

var defaultLimits = limits{rows: 1 << 17, value: 1 << 20, result: 64 << 20, memory: 64 << 20, time: time.Minute}

// DB is a read-only database, as of its last commit.
type DB struct {
	// LacksLog is true if the database is in WAL mode and no commit was found in a write-ahead log. This means either
	// that the database was closed cleanly, or that it was copied without its latest changes. The two cases cannot be
	// told apart.
	LacksLog bool

	files  files
	limits limits
	schema []Row
}

// Row is a row of a table.
type Row struct{ columns, values []string }

// Get returns a column's value as text, or "" for NULL or an unknown column. name is a lower-case column name or
// "rowid".
func (r Row) Get(name string) string {
	if i := slices.Index(r.columns, name); i >= 0 {
		return r.values[i]
	}
	return ""
}

// Is reports whether file starts with the SQLite header.
func Is(file []byte) bool { return bytes.HasPrefix(file, []byte("SQLite format 3\x00")) }

// Unfinished reports whether the rollback journal (NAME-journal) shows a partly written transaction.
func Unfinished(journal []byte) bool {
	return bytes.HasPrefix(journal, []byte("\xd9\xd5\x05\xf9\x20\xa1\x63\xd7"))
}

var errDamaged = errors.New("a page of the database is damaged or missing")

// Open reads the list of tables. log is the content of NAME-wal, or nil. Errors of this package never quote the content
// of either file.
func Open(file, log []byte) (*DB, error) {
	if !Is(file) || len(file) < 100 {
		return nil, errors.New("not an SQLite database")
	}
	if pageSize := int(file[16])<<8 | int(file[17])<<16; pageSize == 0 || len(file)%pageSize != 0 {
		return nil, errDamaged // the file is truncated; SQLite would silently fill the last page with zeros
	}
	db := &DB{files: files{"db": file, "db-wal": log}, limits: defaultLimits}
	return db, db.connect(func(c *sqlite3.Conn) (err error) {
		const query = "SELECT lower(name) AS name, rootpage FROM sqlite_schema WHERE type IN ('table', 'view')"
		if db.schema, err = db.query(c, query); err != nil {
			return err
		}
		committed, _, err := c.WALCheckpoint("main", sqlite3.CHECKPOINT_PASSIVE) // -1 unless in WAL mode
		db.LacksLog = committed == 0
		return err
	})
}

// Has reports whether the database has a table or view with the given name. The name must be in lower case.
func (db *DB) Has(table string) bool { return db.find(table) >= 0 }

func (db *DB) find(table string) int {
	return slices.IndexFunc(db.schema, func(r Row) bool { return r.Get("name") == table })
}

// Rows returns all rows of a table, ordered by rowid. It fails for a view, and if a required column is missing.
func (db *DB) Rows(table string, required ...string) (rows []Row, err error) {
	if i := db.find(table); i < 0 {
		return nil, fmt.Errorf("there is no table %s", table)
	} else if db.schema[i].Get("rootpage") == "0" {
		return nil, fmt.Errorf("%s is not a plain table", table)
	}
	err = db.connect(func(c *sqlite3.Conn) error {
		rows, err = db.query(c, "SELECT rowid AS rowid, * FROM "+sqlite3.QuoteIdentifier(table)+" ORDER BY 1",
			required...)
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("table %s: %w", table, err)
	}
	return rows, nil
}

// connect calls f with a connection that is set up as https://sqlite.org/security.html advises.
func (db *DB) connect(f func(*sqlite3.Conn) error) (err error) {
	defer func() {
		if p := recover(); p != nil { // the library reports some errors by panicking
			err = fmt.Errorf("reading the database: %v", p)
		} else if errors.Is(err, sqlite3.CORRUPT) {
			err = errDamaged
		} else if e, ok := errors.AsType[*sqlite3.Error](err); ok {
			err = e.Code() // its message may quote the database
		}
	}()
	name := rand.Text()
	vfs.Register(name, db.files)
	defer vfs.Unregister(name)
	ctx, cancel := context.WithTimeout(sqlite3.WithMaxMemory(context.Background(), db.limits.memory), db.limits.time)
	defer cancel()
	c, err := sqlite3.OpenContext(ctx, "file:db?vfs="+name)
	if err != nil {
		return err
	}
	defer c.Close()
	c.SetInterrupt(ctx)
	c.Limit(sqlite3.LIMIT_LENGTH, db.limits.value)
	// The exclusive locking mode lets SQLite read the write-ahead log without shared memory.
	const pragmas = "PRAGMA locking_mode=EXCLUSIVE; PRAGMA trusted_schema=OFF; PRAGMA cell_size_check=ON"
	if err := c.Exec(pragmas); err != nil {
		return err
	}
	return f(c)
}

func (db *DB) query(c *sqlite3.Conn, sql string, required ...string) (rows []Row, err error) {
	stmt, _, err := c.Prepare(sql)
	if err != nil {
		return nil, err
	}
	defer stmt.Close()
	columns := make([]string, stmt.ColumnCount())
	for i := range columns {
		columns[i] = strings.ToLower(stmt.ColumnName(i))
	}
	for _, name := range required {
		if !slices.Contains(columns, name) {
			return nil, fmt.Errorf("there is no column %s", name)
		}
	}
	const stringHeader = 16
	for size := 0; stmt.Step(); {
		values := make([]string, len(columns))
		for i := range values {
			values[i] = stmt.ColumnText(i)
			size += stringHeader + len(values[i])
		}
		rows = append(rows, Row{columns, values})
		if len(rows) > db.limits.rows || size > db.limits.result {
			return nil, fmt.Errorf("more than %d rows or %d MiB", db.limits.rows, db.limits.result>>20)
		}
	}
	return rows, stmt.Err()
}

// files is the virtual file system that SQLite sees.
type files map[string]vfsutil.SliceFile

func (f files) Open(name string, flags vfs.OpenFlag) (vfs.File, vfs.OpenFlag, error) {
	data, ok := f[name]
	if !ok {
		return nil, flags, sqlite3.CANTOPEN
	}
	return frozen{&data}, flags, nil
}

func (f files) Access(name string, _ vfs.AccessFlag) (bool, error) { return len(f[name]) > 0, nil }
func (files) Delete(string, bool) error                            { return nil }
func (files) FullPathname(name string) (string, error)             { return name, nil }

// frozen is a file that discards writes, so that every connection sees the same content.
type frozen struct{ vfs.File }

func (frozen) WriteAt(data []byte, _ int64) (int, error) { return len(data), nil }
func (frozen) Lock(vfs.LockLevel) error                  { return nil }
func (frozen) Unlock(vfs.LockLevel) error                { return nil }
