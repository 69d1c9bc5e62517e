package importer

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	"gatemesh/internal/printable"
	"gatemesh/node/cli/importer/sqlite"
)

// manager reads a server that is run by management software, which keeps a SQLite or JSON database and may generate a
// .conf file from it.
type manager struct {
	*builder
	database string   // path of the database file, or of wireguard-ui's directory
	conf     *builder // the .conf file, or nil
	viaConf  bool     // the user named the .conf file, not the database, so the database may belong to another server
	lacksLog bool     // see [sqlite.DB.LacksLog]
}

var errOtherServer = errors.New("the database belongs to another server")

// readManager reads a manager's database. path is the database, its directory, or the .conf file next to it.
func readManager(b *builder, path string) (found bool, err error) {
	m := &manager{builder: b, database: path}
	if conf := filepath.Join(path, b.opts.Interface+".conf"); b.opts.Interface != "" && isRegular(conf) {
		path = conf
	}
	var confErr error
	switch {
	case isDir(path):
		m.database = findDatabase(path)
	case filepath.Ext(path) == ".conf":
		m.database = findDatabase(filepath.Dir(path))
		m.viaConf = true
		if m.database == "" {
			return false, nil
		}
		m.conf, confErr = b.parseConf(path)
		// not written by a manager
		if m.conf == nil || m.conf.Server.PublicKey == "" || len(m.conf.Server.Addresses) == 0 {
			return false, nil
		}
	}
	if m.database == "" {
		return false, nil
	}
	if err = m.readDatabase(); errors.Is(err, errOtherServer) {
		return false, nil
	}
	if confErr != nil {
		return true, confErr
	}
	if err != nil {
		return true, err
	}
	if err = m.crossCheck(); err == nil && isDir(path) {
		err = m.refuseNeighbours(path)
	}
	return true, err
}

// refuseNeighbours returns an error if a .conf file in dir describes a different server than the database does.
func (m *manager) refuseNeighbours(dir string) error {
	if m.conf != nil && !m.ownConf() {
		return refusef(dir, "give the path of the file that the server uses", "%s and %s have different keys for %s",
			m.database, m.conf.path, m.Interface)
	}
	names, _, err := m.confsIn(dir)
	if err == nil && m.opts.Interface == "" {
		names = slices.DeleteFunc(names, func(name string) bool {
			conf, _ := newBuilder(dir, m.opts).parseConf(filepath.Join(dir, name+".conf"))
			return name == m.Interface || (conf != nil && conf.Server.PublicKey == m.Server.PublicKey)
		})
		_, err = m.choose(dir, append([]string{m.Interface}, names...))
	}
	return err
}

// findDatabase returns the database in a manager's directory, or "". wg-easy.db takes precedence, since an upgraded
// wg-easy leaves its old wg0.json behind.
func findDatabase(dir string) string {
	if keys := firstFile(dir, "db/server/keypair.json", "server/keypair.json"); keys != "" {
		return filepath.Dir(filepath.Dir(keys))
	}
	return firstFile(dir, "wg-easy.db", "wg0.json", "sqlite.db", "data/sqlite.db", "db.sqlite3", "data/db.sqlite3")
}

// readDatabase detects the manager by the database's content, since backups may have any name, and reads it.
func (m *manager) readDatabase() error {
	if isDir(m.database) {
		return m.readWireGuardUI()
	}
	ext := filepath.Ext(m.database)
	namedSQLite := ext == ".db" || strings.HasPrefix(ext, ".sqlite")
	if info, err := os.Stat(m.database); err == nil && namedSQLite && info.Size() > maxFile {
		return refusef(m.database, "import a copy without the tables of logs, after VACUUM; or "+hintShowconf,
			"larger than %d MiB", maxFile>>20)
	}
	data, err := m.readFile(m.database)
	switch {
	case err != nil:
		return err
	case ext == ".json" || matches(jsonObject, data):
		return m.readWGEasy14()
	case namedSQLite || sqlite.Is(data):
		return m.readSQLite()
	}
	return errOtherServer
}

var jsonObject = regexp.MustCompile(`^\{`)

// unknownDatabase returns the error for a database that holds no WireGuard server.
func (m *manager) unknownDatabase() error {
	if m.viaConf {
		return errOtherServer
	}
	return refusef(fileName(m.database), "for wireguard-ui, give the path of its db directory; otherwise "+hintShowconf,
		"this is not a database of wg-easy, wg-portal 2 or wg-access-server")
}

var amneziaLine = regexp.MustCompile(`(?mi)^(Jc|S1|H1) *=`)

// chooseInterface returns the index of the interface to import, given the names and public keys of all interfaces. It
// also finds that interface's .conf file. A reader must call chooseInterface before it modifies the builder.
func (m *manager) chooseInterface(kind string, names, keys []string) (int, error) {
	if m.viaConf {
		for i, key := range keys {
			if key == m.conf.Server.PublicKey {
				m.Server.Kind = kind
				m.Interface = names[i]
				return i, nil
			}
		}
		return 0, errOtherServer
	}
	m.Server.Kind = kind
	i, err := m.choose(fileName(m.database), names)
	path := firstFile(filepath.Join(m.database, ".."), filepath.Base(m.Interface)+".conf")
	if err != nil || path == "" || m.database == "-" {
		return i, err
	}
	conf, err := m.parseConf(path)
	switch {
	case err == nil:
		m.conf = conf
	case matches(amneziaLine, m.contents[path]): // AmneziaWG can be detected only in the .conf file, not in the database
		return 0, err
	default:
		m.warnf(m.database, "the running server may not have this database's latest changes, because the server's .conf file is invalid (%v)", err)
	}
	return i, nil
}

// ownConf reports whether there is a .conf file with the server's key.
func (m *manager) ownConf() bool {
	return m.conf != nil && m.conf.Server.PublicKey == m.Server.PublicKey
}

// crossCheck warns where the .conf file disagrees with the database. If the database lacks its write-ahead log, the
// database may be outdated. The server's .conf file must then exist, and any disagreement is an error.
func (m *manager) crossCheck() error {
	where := fileName(m.database)
	earlier := m.Warnings
	m.Warnings = nil
	if m.conf != nil {
		m.compare(m.conf)
	}
	differs := len(m.Warnings) > 0
	m.Warnings = append(earlier, m.Warnings...)
	switch {
	case m.lacksLog && !m.ownConf():
		return refuseWithoutLog(where, "may lack its last changes")
	case m.lacksLog && differs:
		return refuseWithoutLog(where, "disagrees with "+m.conf.path)
	case m.lacksLog:
		m.warnf(where, "read without its write-ahead log (-wal), since %s has the same clients; if the database was copied from a running server, names and expiry dates may be outdated", filepath.Base(m.conf.path))
	}
	return nil
}

// readJSON decodes a file into v. Errors of package json may quote a key, so only the line and the field are reported.
func (b *builder) readJSON(path string, v any) error {
	text, err := b.readText(path)
	if err != nil {
		return err
	}
	if err = json.Unmarshal([]byte(text), v); err == nil {
		return nil
	}
	r := b.record(fileName(path))
	line := func(offset int64) string {
		return lineOf(r.where, 1+strings.Count(text[:min(int(offset), len(text))], "\n"))
	}
	if wrong, ok := errors.AsType[*json.UnmarshalTypeError](err); ok {
		r.where = line(wrong.Offset)
		// the path includes the keys of maps
		r.refusef("%s has the wrong type", cmp.Or(shorten(sanitize(wrong.Field), 100), "the content"))
	} else if syntax, ok := errors.AsType[*json.SyntaxError](err); ok {
		r.where = line(syntax.Offset)
	}
	r.refusef("this is not valid JSON")
	return r.err
}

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
	hint := fmt.Sprintf("copy the server's whole directory, or on the server run `sqlite3 %s \"VACUUM INTO 'whole.db'\"` and import whole.db", name)
	return refusef(path, hint, "without its write-ahead log %s-wal the database %s", name, consequence)
}

func (m *manager) openSQLite() (*sqlite.DB, error) {
	file, err := m.readFile(m.database)
	var log []byte
	// SQLite keeps the log next to the target of a symbolic link.
	if path, _ := filepath.EvalSymlinks(m.database); err == nil && isRegular(path) {
		if file, log, err = snapshot(path, readIfPresent); len(log) > 0 {
			m.Files = append(m.Files, printable.Text(path+"-wal"))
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

// snapshot returns a consistent copy of a database and its write-ahead log. It reads the files repeatedly until two
// consecutive reads are equal. It does not use SQLite's locks, which would block a running manager and need an extra
// file next to the database.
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
		last = now
		if try%2 == 1 {
			time.Sleep(100 * time.Millisecond)
		}
	}
	return nil, nil, refusef(path,
		"stop the program that uses the database; if that program crashed, start and stop it once",
		"the database has an unfinished transaction")
}

func readIfPresent(path string) ([]byte, error) {
	if !isRegular(path) {
		return nil, nil
	}
	return peek(path)
}

// rows returns the rows of a table, and records an error if a required column is missing. Callers should require only
// the columns that decide who may connect, because the other columns vary between versions of a manager.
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
