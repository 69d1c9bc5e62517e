//go:build lint

package main

import (
	"bytes"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/andybalholm/brotli"
)

func TestCommittedPageIsCurrent(t *testing.T) {
	files, err := generate()
	if err != nil {
		t.Fatal(err)
	}
	for name, want := range files {
		if got, _ := os.ReadFile(name); !bytes.Equal(got, want) {
			t.Errorf("%s is stale: run `go generate ./node/internal/admin`", name)
		}
	}
	embedded, _ := filepath.Glob("dist/*")
	for _, name := range embedded {
		if _, ok := files[filepath.ToSlash(name)]; !ok {
			t.Errorf("%s is not generated, but would be served: remove it", name)
		}
	}
}

func TestCompressedPageDecompresses(t *testing.T) {
	got, err := io.ReadAll(brotli.NewReader(strings.NewReader(readFile(t, "dist/app.js.br"))))
	if err != nil {
		t.Fatal(err)
	}
	if string(got) != readFile(t, "dist/app.js") {
		t.Error("app.js.br does not hold app.js")
	}
}
