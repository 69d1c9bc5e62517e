package datadir

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"testing"
	"time"
)

var (
	then   = time.Date(2026, 1, 2, 3, 4, 5, 0, time.UTC)
	target = Target{Key: "gmk1-x", Address: "192.0.2.1:7946"}
)

func open(t *testing.T, dir string) *Dir {
	t.Helper()
	d, err := Open(dir)
	if err != nil {
		t.Fatal(err)
	}
	return d
}

func apply(t *testing.T, d *Dir, ts ...Transition) {
	t.Helper()
	for _, next := range ts {
		if err := d.Apply(next); err != nil {
			t.Fatal(err)
		}
	}
}

// same compares states as they are written.
func same(t *testing.T, got, want State) {
	t.Helper()
	a, err := got.encode()
	b, err2 := want.encode()
	if string(a) != string(b) || err != nil || err2 != nil {
		t.Errorf("the state is\n%s, want\n%s; %v %v", a, b, err, err2)
	}
}

func TestTransitions(t *testing.T) {
	join := BeginJoin(Join{Target: target})
	for _, c := range []struct {
		name  string
		steps []Transition
		want  Phase
	}{
		{"nothing", nil, Stable},
		{"a join", []Transition{join}, Joining},
		{"a join that ends", []Transition{join, FinishJoin}, Stable},
		{"a backup", []Transition{BeginRestore(then)}, Restored},
		{"a backup, admitted", []Transition{BeginRestore(then), FinishRestore}, Stable},
		{"a merge", []Transition{RecordMerge(Merge{"ab", then})}, Stable},
		{"an eviction", []Transition{Evict(Eviction{At: then})}, Evicted},
		{"a reset", []Transition{BeginReset(Reset{Saved: "before"})}, Resetting},
		{"a reset during a join", []Transition{join, BeginReset(Reset{Saved: "before"})}, Resetting},
		{"an eviction during a reset", []Transition{BeginReset(Reset{Saved: "before"}), Evict(Eviction{})}, Resetting},
	} {
		t.Run(c.name, func(t *testing.T) {
			dir := t.TempDir()
			d := open(t, dir)
			apply(t, d, c.steps...)
			if got := d.State().Phase(); got != c.want {
				t.Errorf("it is %s, want %s", got, c.want)
			}
			same(t, open(t, dir).State(), d.State())
		})
	}
}

func TestRefusedTransitions(t *testing.T) {
	dir := t.TempDir()
	d := open(t, dir)
	for _, name := range []string{"", ".", "..", "../etc", "/etc", "/", `a\b`, strings.Repeat("x", 256)} {
		if err := d.Apply(BeginReset(Reset{Saved: name})); err == nil {
			t.Errorf("%q is a directory's name", name)
		}
	}
	if err := d.Apply(BeginJoin(Join{Target: Target{Token: strings.Repeat("x", maxFile)}})); !errors.Is(err, errTooLarge) {
		t.Errorf("a state of more than %d bytes: %v", maxFile, err)
	}
	same(t, d.State(), State{})
	apply(t, d, BeginReset(Reset{Saved: "before", Seed: "first"}))
	if err := d.Apply(BeginReset(Reset{Saved: "other", Seed: "second"})); !errors.Is(err, ErrResetPending) {
		t.Errorf("a second reset: %v", err)
	}
	same(t, open(t, dir).State(), State{Reset: &Reset{Saved: "before", Seed: "first"}})
}

// What cannot be written is not remembered, by this version or the one before.
func TestUnwritableState(t *testing.T) {
	dir := t.TempDir()
	d := open(t, dir)
	sync := syncDir
	defer func() { syncDir = sync }()
	full, calls := errors.New("full"), 0
	syncDir = func(string) error {
		if calls++; calls == 2 { // the marker file is there, state.json is not
			return full
		}
		return nil
	}
	if err := d.Apply(BeginReset(Reset{Saved: "before"})); !errors.Is(err, full) {
		t.Errorf("%v", err)
	}
	same(t, d.State(), State{})
	if exists(filepath.Join(dir, resetMarker)) {
		t.Error("the version before would reset the gateway")
	}
	same(t, open(t, dir).State(), State{})
}

// Every pair of marker files has one outcome: one of them rules, and the other is not lost.
func TestMarkerPairs(t *testing.T) {
	files := map[string]string{
		resetMarker:    `{"saved":"before","seed":"` + strings.Repeat("ab", 32) + `"}`,
		evictedMarker:  "{\n  \"at\": \"2026-01-02T03:04:05Z\",\n  \"by\": [\n    \"a\"\n  ]\n}",
		restoredMarker: "2026-01-02T03:04:05Z",
		joinMarker:     `{"key":"gmk1-x","join":"192.0.2.1:7946","cluster":"ab"}`,
		revertMarker:   "before-2",
		adoptedMarker:  "before-2",
		mergeMarker:    `{"cluster":"ab","at":"2026-01-02T03:04:05Z"}`,
		standbyMarker:  "\n",
		revertedMarker: `{"at":"2026-01-02T03:04:05Z","reason":"refused"}`,
	}
	rules := map[string]Phase{
		resetMarker: Resetting, evictedMarker: Evicted, restoredMarker: Restored, joinMarker: Joining,
		revertMarker: Joining, adoptedMarker: Stable, mergeMarker: Stable, standbyMarker: Stable, revertedMarker: Stable,
	}
	order := []Phase{Resetting, Evicted, Restored, Joining, Stable}
	holds := func(s State, name string) bool {
		switch name {
		case resetMarker:
			return s.Reset != nil && s.Reset.Saved == "before"
		case evictedMarker:
			return s.Eviction != nil && s.Eviction.At.Equal(then) && reflect.DeepEqual(s.Eviction.By, []string{"a"})
		case restoredMarker:
			return s.Restored == "2026-01-02T03:04:05Z"
		case joinMarker:
			return s.Join != nil && s.Join.Target == target && s.Join.Cluster == "ab"
		case revertMarker:
			return s.Join != nil && s.Join.Revert == "before-2"
		case adoptedMarker:
			return s.Adopted == "before-2"
		case mergeMarker:
			return s.Merge == Merge{"ab", then}
		case standbyMarker:
			return s.Standby
		case revertedMarker:
			return s.Reverted == Reverted{then, "refused"}
		}
		return false
	}
	for i, a := range markers {
		for _, b := range markers[i:] {
			t.Run(a+" "+b, func(t *testing.T) {
				dir := t.TempDir()
				lay(t, dir, map[string]string{a: files[a], b: files[b]})
				want := Stable
				for _, p := range order {
					if rules[a] == p || rules[b] == p {
						want = p
						break
					}
				}
				for range 2 { // converted, then read from state.json
					s := open(t, dir).State()
					if s.Phase() != want || !holds(s, a) || !holds(s, b) {
						t.Errorf("%s, want %s: %+v", s.Phase(), want, s)
					}
				}
				has, err := readMarkers(dir)
				if err != nil || len(has) != len(map[string]bool{a: true, b: true}) {
					t.Errorf("the version before finds %d files, %v", len(has), err)
				}
				if want != Resetting {
					return
				}
				// The reset takes the rest along with what the gateway was.
				lay(t, dir, map[string]string{IdentityFile: "old"})
				if err := open(t, dir).FinishReset(); err != nil {
					t.Fatal(err)
				}
				next, saved := open(t, dir).State(), open(t, filepath.Join(dir, "before")).State()
				same(t, next, State{Merge: next.Merge})
				switch b {
				case resetMarker, standbyMarker, revertedMarker: // the last two are about a join that has ended
				case revertMarker: // it was on its way to become another gateway already, which is there still
					same(t, saved, State{})
				case mergeMarker:
					if !holds(next, b) {
						t.Errorf("the attempt to merge is forgotten: %+v", next)
					}
				default:
					if !holds(saved, b) {
						t.Errorf("lost: %+v", saved)
					}
				}
			})
		}
	}
}

// The version before may run in between. What it has changed since counts.
func TestVersionBeforeRuns(t *testing.T) {
	dir := t.TempDir()
	apply(t, open(t, dir), BeginJoin(Join{Target: target}), Evict(Eviction{At: then, By: []string{"a"}}))
	if err := os.Remove(filepath.Join(dir, evictedMarker)); err != nil { // as its hint says
		t.Fatal(err)
	}
	same(t, open(t, dir).State(), State{Join: &Join{Target: target}})
	lay(t, dir, map[string]string{joinMarker: `{"key":"gmk1-x","join":"192.0.2.1:7946","cluster":"ab"}`})
	same(t, open(t, dir).State(), State{Join: &Join{Target: target, Cluster: "ab"}})
}

// A later version writes no marker files: then state.json says it all.
func TestVersionAfterRan(t *testing.T) {
	dir := t.TempDir()
	lay(t, dir, map[string]string{stateFile: `{"phase":"evicted","eviction":{"at":"2026-01-02T03:04:05Z"},"new":1}`})
	same(t, open(t, dir).State(), State{Eviction: &Eviction{At: then}})
	if !exists(filepath.Join(dir, evictedMarker)) {
		t.Error("the version before would start")
	}
}

func TestUnreadableFiles(t *testing.T) {
	long := strings.Repeat("x", maxFile+1)
	for name, want := range map[string]State{
		evictedMarker: {Eviction: &Eviction{}}, joinMarker: {Join: &Join{}}, mergeMarker: {}, revertMarker: {},
		restoredMarker: {Restored: "unknown"}, adoptedMarker: {Adopted: "unknown"}, stateFile: {},
	} {
		for _, text := range []string{"", long} {
			dir := t.TempDir()
			lay(t, dir, map[string]string{name: text})
			same(t, open(t, dir).State(), want)
		}
		dir := t.TempDir()
		if err := os.Mkdir(filepath.Join(dir, name), 0o700); err != nil {
			t.Fatal(err)
		}
		var path *os.PathError
		if _, err := Open(dir); !errors.As(err, &path) {
			t.Errorf("%s is a directory: %v", name, err)
		}
	}
	for text, ok := range map[string]bool{
		`{"saved":"before"}`: true, `{}`: false, `{"saved":"../etc"}`: false, `{"saved":"/etc"}`: false, `x`: false,
		`{"saved":".."}`: false, `{"saved":"/"}`: false, long: false,
	} {
		dir := t.TempDir()
		lay(t, dir, map[string]string{resetMarker: text})
		if _, err := Open(dir); (err == nil) != ok {
			t.Errorf("%.40s: %v", text, err)
		}
	}
}

func TestEvictionIsBounded(t *testing.T) {
	var by []string
	for i := range 10000 {
		by = append(by, fmt.Sprintf("%063d", i))
	}
	d := open(t, t.TempDir())
	apply(t, d, Evict(Eviction{At: then, By: by}))
	if n := len(d.State().Eviction.By); n != maxEvictedBy {
		t.Errorf("%d names", n)
	}
}

func FuzzState(f *testing.F) {
	f.Add([]byte(`{"phase":"joining","join":{"key":"k","join":"h","cluster":"ab","revert":"b"},"adopted":"b","markers":true}`))
	f.Add([]byte(`{"reset":{"saved":"b","seed":"00","token":"t","back":true},"restored":"x","merge":{"cluster":"c"}}`))
	f.Add([]byte(`{"eviction":{"at":"2026-01-02T03:04:05Z","by":["a"]}}`))
	f.Fuzz(func(t *testing.T, b []byte) {
		s, _, err := parseState(b)
		if err != nil {
			return
		}
		if s.Reset != nil && filepath.Dir(filepath.Join("d", s.Reset.Saved)) != "d" {
			t.Errorf("%q leads out of the directory", s.Reset.Saved)
		}
		text, err := s.encode()
		if err != nil {
			return
		}
		again, marked, err := parseState(text)
		if err != nil || !marked || again.Phase() != s.Phase() {
			t.Fatalf("%s: %v", text, err)
		}
		same(t, again, s)
	})
}

// FuzzMarkers has marker files of any content be read as what is written for them.
func FuzzMarkers(f *testing.F) {
	f.Add([]byte(`{"saved":"b"}`), []byte(`{"by":["a"]}`), []byte(`{"key":"k"}`), []byte("b"), uint8(0xff))
	f.Add([]byte(`{"saved":"b","back":true}`), []byte(`x`), []byte(`{}`), []byte(" "), uint8(0xff))
	f.Fuzz(func(t *testing.T, reset, evicted, join, text []byte, has uint8) {
		files := map[string][]byte{}
		for i, b := range [][]byte{reset, evicted, join, text, text, text, join} {
			if has&(1<<i) != 0 {
				files[[]string{
					resetMarker, evictedMarker, joinMarker, revertMarker, adoptedMarker, restoredMarker, mergeMarker,
				}[i]] = b
			}
		}
		s, err := parseMarkers(files)
		if err != nil {
			return
		}
		files, err = s.markerFiles()
		if err != nil {
			return
		}
		again, err := parseMarkers(files)
		if err != nil {
			t.Fatal(err)
		}
		same(t, again, s)
	})
}

// What a crash left of files that were being written does not pile up: a key may be among it.
func TestHalfWrittenFiles(t *testing.T) {
	dir := t.TempDir()
	lay(t, dir, map[string]string{".node.key-123": "ab", ".state.json-4": "{", ".other-5": "x"})
	open(t, dir)
	holds(t, dir, map[string]string{".node.key-123": "", ".state.json-4": "", ".other-5": "x"})
}
