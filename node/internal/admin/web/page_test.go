package main

import (
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"gatemesh/cluster/model"
)

// TestEverySettingHasAForm fails if the page would show a cluster setting under its internal name.
func TestEverySettingHasAForm(t *testing.T) {
	forms := readFile(t, "src/setting_forms.ts")
	for _, s := range model.AdminSettings {
		if !regexp.MustCompile(`(?m)^    "?` + s.Name + `"?: \{`).MatchString(forms) {
			t.Errorf("add the setting %s to setting_forms.ts", s.Name)
		}
	}
}

// maxPage bounds what a browser loads, in compressed bytes.
const maxPage = 140_000

func TestPageIsSmall(t *testing.T) {
	files, _ := filepath.Glob("dist/*")
	// Only the documentation loads its search.
	files = slices.DeleteFunc(files, func(name string) bool { return strings.Contains(name, "docs.js") })
	sent := 0
	for _, name := range files {
		if !slices.Contains(files, name+".br") { // otherwise a browser gets the compressed file
			sent += len(readFile(t, name))
		}
	}
	t.Logf("%d bytes compressed", sent)
	if sent > maxPage {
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

func readFile(t *testing.T, name string) string {
	t.Helper()
	content, err := os.ReadFile(name)
	if err != nil {
		t.Fatal(err)
	}
	return string(content)
}
