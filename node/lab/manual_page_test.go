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
	guidePrompt  = regexp.MustCompile(`^    (\w*)\$ (.+)$`)
	guideCommand = regexp.MustCompile(`^    ((gatemesh|sudo|export|wakeonlan|\(umask) .+)$`)
)

// parseGuide returns the commands in the indented blocks and the `text` blocks of a guide, without their output.
// They run on gw1 unless a prompt names another machine. After a prompt, a block's lines without a prompt are output.
func parseGuide(page string) (steps []tutorialStep) {
	inOutput := false
	inText := false
	for i, line := range strings.Split(page, "\n") {
		if language, isFence := strings.CutPrefix(line, "```"); isFence {
			inText = language == "text"
		} else if inText {
			line = "    " + line
		}
		prompt := guidePrompt.FindStringSubmatch(line)
		command := guideCommand.FindStringSubmatch(line)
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

// A guide is a part of a page in docs, whose commands a reader runs in order.
type guide struct {
	page  string
	from  string // its first heading; "": it begins with the page
	until string // the first heading of the next guide; "": it ends with the page
}

var (
	productionGuide  = guide{page: "production.md"}
	rulesGuide       = guide{page: "rules.md"}
	configFileGuide  = guide{page: "config-file.md"}
	networksGuide    = guide{page: "networks.md", until: portForwardGuide.from}
	portForwardGuide = guide{page: "networks.md", from: "Forward a port to a device"}
	branchesGuide    = guide{page: "branches.md", until: routersGuide.from}
	routersGuide     = guide{page: "branches.md", from: "Give a branch a second router"}
	dnsGuide         = guide{page: "dns.md", until: recordsGuide.from}
	recordsGuide     = guide{page: "dns.md", from: "Add your own DNS records", until: domainsGuide.from}
	domainsGuide     = guide{page: "dns.md", from: "Name a network by domains"}
)

// read returns the guide's text. Empty lines stand for the text above it, so that line numbers are those of the page.
func (g guide) read(t *testing.T) string {
	t.Helper()
	page, err := os.ReadFile(filepath.Join("../../docs", g.page))
	if err != nil {
		t.Fatal(err)
	}
	text := string(page)
	offset := func(heading string) int {
		i := strings.Index(text, "\n## "+heading+"\n")
		if i < 0 {
			t.Fatalf("%s has no heading %q", g.page, heading)
		}
		return i
	}
	if g.until != "" {
		text = text[:offset(g.until)]
	}
	if g.from != "" {
		start := offset(g.from)
		text = strings.Repeat("\n", strings.Count(text[:start], "\n")) + text[start:]
	}
	return text
}

func TestParseGuide(t *testing.T) {
	got := parseGuide("    gw2$ a\n\n    gatemesh prints\n    $ b\nText.\n\n    gatemesh c\n    server=x\n" +
		"```text\n$ d\ngatemesh prints\n```\n\n    gatemesh e\n")
	want := []tutorialStep{
		{line: 1, machines: "gw2", command: "a"},
		{line: 4, machines: "gw1", command: "b"},
		{line: 7, machines: "gw1", command: "gatemesh c"},
		{line: 10, machines: "gw1", command: "d"},
		{line: 14, machines: "gw1", command: "gatemesh e"},
	}
	if !reflect.DeepEqual(got, want) {
		t.Errorf("parseGuide = %+v, want %+v", got, want)
	}
}

func TestGuidesHaveCommands(t *testing.T) {
	for _, g := range []guide{
		productionGuide, rulesGuide, configFileGuide, networksGuide, portForwardGuide,
		branchesGuide, routersGuide, dnsGuide, recordsGuide, domainsGuide,
	} {
		if len(parseGuide(g.read(t))) == 0 {
			t.Errorf("parseGuide finds no command in %+v", g)
		}
	}
}
