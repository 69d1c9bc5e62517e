package releasetest

import (
	"crypto/sha256"
	"fmt"
	"os"
	"path/filepath"
	"testing"
)

// sums has a hash of each folder. Add a line for a new release, and never change one.
var sums = map[string]string{
	"0.1.0":    "5113890afbbc56117fae489451bbacf0",
	"0.2.0":    "35bce5bbcb8f5a7510f76a3966f1de5d",
	"166a9dcc": "57afc8da713d9fd76f657bdb8d4d3dd4",
	"47fa0855": "9babcfeca30a20ca7f161936188eb6ad",
	"a02a82e9": "1d7e28f253ab81cb1820478fe2d372ee",
	"ba4a4488": "163587ae7507e21caeea3c74c51de5cd",
	"c907a08d": "2d2a57ab1fad971c591c161d7c78e1bd",
	"eddcc650": "c2ecf214231d0ee65ed916be2aedb8b3",
	"fd95a8e2": "a533c54aa63e54bf0b6d2e6d135422a3",
}

func TestFoldersNeverChange(t *testing.T) {
	entries, err := os.ReadDir(Dir(""))
	if err != nil {
		t.Fatal(err)
	}
	found := map[string]string{}
	for _, e := range entries {
		if e.IsDir() {
			found[e.Name()] = sumOf(t, Dir(e.Name()))
		}
	}
	for name, sum := range found {
		if sums[name] == "" {
			t.Errorf("the folder %s is not listed; if it is new, add %q: %q,", name, name, sum)
		}
	}
	for name, want := range sums {
		if found[name] != want {
			t.Errorf("the folder %s has changed; restore it with Git, because users have such files", name)
		}
	}
	for _, commit := range Commits {
		if found[commit] == "" {
			t.Errorf("the release %s has no folder", commit)
		}
	}
}

func sumOf(t *testing.T, dir string) string {
	files, err := os.ReadDir(dir)
	if err != nil {
		t.Fatal(err)
	}
	sum := sha256.New()
	for _, f := range files {
		b, err := os.ReadFile(filepath.Join(dir, f.Name()))
		if err != nil {
			t.Fatal(err)
		}
		fmt.Fprintf(sum, "%s %x\n", f.Name(), sha256.Sum256(b))
	}
	return fmt.Sprintf("%x", sum.Sum(nil)[:16])
}
