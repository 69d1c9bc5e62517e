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
		t.Error("the roster has changed")
	}
	if err := d.WriteRoster(Roster{Self: gateway.ID{3}}); err != nil {
		t.Fatal(err)
	}
	if _, ok := ReadRoster(path); ok {
		t.Error("the roster of another key counts")
	}

	want = Roster{Self: self, Format: 6, Members: []gateway.ID{{1}}, Renewals: []epoch.ID{{2}}}
	b, _ := want.encode()
	for bit := range 8 * len(b) {
		flipped := bytes.Clone(b)
		flipped[bit/8] ^= 1 << (bit % 8)
		if got, ok := parseRoster(flipped); ok && !reflect.DeepEqual(got, want) {
			t.Fatalf("%s is accepted", flipped)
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
	mark := func(dir, name string) error {
		return errors.Join(os.Mkdir(dir, 0o700), os.WriteFile(filepath.Join(dir, name), nil, 0o600))
	}
	want := func(when string, err error, file string) {
		t.Helper()
		if err := errors.Join(err, FinishReplacement(d.path)); err != nil {
			t.Fatalf("%s: %v", when, err)
		}
		if !exists(filepath.Join(d.path, file)) {
			t.Errorf("%s: %s is missing", when, file)
		}
	}
	store := filepath.Join(d.path, StoreDir)
	want("while copying", errors.Join(mark(store, "old"), mark(d.CopyDir(), "new")), "store/old")
	if d.ReplaceStore("kept") == nil {
		t.Error("an unverified copy has replaced the store")
	}
	want("with a verified copy", d.AcceptCopy(), "store/old")
	want("between the renames", os.Rename(store, filepath.Join(d.path, "first")), "store/new")
	want("a second time", errors.Join(mark(d.CopyDir(), "newer"), d.AcceptCopy(), d.ReplaceStore("kept")), "store/newer")
	want("afterwards", nil, "kept/new")
}
