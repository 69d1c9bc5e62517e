package main

import (
	"bytes"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// maxPage bounds what a browser loads, in compressed bytes.
const maxPage = 110_000

func TestCommittedPageIsCurrentAndSmall(t *testing.T) {
	files, err := generate()
	if err != nil {
		t.Fatal(err)
	}
	for name, want := range files {
		if got, _ := os.ReadFile(name); !bytes.Equal(got, want) {
			t.Errorf("%s is stale: run `go generate ./node/internal/admin`", name)
		}
	}
	sent := 0
	embedded, _ := filepath.Glob("dist/*")
	for _, name := range embedded {
		content, ok := files[filepath.ToSlash(name)]
		if !ok {
			t.Errorf("%s is not generated, but would be served: remove it", name)
		}
		if _, ok := files[filepath.ToSlash(name)+".br"]; !ok { // otherwise a browser gets the compressed file
			sent += len(content)
		}
	}
	if t.Logf("%d bytes compressed", sent); sent > maxPage {
		t.Errorf("the page has %d bytes compressed, more than %d", sent, maxPage)
	}
}

func TestSourceHasNoImportCycles(t *testing.T) {
	imports := map[string][]string{}
	files, _ := filepath.Glob("src/*.ts*")
	for _, file := range files {
		source, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		module := strings.TrimSuffix(filepath.Base(file), filepath.Ext(file))
		for _, m := range regexp.MustCompile(`from "\./(\w+)"`).FindAllStringSubmatch(string(source), -1) {
			imports[module] = append(imports[module], m[1])
		}
	}
	var visit func(path []string, module string)
	visit = func(path []string, module string) {
		if slices.Contains(path, module) {
			t.Fatalf("import cycle: %s", append(path, module))
		}
		for _, next := range imports[module] {
			visit(append(path, module), next)
		}
		delete(imports, module) // no cycle leads through it
	}
	visit(nil, "app")
}
