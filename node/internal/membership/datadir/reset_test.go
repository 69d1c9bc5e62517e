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

// lay makes the files of a data directory.
func lay(t *testing.T, dir string, files map[string]string) {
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

func holds(t *testing.T, dir string, files map[string]string) {
	t.Helper()
	for name, want := range files {
		b, err := os.ReadFile(filepath.Join(dir, name))
		if got := strings.TrimSpace(string(b)); got != want || (err != nil) != (want == "") {
			t.Errorf("%s holds %q, want %q; %v", name, got, want, err)
		}
	}
}

var (
	away = Reset{Saved: "before", Seed: strings.Repeat("ab", 32), Target: Target{Token: "gmt1-x"}}
	back = Reset{Saved: "before", Revert: true}
)

// finish notes a reset and carries it out.
func finish(t *testing.T, dir string, r Reset) {
	t.Helper()
	apply(t, open(t, dir), BeginReset(r))
	finishAll(t, dir)
}

// A gateway that is reset keeps what it was, however often that was cut short before; and what it was comes back.
func TestResetIsCutShort(t *testing.T) {
	seed := strings.Repeat("ab", 32)
	old := map[string]string{
		"node.key": "old", "store/1": "a", "flags.json": "{}", "adoption-code": "code",
	}
	restored := State{Restored: "2026-01-02T03:04:05Z"}
	is := map[string]string{
		"node.key": seed, "store/1": "", "flags.json": "{}", "adoption-code": "",
		"before/node.key": "old", "before/store/1": "a", "before/flags.json": "{}", "before/adoption-code": "code",
	}
	// What a crash may have left, each with what lies there beside or in place of the old files; "" is a file that is
	// gone.
	for what, change := range map[string]map[string]string{
		"nothing":              {},
		"the key saved":        {"before/node.key": "old"},
		"the store moved":      {"before/node.key": "old", "before/store/1": "a", "store/1": ""},
		"a new store was open": {"before/node.key": "old", "before/store/1": "a", "store/1": "", "store/2": "new"},
		"files moved": {
			"before/node.key": "old", "before/store/1": "a", "store/1": "", "before/adoption-code": "code",
			"adoption-code": "",
		},
		"all but the note": {
			"before/node.key": "old", "before/store/1": "a", "store/1": "", "before/adoption-code": "code", "adoption-code": "",
			"before/flags.json": "{}", "node.key": seed,
		},
	} {
		t.Run(what, func(t *testing.T) {
			dir := t.TempDir()
			lay(t, dir, old)
			lay(t, dir, change)
			for name, text := range change {
				if text == "" {
					if err := os.Remove(filepath.Join(dir, name)); err != nil {
						t.Fatal(err)
					}
				}
			}
			apply(t, open(t, dir), BeginRestore(then))
			finish(t, dir, away)
			holds(t, dir, is)
			same(t, open(t, dir).State(), State{Join: &Join{Target: away.Target, Revert: "before"}, Adopted: "before"})
			same(t, open(t, filepath.Join(dir, "before")).State(), restored)
			if _, err := os.Stat(filepath.Join(dir, "store/2")); !errors.Is(err, fs.ErrNotExist) {
				t.Error("a store that came in between is kept")
			}
			if st, err := os.Stat(filepath.Join(dir, "before")); err != nil || st.Mode().Perm() != 0o700 {
				t.Errorf("%v, %v", st.Mode(), err)
			}

			for range 2 { // the second time as after a crash
				lay(t, dir, map[string]string{"store/3": "of a join that came to nothing"})
				finish(t, dir, back)
				want := map[string]string{"before/node.key": ""}
				for name, text := range old {
					want[name] = text
				}
				holds(t, dir, want)
				same(t, open(t, dir).State(), restored)
			}
		})
	}
}

// The directory for the old data is started as a gateway before the reset has filled it.
func TestResetDeletesNoStore(t *testing.T) {
	dir, files := t.TempDir(), map[string]string{"node.key": "old", "store/1": "real", "before/node.key": "other", "before/store/1": "stray"}
	lay(t, dir, files)
	apply(t, open(t, dir), BeginReset(away))
	if err := open(t, dir).FinishReset(); err == nil || !strings.Contains(err.Error(), "belongs to another gateway") {
		t.Errorf("with another identity: %v", err)
	}
	holds(t, dir, files)

	lay(t, dir, map[string]string{"before/node.key": "old"})
	finishAll(t, dir)
	holds(t, dir, map[string]string{"before/store-2/1": "real"})
	finish(t, dir, back)
	holds(t, dir, map[string]string{"before-done/store-2/1": "real"})
}

// A crash after any step of a reset, or of its way back, loses nothing; the next start finishes it.
func TestResetCrashes(t *testing.T) {
	sync := atomicfile.SyncDir
	defer func() { atomicfile.SyncDir = sync }()
	type crash struct{}
	// run calls f and stops it after the given number of steps. It returns whether f ended before.
	run := func(steps int, f func()) (ended bool) {
		atomicfile.SyncDir = func(string) error {
			if steps--; steps < 0 {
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
		lay(t, dir, old)
		apply(t, open(t, dir), BeginRestore(then), BeginReset(Reset{Saved: "before", Seed: seed, Target: Target{Token: "gmt1-x"}}))
		done := run(steps, func() { finishAll(t, dir) })
		finishAll(t, dir)
		holds(t, dir, map[string]string{"node.key": seed, "store/1": "", "adoption-code": ""})
		holds(t, dir, saved)
		same(t, open(t, dir).State(), next)
		if t.Failed() {
			t.Fatalf("after %d steps", steps)
		}
		same(t, open(t, filepath.Join(dir, "before")).State(), State{Restored: "2026-01-02T03:04:05Z"})

		apply(t, open(t, dir), BeginReset(Reset{Saved: "before", Revert: true}))
		undone := run(steps, func() { finishAll(t, dir) })
		finishAll(t, dir)
		holds(t, dir, old)
		same(t, open(t, dir).State(), State{Restored: "2026-01-02T03:04:05Z"})
		if left, err := filepath.Glob(filepath.Join(dir, "before*")); len(left) > 0 || err != nil {
			t.Errorf("left over: %q, %v", left, err)
		}
		if t.Failed() {
			t.Fatalf("back after %d steps", steps)
		}
		if done && undone {
			t.Logf("%d steps", steps)
			return
		}
	}
}

func finishAll(t *testing.T, dir string) {
	t.Helper()
	if err := open(t, dir).FinishReset(); err != nil {
		t.Fatal(err)
	}
}

func TestResetNeedsKey(t *testing.T) {
	dir := t.TempDir()
	lay(t, dir, map[string]string{"node.key": "old"})
	apply(t, open(t, dir), BeginReset(Reset{Saved: "before", Seed: "short"}))
	if err := open(t, dir).FinishReset(); err == nil {
		t.Error("without a key")
	}
	holds(t, dir, map[string]string{"node.key": "old"})
	seed, key := NewSeed()
	if b, err := hex.DecodeString(seed); err != nil || string(b) != string(key.Seed()) {
		t.Errorf("%x, %v", b, err)
	}
}

// A reset does not overwrite what an earlier one has saved in the same second.
func TestSavedName(t *testing.T) {
	dir := t.TempDir()
	d := open(t, dir)
	name := d.SavedName(then)
	lay(t, dir, map[string]string{name + "/store/1": "of a reset in the same second"})
	if again := d.SavedName(then); again != name+"-2" {
		t.Errorf("%s after %s", again, name)
	}
}
