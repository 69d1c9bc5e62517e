package e2e

import (
	"os"
	"strings"
	"testing"

	"golang.org/x/mod/modfile"
)

// TestGoModHasTwoBlocks fails unless go.mod lists the direct dependencies in one block, and the indirect ones in a second block.
func TestGoModHasTwoBlocks(t *testing.T) {
	text, err := os.ReadFile("go.mod")
	if err != nil {
		t.Fatal(err)
	}
	f, err := modfile.Parse("go.mod", text, nil)
	if err != nil {
		t.Fatal(err)
	}
	if n := strings.Count(string(text), "\nrequire "); n != 2 {
		t.Fatalf("go.mod has %d require directives, want 2", n)
	}
	second := strings.LastIndex(string(text), "\nrequire ")
	for _, r := range f.Require {
		if r.Indirect != (r.Syntax.Start.Byte > second) {
			t.Errorf("%s is in the wrong block", r.Mod.Path)
		}
	}
}
