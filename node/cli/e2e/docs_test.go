package e2e

import (
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// TestDocsLinks fails if a link leads to a file or a heading that does not exist, if the index omits a page, or if the
// README is too long.
func TestDocsLinks(t *testing.T) {
	var (
		link        = regexp.MustCompile(`\]\(([^)#:]*)(?:#([^)]+))?\)`)
		heading     = regexp.MustCompile(`(?m)^#+ (.+)$`)
		punctuation = regexp.MustCompile(`[^\pL\pN _-]`)
	)
	texts, anchors := map[string]string{}, map[string][]string{}
	for _, pattern := range []string{"*.md", "docs/*.md", "docs/*/*.md"} {
		pages, _ := filepath.Glob(pattern) // fails only for a bad pattern
		for _, page := range pages {
			text, err := os.ReadFile(page)
			if err != nil {
				t.Fatal(err)
			}
			page = filepath.ToSlash(page)
			texts[page] = string(text)
			for _, m := range heading.FindAllStringSubmatch(string(text), -1) {
				anchors[page] = append(anchors[page], strings.ReplaceAll(punctuation.ReplaceAllString(strings.ToLower(m[1]), ""), " ", "-"))
			}
		}
	}
	for page, text := range texts {
		for _, m := range link.FindAllStringSubmatch(text, -1) {
			target, anchor := page, m[2]
			if m[1] != "" {
				target = path.Join(path.Dir(page), m[1])
			}
			if _, err := os.Stat(target); err != nil {
				t.Errorf("%s: link: %v", page, err)
			} else if anchor != "" && !slices.Contains(anchors[target], anchor) {
				t.Errorf("%s: %s has no heading #%s", page, target, anchor)
			}
		}
		if name, ok := strings.CutPrefix(page, "docs/"); ok && name != "README.md" && !strings.Contains(texts["docs/README.md"], "]("+name) {
			t.Errorf("docs/README.md has no link to %s", name)
		}
	}
	if n := strings.Count(texts["README.md"], "\n"); n == 0 || n >= 150 {
		t.Errorf("README.md has %d lines, want fewer than 150", n)
	}
}

// TestDocsAreShort fails if a how-to page takes more than five minutes to read, at 180 words a minute.
func TestDocsAreShort(t *testing.T) {
	const limit = 900
	pages, _ := filepath.Glob("docs/how-to/*.md") // fails only for a bad pattern
	if len(pages) == 0 {
		t.Fatal("docs/how-to has no pages")
	}
	for _, page := range pages {
		text, err := os.ReadFile(page)
		if err != nil {
			t.Fatal(err)
		}
		if n := len(strings.Fields(string(text))); n > limit {
			t.Errorf("%s has %d words, want at most %d: split the page, or move text to docs/reference or docs/design", page, n, limit)
		}
	}
}
