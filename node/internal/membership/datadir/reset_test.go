package datadir

import (
	"encoding/hex"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"gatemesh/internal/atomicfile"
)

// writeFiles writes files, given by path and content, into dir.
func writeFiles(t *testing.T, dir string, files map[string]string) {
	t.Helper()
	for name, text := range files {
		path := filepath.Join(dir, name)
		if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
}

// wantFiles checks the contents of files in dir. The content "" wants the file to be missing.
func wantFiles(t *testing.T, dir string, files map[string]string) {
	t.Helper()
	for name, want := range files {
		b, err := os.ReadFile(filepath.Join(dir, name))
		if got := strings.TrimSpace(string(b)); got != want || (err != nil) != (want == "") {
			t.Errorf("%s holds %q, want %q; %v", name, got, want, err)
		}
	}
}

var (
	resetToJoin = Reset{Saved: "before", Seed: strings.Repeat("ab", 32), Target: Target{Token: "gmt1-x"}}
	revertReset = Reset{Saved: "before", Revert: true}
)

// performReset records a reset and carries it out.
func performReset(t *testing.T, dir string, r Reset) {
	t.Helper()
	apply(t, open(t, dir), BeginReset(r))
	finishReset(t, dir)
}

// A reset saves the gateway's old data, whatever an interrupted attempt has left behind. A revert restores that data.
func TestResetIsCutShort(t *testing.T) {
	seed := strings.Repeat("ab", 32)
	old := map[string]string{
		"node.key": "old", "store/1": "a", "flags.json": "{}", "adoption-code": "code",
	}
	restored := State{Restored: "2026-01-02T03:04:05Z"}
	afterReset := map[string]string{
		"node.key": seed, "store/1": "", "flags.json": "{}", "adoption-code": "",
		"before/node.key": "old", "before/store/1": "a", "before/flags.json": "{}", "before/adoption-code": "code",
	}
	// Each row lists how a crash has changed the old files. "" is a file that is gone.
	for what, change := range map[string]map[string]string{
		"nothing":              {},
		"the key saved":        {"before/node.key": "old"},
		"the store moved":      {"before/node.key": "old", "before/store/1": "a", "store/1": ""},
		"a new store was open": {"before/node.key": "old", "before/store/1": "a", "store/1": "", "store/2": "new"},
		"files moved": {
			"before/node.key": "old", "before/store/1": "a", "store/1": "", "before/adoption-code": "code",
			"adoption-code": "",
		},
		"all but state.json": {
			"before/node.key": "old", "before/store/1": "a", "store/1": "", "before/adoption-code": "code", "adoption-code": "",
			"before/flags.json": "{}", "node.key": seed,
		},
	} {
		t.Run(what, func(t *testing.T) {
			dir := t.TempDir()
			writeFiles(t, dir, old)
			writeFiles(t, dir, change)
			for name, text := range change {
				if text == "" {
					if err := os.Remove(filepath.Join(dir, name)); err != nil {
						t.Fatal(err)
					}
				}
			}
			apply(t, open(t, dir), BeginRestore(someTime))
			performReset(t, dir, resetToJoin)
			wantFiles(t, dir, afterReset)
			wantState(t, open(t, dir).State(), State{Join: &Join{Target: resetToJoin.Target, Revert: "before"}, Adopted: "before"})
			wantState(t, open(t, filepath.Join(dir, "before")).State(), restored)
			if _, err := os.Stat(filepath.Join(dir, "store/2")); !errors.Is(err, fs.ErrNotExist) {
				t.Error("the store that was opened after the crash is still in use")
			}
			info, err := os.Stat(filepath.Join(dir, "before"))
			if err != nil {
				t.Fatal(err)
			}
			if got := info.Mode().Perm(); got != 0o700 {
				t.Errorf("the directory with the old data has mode %o, want 700", got)
			}

			for range 2 { // the second time as after a crash
				writeFiles(t, dir, map[string]string{"store/3": "of a failed join"})
				performReset(t, dir, revertReset)
				want := map[string]string{"before/node.key": ""}
				for name, text := range old {
					want[name] = text
				}
				wantFiles(t, dir, want)
				wantState(t, open(t, dir).State(), restored)
			}
		})
	}
}

// No store is lost if the directory for the old data is started as a gateway before the reset has filled it.
func TestResetDeletesNoStore(t *testing.T) {
	dir := t.TempDir()
	files := map[string]string{"node.key": "old", "store/1": "real", "before/node.key": "other", "before/store/1": "stray"}
	writeFiles(t, dir, files)
	apply(t, open(t, dir), BeginReset(resetToJoin))
	if err := open(t, dir).FinishReset(); err == nil || !strings.Contains(err.Error(), "belongs to another gateway") {
		t.Errorf("FinishReset = %v, want an error that the directory belongs to another gateway", err)
	}
	wantFiles(t, dir, files)

	writeFiles(t, dir, map[string]string{"before/node.key": "old"})
	finishReset(t, dir)
	wantFiles(t, dir, map[string]string{"before/store-2/1": "real"})
	performReset(t, dir, revertReset)
	wantFiles(t, dir, map[string]string{"before-done/store-2/1": "real"})
}

// A crash after any step of a reset, or of its way back, loses nothing; the next start finishes it.
func TestResetCrashes(t *testing.T) {
	sync := atomicfile.SyncDir
	defer func() { atomicfile.SyncDir = sync }()
	type crash struct{}
	// run calls f, and crashes it once it has synced a directory the given number of times. It reports whether f ended
	// without a crash.
	run := func(steps int, f func()) (ended bool) {
		atomicfile.SyncDir = func(string) error {
			steps--
			if steps < 0 {
				panic(crash{})
			}
			return nil
		}
		defer func() {
			atomicfile.SyncDir = func(string) error { return nil }
			if r := recover(); r != nil && r != any(crash{}) {
				panic(r)
			}
		}()
		f()
		return true
	}
	seed := strings.Repeat("ab", 32)
	old := map[string]string{"node.key": "old", "store/1": "a", "flags.json": "{}", "adoption-code": "code"}
	saved := map[string]string{
		"before/node.key": "old", "before/store/1": "a", "before/flags.json": "{}", "before/adoption-code": "code",
	}
	next := State{Join: &Join{Target: Target{Token: "gmt1-x"}, Revert: "before"}, Adopted: "before"}
	for steps := 0; ; steps++ {
		dir := t.TempDir()
		writeFiles(t, dir, old)
		apply(t, open(t, dir), BeginRestore(someTime), BeginReset(Reset{Saved: "before", Seed: seed, Target: Target{Token: "gmt1-x"}}))
		done := run(steps, func() { finishReset(t, dir) })
		finishReset(t, dir)
		wantFiles(t, dir, map[string]string{"node.key": seed, "store/1": "", "adoption-code": ""})
		wantFiles(t, dir, saved)
		wantState(t, open(t, dir).State(), next)
		if t.Failed() {
			t.Fatalf("the reset is wrong after a crash at step %d", steps)
		}
		wantState(t, open(t, filepath.Join(dir, "before")).State(), State{Restored: "2026-01-02T03:04:05Z"})

		apply(t, open(t, dir), BeginReset(Reset{Saved: "before", Revert: true}))
		undone := run(steps, func() { finishReset(t, dir) })
		finishReset(t, dir)
		wantFiles(t, dir, old)
		wantState(t, open(t, dir).State(), State{Restored: "2026-01-02T03:04:05Z"})
		if left, err := filepath.Glob(filepath.Join(dir, "before*")); len(left) > 0 || err != nil {
			t.Errorf("after the revert, the saved directories are %q, %v; want none", left, err)
		}
		if t.Failed() {
			t.Fatalf("the revert is wrong after a crash at step %d", steps)
		}
		if done && undone {
			t.Logf("%d steps", steps)
			return
		}
	}
}

func finishReset(t *testing.T, dir string) {
	t.Helper()
	if err := open(t, dir).FinishReset(); err != nil {
		t.Fatal(err)
	}
}

func TestResetNeedsKey(t *testing.T) {
	dir := t.TempDir()
	writeFiles(t, dir, map[string]string{"node.key": "old"})
	apply(t, open(t, dir), BeginReset(Reset{Saved: "before", Seed: "short"}))
	if err := open(t, dir).FinishReset(); err == nil {
		t.Error("FinishReset with a malformed seed succeeded, want an error")
	}
	wantFiles(t, dir, map[string]string{"node.key": "old"})
}

func TestNewSeed(t *testing.T) {
	seed, key := NewSeed()
	if b, err := hex.DecodeString(seed); err != nil || string(b) != string(key.Seed()) {
		t.Errorf("the seed decodes to %x, %v; want the key's seed, %x", b, err, key.Seed())
	}
}

// A reset does not overwrite what an earlier one has saved in the same second.
func TestSavedName(t *testing.T) {
	dir := t.TempDir()
	d := open(t, dir)
	name := d.SavedName(someTime)
	writeFiles(t, dir, map[string]string{name + "/store/1": "of a reset in the same second"})
	if again := d.SavedName(someTime); again != name+"-2" {
		t.Errorf("the second SavedName = %q, want %q", again, name+"-2")
	}
}
