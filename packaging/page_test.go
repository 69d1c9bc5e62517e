package packaging_test

import (
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
)

// installPages returns the pages and sections on installing as one text. Their headings with code are unique.
func installPages(t *testing.T) string {
	t.Helper()
	return strings.Join([]string{
		readPage(t, "install.md"),
		readPage(t, "containers.md"),
		readSection(t, "availability.md", "Behind a load balancer"),
		readSection(t, "web-and-api.md", "The web page behind a reverse proxy"),
	}, "\n")
}

func readPage(t *testing.T, name string) string {
	t.Helper()
	page, err := os.ReadFile("../docs/" + name)
	if err != nil {
		t.Fatal(err)
	}
	return string(page)
}

// readSection returns a section of the second level, with its heading and its subsections.
func readSection(t *testing.T, name, heading string) string {
	t.Helper()
	line := "## " + heading + "\n"
	_, rest, found := strings.Cut(readPage(t, name), "\n"+line)
	if !found {
		t.Fatalf("%s has no heading %q", name, heading)
	}
	section, _, _ := strings.Cut(rest, "\n## ")
	return line + section
}

// pageBlocks returns the code blocks under a heading of the pages on installing, up to the next heading of any level.
// The tests run these blocks as they stand, so a page cannot differ from what was tested.
func pageBlocks(t *testing.T, heading string) []string {
	t.Helper()
	blocks := codeBlocks(installPages(t))[heading]
	if len(blocks) == 0 {
		t.Fatalf("no page has code under the heading %q", heading)
	}
	return blocks
}

// codeBlocks maps each heading of a Markdown page to its indented code blocks, without the indentation.
func codeBlocks(page string) map[string][]string {
	blocks := make(map[string][]string)
	var heading string
	for paragraph := range strings.SplitSeq(page, "\n\n") {
		switch {
		case strings.HasPrefix(paragraph, "#"):
			heading = strings.TrimSpace(strings.TrimLeft(paragraph, "#"))
		case strings.HasPrefix(paragraph, "    "):
			block := strings.ReplaceAll("\n"+paragraph, "\n    ", "\n")
			blocks[heading] = append(blocks[heading], strings.TrimSpace(block))
		}
	}
	return blocks
}

func TestCodeBlocks(t *testing.T) {
	blocks := codeBlocks("# One\n\nText.\n\n    a \\\n        b\n    c\n\n* item\n  more\n\n    d\n\n## Two\n\n    e\n")
	if want := []string{"a \\\n    b\nc", "d"}; !slices.Equal(blocks["One"], want) {
		t.Errorf("blocks of One = %q, want %q", blocks["One"], want)
	}
	if got := pageBlocks(t, "Start an autoscaling group"); !strings.HasPrefix(got[0], "gatemesh up ") {
		t.Errorf("blocks = %q, want the command that starts a gateway", got)
	}
}

// TestPageIsTested fails if a section of the pages on installing has code, and no test names the section's heading.
func TestPageIsTested(t *testing.T) {
	pages := installPages(t)
	if strings.Contains(pages, "```") {
		t.Error("a page has fenced code, which the tests do not read: indent it")
	}
	var tests strings.Builder
	for _, pattern := range []string{"*_test.go", "*/*_test.go", "../node/lab/*_test.go"} {
		files, _ := filepath.Glob(pattern) // fails only for a bad pattern
		for _, file := range files {
			code, err := os.ReadFile(file)
			if err != nil {
				t.Fatal(err)
			}
			if file != "page_test.go" {
				tests.Write(code)
			}
		}
	}
	for heading := range codeBlocks(pages) {
		if !strings.Contains(tests.String(), strconv.Quote(heading)) {
			t.Errorf("no test reads the code under the heading %q; see pageBlocks", heading)
		}
	}
}
