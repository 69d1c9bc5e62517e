package datadir

import (
	"bytes"
	"errors"
	"net/netip"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"testing"

	"gatemesh/internal/epoch"
	"gatemesh/internal/gateway"
)

// A roster of the greatest size fits its file, and no flipped bit changes what is read.
func TestRoster(t *testing.T) {
	path := t.TempDir()
	if _, err := Identity(path); err != nil {
		t.Fatal(err)
	}
	self, _ := readID(path)
	long := netip.MustParseAddrPort("[2001:db88:1111:2222:3333:4444:5555:6666]:65535")
	want := Roster{
		Self:      self,
		Members:   slices.Repeat([]gateway.ID{{1}}, MaxRoster),
		Addresses: slices.Repeat([]netip.AddrPort{long}, MaxRoster),
		Removed:   slices.Repeat([]gateway.ID{{2}}, MaxRoster),
	}
	d := &Dir{path: path}
	if err := d.WriteRoster(want); err != nil {
		t.Fatal(err)
	}
	if got, ok := ReadRoster(path); !ok || !reflect.DeepEqual(got, want) {
		t.Errorf("ReadRoster = %+v, %v; want the roster that was written", got, ok)
	}
	if err := d.WriteRoster(Roster{Self: gateway.ID{3}}); err != nil {
		t.Fatal(err)
	}
	if _, ok := ReadRoster(path); ok {
		t.Error("ReadRoster accepted the roster of another key")
	}

	want = Roster{Self: self, Format: 6, Members: []gateway.ID{{1}}, Renewals: []epoch.ID{{2}}}
	b, _ := want.encode()
	for bit := range 8 * len(b) {
		flipped := bytes.Clone(b)
		flipped[bit/8] ^= 1 << (bit % 8)
		if got, ok := parseRoster(flipped); ok && !reflect.DeepEqual(got, want) {
			t.Fatalf("with bit %d flipped, parseRoster = %+v, want a refusal or %+v", bit, got, want)
		}
	}
}

func FuzzRoster(f *testing.F) {
	b, _ := Roster{Members: []gateway.ID{{1}}}.encode()
	f.Add(b)
	f.Fuzz(func(_ *testing.T, b []byte) { parseRoster(b) })
}

// After a crash at any step of a replacement, the store is the old one or the whole copy, and the old one is kept.
func TestReplaceStore(t *testing.T) {
	d := &Dir{path: t.TempDir()}
	// A store is a directory with one file, whose name tells the stores apart.
	makeStore := func(dir, name string) error {
		return errors.Join(os.Mkdir(dir, 0o700), os.WriteFile(filepath.Join(dir, name), nil, 0o600))
	}
	// wantAfterRestart finishes the replacement as a start does, and wants the file to exist. err is from the steps before.
	wantAfterRestart := func(when string, err error, file string) {
		t.Helper()
		if err := errors.Join(err, FinishReplacement(d.path)); err != nil {
			t.Fatalf("restart %s: %v", when, err)
		}
		if !exists(filepath.Join(d.path, file)) {
			t.Errorf("after a restart %s, %s is missing", when, file)
		}
	}
	store := filepath.Join(d.path, StoreDir)
	wantAfterRestart("while copying", errors.Join(makeStore(store, "old"), makeStore(d.CopyDir(), "new")), "store/old")
	if d.ReplaceStore("kept") == nil {
		t.Error("an unverified copy has replaced the store")
	}
	wantAfterRestart("with a verified copy", d.AcceptCopy(), "store/old")
	wantAfterRestart("between the renames", os.Rename(store, filepath.Join(d.path, "first")), "store/new")

	err := errors.Join(makeStore(d.CopyDir(), "newer"), d.AcceptCopy(), d.ReplaceStore("kept"))
	wantAfterRestart("after a second replacement", err, "store/newer")
	wantAfterRestart("with nothing to finish", nil, "kept/new")
}
