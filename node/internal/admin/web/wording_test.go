package main

import (
	"go/ast"
	"go/parser"
	"go/token"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"gatemesh/cluster"
)

// commandLineFlags are flags of things that the page cannot do, besides the flags of `gatemesh up`. The page replaces --force by
// a button.
var commandLineFlags = []string{"--force", "--merge", "--remove", "--address", "--no-nat"}

// TestPageRewordsHints fails if a message that the page may show has a command or flag that src/wording.ts does not know.
func TestPageRewordsHints(t *testing.T) {
	wording, upFlags := readFile(t, "src/wording.ts"), readFile(t, "../../../config.go")
	_, table, _ := strings.Cut(wording, "const flags")
	table, _, _ = strings.Cut(table, "\n]\n")
	phrases := regexp.MustCompile(`\["(.*?)", `).FindAllStringSubmatch(table, -1)
	code := regexp.MustCompile("`[^`]*`")
	command, flag := regexp.MustCompile("`gatemesh ([a-z-]+)"), regexp.MustCompile(`--[a-z][a-z0-9-]*`)
	for _, dir := range []string{
		"../../../../cluster", "../../service", "../../session", "../../access", "../../directory", "../../monitor/alert", "../../monitor/alert/notify",
		"../../monitor/doctor", "../../monitor/verdict", "../../problem", "../../devicefile", "../../rules",
	} {
		for _, text := range messagesIn(t, dir) {
			for _, m := range command.FindAllStringSubmatch(text, -1) {
				if !strings.Contains(wording, `["`+m[1]+`", `) {
					t.Errorf("add the command %q to wording.ts: %s", m[1], text)
				}
			}
			rest := text
			if strings.Count(text, "`")%2 == 1 { // the start of the command is in a variable
				rest = "`" + text
			}
			rest = code.ReplaceAllString(rest, "")
			for _, m := range phrases {
				rest = strings.ReplaceAll(rest, m[1], "")
			}
			for _, f := range flag.FindAllString(rest, -1) {
				if !slices.Contains(commandLineFlags, f) && !strings.Contains(upFlags, `add("`+f[2:]+`"`) {
					t.Errorf("add words for %s to wording.ts: %s", f, text)
				}
			}
		}
	}
}

// TestEverySettingHasAForm fails if the page would show a cluster setting under its internal name.
func TestEverySettingHasAForm(t *testing.T) {
	forms := readFile(t, "src/setting_forms.ts")
	for _, s := range cluster.AdminSettings {
		if !regexp.MustCompile(`(?m)^    "?` + s.Name + `"?: \{`).MatchString(forms) {
			t.Errorf("add the setting %s to setting_forms.ts", s.Name)
		}
	}
}

func readFile(t *testing.T, name string) string {
	t.Helper()
	content, err := os.ReadFile(name)
	if err != nil {
		t.Fatal(err)
	}
	return string(content)
}

// messagesIn returns the strings in a package's source. The operands of a concatenation are joined.
func messagesIn(t *testing.T, dir string) (all []string) {
	t.Helper()
	names, _ := filepath.Glob(dir + "/*.go")
	for _, name := range names {
		if strings.HasSuffix(name, "_test.go") {
			continue
		}
		file, err := parser.ParseFile(token.NewFileSet(), name, nil, parser.SkipObjectResolution)
		if err != nil {
			t.Fatal(err)
		}
		ast.Inspect(file, func(n ast.Node) bool {
			text := stringOf(n)
			if text != "" {
				all = append(all, text)
			}
			return text == ""
		})
	}
	if len(all) == 0 {
		t.Fatalf("%s has no messages", dir)
	}
	return all
}

// stringOf returns the literal parts of a string expression.
func stringOf(n ast.Node) (text string) {
	switch n := n.(type) {
	case *ast.BasicLit:
		text, _ = strconv.Unquote(n.Value) // empty for a number
	case *ast.BinaryExpr:
		if n.Op == token.ADD {
			text = stringOf(n.X) + stringOf(n.Y)
		}
	}
	return text
}
