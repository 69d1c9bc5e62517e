package importer

import (
	"bytes"
	"fmt"
	"path/filepath"
	"slices"
	"time"

	"gatemesh/node/cli/importer/sqlite"
)

func (m *manager) readSQLite() error {
	db, err := m.openSQLite()
	switch {
	case err != nil:
		return err
	case db.Has("clients_table"):
		return m.readWGEasy15(db)
	case db.Has("peer_addresses"):
		return m.readWGPortal(db)
	case db.Has("devices") && !db.Has("peers") && !m.viaConf: // wg-portal 1 has both
		return m.readAccessServer(db, m.findAccessConfig())
	case m.lacksLog: // the schema itself may be in the missing log
		return refuseWithoutLog(fileName(m.database), "has no clients")
	}
	return m.unknownDatabase()
}

func refuseWithoutLog(path, consequence string) error {
	name := filepath.Base(path)
	hint := fmt.Sprintf("copy the server's whole directory, or run there `sqlite3 %s \"VACUUM INTO 'whole.db'\"` and import whole.db", name)
	return refusef(path, hint, "without its write-ahead log %s-wal the database %s", name, consequence)
}

func (m *manager) openSQLite() (*sqlite.DB, error) {
	file, err := m.readFile(m.database)
	var log []byte
	// SQLite keeps the log next to the target of a symbolic link.
	if path, _ := filepath.EvalSymlinks(m.database); err == nil && isRegular(path) {
		if file, log, err = snapshot(path, readIfPresent); len(log) > 0 {
			m.Files = append(m.Files, printable(path+"-wal"))
		}
	}
	if err != nil {
		return nil, err
	}
	db, err := sqlite.Open(file, log)
	if err != nil {
		return nil, refusef(fileName(m.database), hintShowconf, "%v", err)
	}
	m.lacksLog = db.LacksLog
	return db, nil
}

// snapshot returns a consistent copy of a database and its write-ahead log, by reading until two readings agree. SQLite's own
// locks would block a running manager, and need an extra file next to the database.
func snapshot(path string, read func(path string) ([]byte, error)) (file, log []byte, err error) {
	var last [][]byte
	for try := range 20 {
		var now [][]byte
		for _, suffix := range []string{"", "-wal", "-journal"} {
			data, err := read(path + suffix)
			if err != nil {
				return nil, nil, err
			}
			now = append(now, data)
		}
		if slices.EqualFunc(now, last, bytes.Equal) && !sqlite.Unfinished(now[2]) {
			return now[0], now[1], nil
		}
		if last = now; try%2 == 1 {
			time.Sleep(100 * time.Millisecond)
		}
	}
	return nil, nil, refusef(path, "stop its manager; if that has crashed, start and stop it once", "the database is in the middle of a change")
}

func readIfPresent(path string) ([]byte, error) {
	if !isRegular(path) {
		return nil, nil
	}
	return peek(path)
}

// rows returns the rows of a table. Callers require only the columns that decide who may connect, since the others vary between
// versions.
func (r *record) rows(db *sqlite.DB, table string, required ...string) []sqlite.Row {
	rows, err := db.Rows(table, required...)
	if err != nil {
		r.check(refusef(r.where, hintShowconf, "%v", err))
	}
	return rows
}

func (m *manager) rowRecord(table string, row sqlite.Row) *record {
	return m.record(fmt.Sprintf("%s, %s row %s", fileName(m.database), table, row.Get("rowid")))
}

func column(rows []sqlite.Row, name string) (values []string) {
	for _, row := range rows {
		values = append(values, row.Get(name))
	}
	return values
}

// groupBy groups rows by their value in the named column.
func groupBy(rows []sqlite.Row, name string) map[string][]sqlite.Row {
	groups := map[string][]sqlite.Row{}
	for _, row := range rows {
		key := row.Get(name)
		groups[key] = append(groups[key], row)
	}
	return groups
}
