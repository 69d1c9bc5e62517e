package datadir

import (
	"crypto/ed25519"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"gatemesh/internal/atomicfile"
	"gatemesh/internal/gateway"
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
		{"a join that ends", []Transition{join, FinishJoin(gateway.ID{1})}, Stable},
		{"a backup", []Transition{BeginRestore(then)}, Restored},
		{"a backup, admitted", []Transition{BeginRestore(then), FinishRestore}, Stable},
		{"a merge", []Transition{RecordMerge(Merge{"ab", then})}, Stable},
		{"an eviction", []Transition{Evict(Eviction{At: then})}, Evicted},
		{"an eviction that is forgotten", []Transition{Evict(Eviction{At: then}), ForgetEviction}, Stable},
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

// What cannot be written is not remembered.
func TestUnwritableState(t *testing.T) {
	dir := t.TempDir()
	d := open(t, dir)
	sync := atomicfile.SyncDir
	defer func() { atomicfile.SyncDir = sync }()
	full, calls := errors.New("full"), 0
	atomicfile.SyncDir = func(string) error {
		if calls++; calls == 1 { // state.json was replaced, but not durably
			return full
		}
		return nil
	}
	if err := d.Apply(BeginReset(Reset{Saved: "before"})); !errors.Is(err, full) {
		t.Errorf("%v", err)
	}
	same(t, d.State(), State{})
	same(t, open(t, dir).State(), State{})
}

// Of several things that are pending one rules, and a reset saves the others with the gateway's data.
func TestSeveralPending(t *testing.T) {
	dir := t.TempDir()
	lay(t, dir, map[string]string{IdentityFile: "old"})
	d := open(t, dir)
	apply(t, d, func(s *State) error {
		s.Adopted, s.Standby, s.Reverted = "before-2", true, Reverted{then, "refused"}
		return nil
	})
	for _, c := range []struct {
		step Transition
		want Phase
	}{
		{RecordMerge(Merge{"ab", then}), Stable},
		{BeginJoin(Join{Target: target, Cluster: "ab", Revert: "before-2"}), Joining},
		{BeginRestore(then), Restored},
		{Evict(Eviction{At: then, By: []string{"a"}}), Evicted},
		{BeginReset(Reset{Saved: "before", Seed: strings.Repeat("ab", 32)}), Resetting},
	} {
		apply(t, d, c.step)
		if got := d.State().Phase(); got != c.want {
			t.Errorf("it is %s, want %s", got, c.want)
		}
		same(t, open(t, dir).State(), d.State())
	}
	finishAll(t, dir)
	same(t, open(t, dir).State(), State{Merge: Merge{"ab", then}})
	same(t, open(t, filepath.Join(dir, "before")).State(), State{
		Eviction: &Eviction{At: then, By: []string{"a"}}, Restored: "2026-01-02T03:04:05Z",
		Join: &Join{Target: target, Cluster: "ab"}, Adopted: "before-2",
	})
}

// A later version may add fields.
func TestUnknownField(t *testing.T) {
	dir := t.TempDir()
	lay(t, dir, map[string]string{stateFile: `{"version":3,"eviction":{"at":"2026-01-02T03:04:05Z"},"new":1}`})
	same(t, open(t, dir).State(), State{Eviction: &Eviction{At: then}})
}

// TestCheck has every combination of a state, a key and a store.
func TestCheck(t *testing.T) {
	own, identity := NewSeed()
	other, _ := NewSeed()
	member := fmt.Sprintf(`{"version":3,"member":"%s"`, gateway.IDOf(identity.Public().(ed25519.PublicKey)))
	const both = LostKey | LostState
	keys := [4]string{"", "damaged", other, own}
	for _, c := range []struct {
		state                   string
		withoutStore, withStore [len(keys)]Loss
	}{
		{"", [4]Loss{0, 0, LostStore, LostStore}, [4]Loss{both, both, LostState, LostState}},
		{`{"version":3}`, [4]Loss{}, [4]Loss{}}, // not a member yet: nothing can be lost
		{member + "}", [4]Loss{LostStore, LostStore, LostStore, LostStore}, [4]Loss{LostKey, LostKey, LostKey, 0}},
		{member + `,"reset":{"saved":"before"}}`, [4]Loss{}, [4]Loss{}}, // an interrupted reset has moved some parts
	} {
		for i, key := range keys {
			for store, want := range map[string]Loss{"": c.withoutStore[i], "a": c.withStore[i]} {
				dir := t.TempDir()
				files := map[string]string{stateFile: c.state, IdentityFile: key, "store/1": store}
				maps.DeleteFunc(files, func(_, content string) bool { return content == "" })
				lay(t, dir, files)
				if got, _, err := Check(dir); got != want || err != nil {
					t.Errorf("state %q, key %d, store %q: lost %03b, %v; want %03b", c.state, i, store, got, err, want)
				}
			}
		}
	}
	dir := t.TempDir()
	lay(t, dir, map[string]string{"store/1": "a", stateFile: `{"phase":"stable","markers":true}`})
	if _, _, err := Check(dir); !errors.Is(err, ErrOlderBuild) {
		t.Errorf("without a version: %v", err)
	}
}

// Create makes a directory that passes Check once it has a store, and keeps an existing state.
func TestCreate(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "data")
	if err := Create(dir); err != nil {
		t.Fatal(err)
	}
	lay(t, dir, map[string]string{"store/1": "a"})
	if lost, _, err := Check(dir); lost != 0 || err != nil {
		t.Error(lost, err)
	}
	apply(t, open(t, dir), Evict(Eviction{At: then}))
	if err := Create(dir); err != nil {
		t.Fatal(err)
	}
	same(t, open(t, dir).State(), State{Eviction: &Eviction{At: then}})
}

// The first key may have been the right one, next to a wrong state.json. A second start with --replace must not destroy that key.
func TestDiscardedKeysAreKept(t *testing.T) {
	dir := t.TempDir()
	for _, key := range []string{"first", "second"} {
		lay(t, dir, map[string]string{IdentityFile: key})
		if err := DiscardIdentity(dir); err != nil {
			t.Fatal(err)
		}
	}
	for name, want := range map[string]string{"node.key.discarded": "first", "node.key.discarded-2": "second"} {
		if got, err := os.ReadFile(filepath.Join(dir, name)); string(got) != want {
			t.Errorf("%s holds %q, %v", name, got, err)
		}
	}
}

// A state that cannot be understood is an error: the gateway might go on as what it must not be any more.
func TestUnreadableState(t *testing.T) {
	reset := func(saved string) string { return `{"version":3,"reset":{"saved":"` + saved + `"}}` }
	for text, ok := range map[string]bool{
		reset("before"): true, reset(""): false, reset("../etc"): false, reset("/etc"): false, reset(".."): false,
		reset("/"): false, "": false, "x": false, strings.Repeat("x", maxFile+1): false, `{"version":4}`: false,
	} {
		dir := t.TempDir()
		lay(t, dir, map[string]string{stateFile: text})
		if _, err := Open(dir); (err == nil) != ok || errors.Is(err, ErrOlderBuild) {
			t.Errorf("%.60s: %v", text, err)
		}
	}
	dir := t.TempDir()
	if err := os.Mkdir(filepath.Join(dir, stateFile), 0o700); err != nil {
		t.Fatal(err)
	}
	var path *os.PathError
	if _, err := Open(dir); !errors.As(err, &path) {
		t.Errorf("%s is a directory: %v", stateFile, err)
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
	f.Add([]byte(`{"version":3,"phase":"joining","join":{"key":"k","address":"h","cluster":"ab","revert":"b"},"adopted":"b"}`))
	f.Add([]byte(`{"version":3,"reset":{"saved":"b","seed":"00","token":"t","revert":true},"restored":"x","merge":{"cluster":"c"}}`))
	f.Add([]byte(`{"version":3,"eviction":{"at":"2026-01-02T03:04:05Z","by":["a"]}}`))
	f.Fuzz(func(t *testing.T, b []byte) {
		s, err := parseState(b)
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
		again, err := parseState(text)
		if err != nil || again.Phase() != s.Phase() {
			t.Fatalf("%s: %v", text, err)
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
