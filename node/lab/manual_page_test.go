package lab_test

import (
	"cmp"
	"os"
	"path/filepath"
	"reflect"
	"regexp"
	"strings"
	"testing"
)

var (
	howToPrompt  = regexp.MustCompile(`^    (\w*)\$ (.+)$`)
	howToCommand = regexp.MustCompile(`^    ((gatemesh|sudo|export|wakeonlan|\(umask) .+)$`)
)

// parseHowTo returns the commands in the indented blocks and the `text` blocks of a how-to page, without their output.
// They run on gw1 unless a prompt names another machine. After a prompt, a block's lines without a prompt are output.
func parseHowTo(page string) (steps []tutorialStep) {
	inOutput := false
	inText := false
	for i, line := range strings.Split(page, "\n") {
		if language, isFence := strings.CutPrefix(line, "```"); isFence {
			inText = language == "text"
		} else if inText {
			line = "    " + line
		}
		prompt := howToPrompt.FindStringSubmatch(line)
		command := howToCommand.FindStringSubmatch(line)
		switch {
		case prompt != nil:
			steps = append(steps, tutorialStep{line: i + 1, machines: cmp.Or(prompt[1], "gw1"), command: prompt[2]})
			inOutput = true
		case command != nil && !inOutput:
			steps = append(steps, tutorialStep{line: i + 1, machines: "gw1", command: command[1]})
		case line != "" && !strings.HasPrefix(line, "    "):
			inOutput = false
		}
	}
	return steps
}

func readHowTo(t *testing.T, name string) string {
	t.Helper()
	page, err := os.ReadFile(filepath.Join("../../docs/how-to", name))
	if err != nil {
		t.Fatal(err)
	}
	return string(page)
}

func TestParseHowTo(t *testing.T) {
	got := parseHowTo("    gw2$ a\n\n    gatemesh prints\n    $ b\nText.\n\n    gatemesh c\n    server=x\n" +
		"```text\n$ d\ngatemesh prints\n```\n\n    gatemesh e\n")
	want := []tutorialStep{
		{line: 1, machines: "gw2", command: "a"},
		{line: 4, machines: "gw1", command: "b"},
		{line: 7, machines: "gw1", command: "gatemesh c"},
		{line: 10, machines: "gw1", command: "d"},
		{line: 14, machines: "gw1", command: "gatemesh e"},
	}
	if !reflect.DeepEqual(got, want) {
		t.Errorf("parseHowTo = %+v, want %+v", got, want)
	}
	if len(parseHowTo(readHowTo(t, "production.md"))) == 0 {
		t.Error("parseHowTo finds no command in production.md")
	}
}
