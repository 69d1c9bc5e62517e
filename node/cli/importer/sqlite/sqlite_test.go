package sqlite

import (
	"bytes"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"gatemesh/internal/testenv"
)

// written has SQLite run a script, and returns its files as they are before it closes them.
func written(t testing.TB, script string) (file, log []byte) {
	t.Helper()
	testenv.NeedPrograms(t, "sqlite3")
	cmd := exec.Command("sqlite3", "-bail", "db")
	cmd.Dir = t.TempDir()
	cmd.Stdin = strings.NewReader("PRAGMA synchronous=OFF;" + script + "\n.system mkdir copy && cp db* copy\n")
	out, err := cmd.CombinedOutput()
	if err != nil {
		t.Fatalf("sqlite3: %v: %s", err, out)
	}
	file, _ = os.ReadFile(filepath.Join(cmd.Dir, "copy/db"))
	log, _ = os.ReadFile(filepath.Join(cmd.Dir, "copy/db-wal"))
	return file, log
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
		out.WriteString(row.Get("rowid"))
		for _, name := range columns {
			out.WriteString("|" + row.Get(name))
		}
		out.WriteString("\n")
	}
	return out.String()
}

const twoCommits = `PRAGMA page_size=512; PRAGMA journal_mode=WAL; CREATE TABLE t (a); CREATE TABLE u (a);
INSERT INTO t VALUES ('file'); PRAGMA wal_checkpoint(TRUNCATE); UPDATE t SET a = 'first';
BEGIN; UPDATE t SET a = 'second'; INSERT INTO u VALUES (1); COMMIT;`

func TestLogEndsAtLastWholeCommit(t *testing.T) {
	file, log := written(t, twoCommits)
	if got, want := listed(file, log, "a"), "1|second\n"; got != want {
		t.Fatalf("with the whole log the rows are %q, want %q", got, want)
	}
	const firstCommitEnd = 32 + 24 + 512 // the log's header, a frame's header, and a page
	for i := 0; i < len(log); i += 200 {
		want := "1|first\n"
		if i < firstCommitEnd {
			want = "1|file\n"
		}
		flipped := bytes.Clone(log)
		flipped[i] ^= 1
		for _, log := range [][]byte{log[:i], flipped} {
			if got := listed(file, log, "a"); got != want {
				t.Fatalf("with a fault at byte %d of %d the rows are %q, want %q", i, len(log), got, want)
			}
			db, _ := Open(file, log) // listed has opened the same files
			if want := i < firstCommitEnd; db.LacksLog != want {
				t.Fatalf("with a fault at byte %d of %d LacksLog = %v, want %v", i, len(log), db.LacksLog, want)
			}
		}
	}
}

func TestRefused(t *testing.T) {
	for script, want := range map[string]string{
		"CREATE VIEW t AS SELECT 1 a;": "not a plain table",
		"CREATE TABLE t (b);":          "no column a",
		"CREATE TABLE u (a);":          "no table t",
	} {
		file, _ := written(t, script)
		if got := listed(file, nil, "a"); !strings.Contains(got, want) {
			t.Errorf("after %s Rows returns %q, want an error with %q", script, got, want)
		}
	}
}

// TestLimits reads an ordinary table of 2 MB with the default limits, and then with one limit lowered.
func TestLimits(t *testing.T) {
	file, _ := written(t, "CREATE TABLE t AS SELECT hex(zeroblob(1000)) a FROM generate_series(1, 1000);")
	for _, c := range []struct {
		limit string
		lower func(*limits)
		want  string
	}{
		{"none", func(*limits) {}, "1000 rows, <nil>"},
		{"rows", func(l *limits) { l.rows = 999 }, "more than 999 rows"},
		{"value", func(l *limits) { l.value = 1999 }, "too big"},
		{"result", func(l *limits) { l.result = 1 << 20 }, "or 1 MiB"},
		{"memory", func(l *limits) { l.memory = 1 << 20 }, "out of memory"},
		{"time", func(l *limits) { l.time = 0 }, "deadline exceeded"},
	} {
		db, err := Open(file, nil)
		if err != nil {
			t.Fatal(err)
		}
		c.lower(&db.limits)
		rows, err := db.Rows("t", "a")
		if got := fmt.Sprintf("%d rows, %v", len(rows), err); !strings.Contains(got, c.want) {
			t.Errorf("with the limit %s lowered, Rows returns %q, want %q in it", c.limit, got, c.want)
		}
	}
}

const smallTree = "PRAGMA page_size=512; CREATE TABLE t AS SELECT hex(zeroblob(value)) a FROM generate_series(1, 400, 80);"

func TestDamaged(t *testing.T) {
	file, _ := written(t, smallTree)
	erased := bytes.Clone(file)
	clear(erased[512:1024]) // the second page
	files := [][]byte{erased}
	for size := 256; size < len(file); size += 256 {
		files = append(files, file[:size])
	}
	for _, file := range files {
		if got := listed(file, nil, "a"); !strings.Contains(got, "damaged") {
			t.Errorf("a damaged file of %d bytes is read as %.80q, want an error that says so", len(file), got)
		}
	}
}

func FuzzOpen(f *testing.F) {
	for _, script := range []string{smallTree, twoCommits} {
		file, log := written(f, script)
		f.Add(file, log)
	}
	f.Fuzz(func(_ *testing.T, file, log []byte) { listed(file, log, "a") })
}
