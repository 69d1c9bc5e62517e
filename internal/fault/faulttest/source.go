// Package faulttest finds the texts in the program's source that may be hints, for tests that cover all hints.
package faulttest

import (
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"
)

// notAdvising matches the directories whose texts are not advice: tests, their helpers, and what passes flags to other programs.
var notAdvising = regexp.MustCompile(`test$|^(testdata|testenv|installer|packaging)$|^\.\w`)

// SourceTexts returns the string expressions of several words in the Go files below dir, by their position.
// In a concatenation, each operand that is not a literal becomes "%s".
func SourceTexts(t *testing.T, dir string) map[token.Position]string {
	t.Helper()
	texts := map[token.Position]string{}
	files := token.NewFileSet()
	err := filepath.WalkDir(dir, func(path string, d fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		if d.IsDir() && path != dir {
			_, err := os.Stat(filepath.Join(path, "go.mod"))
			if isModule := err == nil; isModule || notAdvising.MatchString(d.Name()) {
				return filepath.SkipDir
			}
		}
		if !strings.HasSuffix(path, ".go") || strings.HasSuffix(path, "_test.go") {
			return nil
		}
		file, err := parser.ParseFile(files, path, nil, parser.SkipObjectResolution)
		if err != nil {
			return err
		}
		ast.Inspect(file, func(n ast.Node) bool {
			text := textOf(n)
			if !strings.Contains(text, " ") {
				return true
			}
			texts[files.Position(n.Pos())] = text
			return false
		})
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	return texts
}

// textOf returns the value of a string literal or of a concatenation. Any other operand becomes "%s".
func textOf(n ast.Node) string {
	switch n := n.(type) {
	case *ast.BasicLit:
		text, _ := strconv.Unquote(n.Value) // empty for a number
		return text
	case *ast.BinaryExpr:
		if n.Op == token.ADD {
			return textOf(n.X) + textOf(n.Y)
		}
	}
	return "%s"
}
