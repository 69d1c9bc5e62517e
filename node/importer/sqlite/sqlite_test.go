package sqlite

import (
	"bytes"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

// written has SQLite run a script, and returns its output and its files as they are before it closes them.
func written(t testing.TB, script string) (output string, file, log []byte) {
	t.Helper()
	if _, err := exec.LookPath("sqlite3"); err != nil {
		t.Skip(err)
	}
	cmd := exec.Command("sqlite3", "-bail", "db")
	cmd.Dir = t.TempDir()
	cmd.Stdin = strings.NewReader("PRAGMA synchronous=OFF;" + script + "\n.system mkdir copy && cp db* copy\n")
	out, err := cmd.CombinedOutput()
	if err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	file, _ = os.ReadFile(filepath.Join(cmd.Dir, "copy/db"))
	log, _ = os.ReadFile(filepath.Join(cmd.Dir, "copy/db-wal"))
	return string(out), file, log
}

// listed returns the table t as sqlite3 prints it, or the error.
func listed(file, log []byte, columns ...string) string {
	db, err := Open(file, log)
	if err != nil {
		return err.Error()
	}
	rows, err := db.Rows("t", columns...)
	if err != nil {
		return err.Error()
	}
	var out strings.Builder
	for _, row := range rows {
		fmt.Fprint(&out, row.ID)
		for _, name := range columns {
			out.WriteString("|" + row.Get(name))
		}
		out.WriteString("\n")
	}
	return out.String()
}

// TestLikeSQLite has rows of every length around a page's, numbers of every width, and a table that was altered.
func TestLikeSQLite(t *testing.T) {
	const script = `
CREATE TABLE T ("a,""b" numeric(1,2) CHECK (CAST(1 AS text) <> ')'), -- x, y
	gone, /* z, ( */ [Old] text DEFAULT 'u,v', CONSTRAINT c CHECK (1));
INSERT INTO t SELECT (1 << value %% 63) - value %% 3, 0, substr(hex(randomblob(value)), 1, value) FROM generate_series(%d, %d);
INSERT INTO t (rowid, "a,""b") VALUES (-5, -300), (1 << 62, 2.5), (0, NULL);
ALTER TABLE t DROP gone; ALTER TABLE t RENAME Old TO "check";
PRAGMA wal_checkpoint(RESTART);
ALTER TABLE t ADD d DEFAULT true NOT NULL; ALTER TABLE t ADD e DEFAULT 'it''s'; ALTER TABLE t ADD f DEFAULT (-7);
DELETE FROM t WHERE rowid %% 50 = 7; UPDATE t SET d = 0, e = NULL WHERE rowid %% 90 = 2;
SELECT 'rows'; SELECT rowid, * FROM t;`
	for _, c := range []struct {
		setup    string
		from, to int
	}{
		{"PRAGMA page_size=512;", 1, 1600},
		{"PRAGMA page_size=512; PRAGMA auto_vacuum=FULL; PRAGMA journal_mode=WAL;", 1, 1100},
		{"\n.filectrl reserve_bytes 32\nPRAGMA journal_mode=WAL;", 3990, 4100},
		{"PRAGMA page_size=65536; PRAGMA journal_mode=WAL;", 65485, 65500},
	} {
		out, file, log := written(t, c.setup+fmt.Sprintf(script, c.from, c.to))
		_, want, _ := strings.Cut(out, "rows\n")
		if got := listed(file, log, `a,"b`, "check", "d", "e", "f"); got != want || want == "" {
			t.Errorf("%s: got %d bytes, want %d:\n%.200s\n%.200s", c.setup, len(got), len(want), got, want)
		}
	}
}

const twoCommits = `PRAGMA page_size=512; PRAGMA journal_mode=WAL; CREATE TABLE t (a); CREATE TABLE u (a);
INSERT INTO t VALUES ('file'); PRAGMA wal_checkpoint(TRUNCATE); UPDATE t SET a = 'first';
BEGIN; UPDATE t SET a = 'second'; INSERT INTO u VALUES (1); COMMIT;`

func TestLogEndsAtLastWholeCommit(t *testing.T) {
	_, file, log := written(t, twoCommits)
	if got := listed(file, log, "a"); got != "1|second\n" {
		t.Fatal(got)
	}
	for i := range log {
		want := "1|first\n"
		if i < 32+24+512 {
			want = "1|file\n"
		}
		flipped := bytes.Clone(log)
		flipped[i] ^= 1
		for _, log := range [][]byte{log[:i], flipped} {
			db, _ := Open(file, log)
			if got := listed(file, log, "a"); got != want || db.LacksLog() != (want == "1|file\n") {
				t.Fatalf("fault at byte %d of %d: got %q, want %q; LacksLog: %v", i, len(log), got, want, db.LacksLog())
			}
		}
	}
}

func TestRefused(t *testing.T) {
	for script, want := range map[string]string{
		"CREATE VIEW t (a) AS WITH RECURSIVE n(a) AS (SELECT 1 UNION ALL SELECT a FROM n) SELECT a FROM n;": "not a plain table",

		"CREATE TABLE t (a PRIMARY KEY) WITHOUT ROWID;": "not a plain table",
		"CREATE TABLE t (b AS (1), a);":                 "not a plain table",
		"CREATE TABLE t (b);":                           "no column a",
		"CREATE TABLE u (a);":                           "no table t",
		"PRAGMA encoding='UTF-16'; CREATE TABLE t (a);": "UTF-8",
		fmt.Sprintf("CREATE TABLE t AS SELECT 1 a FROM generate_series(0, %d);", maxRows): "more than",
	} {
		if _, file, _ := written(t, script); !strings.Contains(listed(file, nil, "a"), want) {
			t.Errorf("%s: got %.80q, want %q", script, listed(file, nil, "a"), want)
		}
	}
}

const smallTree = "PRAGMA page_size=512; CREATE TABLE t AS SELECT hex(zeroblob(value)) a FROM generate_series(1, 400, 80);"

func TestDamaged(t *testing.T) {
	_, file, _ := written(t, smallTree)
	loop := bytes.Clone(file)
	be.PutUint32(loop[512+8:], 2) // the root as its own child
	files := [][]byte{loop}
	for size := 256; size < len(file); size += 256 {
		files = append(files, file[:size])
	}
	for _, file := range files {
		if got := listed(file, nil, "a"); !strings.Contains(got, "damaged") {
			t.Errorf("%d bytes: %.80q", len(file), got)
		}
	}
}

func FuzzOpen(f *testing.F) {
	for _, script := range []string{smallTree, twoCommits} {
		_, file, log := written(f, script)
		f.Add(file, log)
	}
	f.Fuzz(func(_ *testing.T, file, log []byte) { listed(file, log, "a") })
}
