package lab_test

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
)

const tutorialDir = "../../docs/tutorials"

// A tutorialStep is a command of a tutorial, or a paragraph of text.
//
// Commands are in "console" blocks, as "MACHINE$ COMMAND", and are followed by lines of their output. A command that
// ends with "# keeps running" stays in the foreground, and one that ends with "# fails" must exit with an error.
type tutorialStep struct {
	line     int
	text     string // the paragraph, on one line; empty for a command
	machines string // a pattern for path.Match
	command  string
	output   []string
}

var tutorialPrompt = regexp.MustCompile(`^([a-z0-9*-]+)\$ (.+)$`)

// parseTutorial returns the steps of a page. It refuses code that the test would not run.
func parseTutorial(page string) (steps []tutorialStep, err error) {
	inBlock, inStep := false, false
	for i, line := range strings.Split(page, "\n") {
		prompt := tutorialPrompt.FindStringSubmatch(line)
		switch {
		case !inBlock && line == "```console", inBlock && line == "```":
			inBlock = !inBlock
			inStep = false
		case inBlock && prompt != nil:
			steps = append(steps, tutorialStep{line: i + 1, machines: prompt[1], command: prompt[2]})
			inStep = true
		case inBlock && inStep:
			last := &steps[len(steps)-1]
			last.output = append(last.output, line)
		case inBlock, strings.HasPrefix(line, "```"), strings.HasPrefix(line, "    "):
			return nil, fmt.Errorf("line %d: code must be in a console block, and begin with a prompt", i+1)
		case line == "":
			inStep = false
		case inStep:
			steps[len(steps)-1].text += " " + line
		default:
			steps = append(steps, tutorialStep{line: i + 1, text: line})
			inStep = true
		}
	}
	return steps, nil
}

// missingLine returns the first line of want that output lacks, or "". The lines must be in order, but output may have
// further lines. Spacing is ignored, "…" matches any text, and a duration matches any duration.
func missingLine(output string, want []string) string {
	duration := regexp.MustCompile(`\b(\d+[hm])*\d+(\.\d+)? ?(µs|ms|s)\b`)
	normalize := func(s string) string {
		return duration.ReplaceAllString(strings.Join(strings.Fields(s), " "), "DURATION")
	}
	lines := strings.Split(output, "\n")
	for _, w := range want {
		if w == "" || w == "…" {
			continue
		}
		pattern := regexp.MustCompile("^" + strings.ReplaceAll(regexp.QuoteMeta(normalize(w)), "…", ".*") + "$")
		for found := false; !found; lines = lines[1:] {
			if len(lines) == 0 {
				return w
			}
			found = pattern.MatchString(normalize(lines[0]))
		}
	}
	return ""
}

func readTutorial(t *testing.T, name string) []tutorialStep {
	t.Helper()
	page, err := os.ReadFile(filepath.Join(tutorialDir, name))
	if err != nil {
		t.Fatal(err)
	}
	steps, err := parseTutorial(string(page))
	if err != nil {
		t.Fatalf("%s: %v", name, err)
	}
	return steps
}

func TestParseTutorial(t *testing.T) {
	got, err := parseTutorial("One\ntwo.\n\n```console\ngw1$ a\nx\n\ny\nbr*$ b\n```\nThree.\n")
	want := []tutorialStep{
		{line: 1, text: "One two."},
		{line: 5, machines: "gw1", command: "a", output: []string{"x", "", "y"}},
		{line: 9, machines: "br*", command: "b"},
		{line: 11, text: "Three."},
	}
	if err != nil {
		t.Fatalf("parseTutorial: %v", err)
	}
	if diff := cmp.Diff(want, got, cmp.AllowUnexported(tutorialStep{})); diff != "" {
		t.Errorf("parseTutorial (-want +got):\n%s", diff)
	}
	for _, page := range []string{"    indented", "```sh\nls\n```", "```console\nls\n```"} {
		if _, err := parseTutorial(page); err == nil {
			t.Errorf("%q is accepted, although its code would not run", page)
		}
	}
}

func TestMissingLine(t *testing.T) {
	const output = "NAME  STATE\r\ngw1   alive\ngw2   dead\n3 devices in 0.25 ms\n"
	for _, c := range []struct{ name, lines, want string }{
		{name: "other spacing, wildcards and another duration", lines: "NAME STATE\n…\ngw2 …\n\n3 devices in 2s"},
		{name: "another word", lines: "gw2 alive", want: "gw2 alive"},
		{name: "another order", lines: "gw2 dead\ngw1 alive", want: "gw1 alive"},
		{name: "a line twice", lines: "gw1 alive\ngw1 alive", want: "gw1 alive"},
		{name: "another number", lines: "4 devices in 0.25 ms", want: "4 devices in 0.25 ms"},
		{name: "a part of a line", lines: "3 devices", want: "3 devices"},
	} {
		t.Run(c.name, func(t *testing.T) {
			if got := missingLine(output, strings.Split(c.lines, "\n")); got != c.want {
				t.Errorf("missingLine(%q) = %q, want %q", c.lines, got, c.want)
			}
		})
	}
}

// TestTutorialsAreRun fails if a tutorial has no lab test, or has code that its test would skip.
func TestTutorialsAreRun(t *testing.T) {
	tests, err := os.ReadFile("tutorial_linux_test.go")
	if err != nil {
		t.Fatal(err)
	}
	pages, _ := filepath.Glob(tutorialDir + "/*.md") // fails only for a bad pattern
	if len(pages) == 0 {
		t.Fatalf("%s has no tutorial", tutorialDir)
	}
	for _, page := range pages {
		name := filepath.Base(page)
		readTutorial(t, name)
		if !strings.Contains(string(tests), fmt.Sprintf("follow(%q", name)) {
			t.Errorf("no lab test follows %s", name)
		}
	}
}
