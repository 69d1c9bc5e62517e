package cli

import (
	"io"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/urfave/cli/v2"

	"gatemesh/internal/fault"
	"gatemesh/internal/fault/faulttest"
)

// foreignFlags are flags of other programs, or of other systems, that hints name outside backquotes.
var foreignFlags = []string{
	"cap-add", "sysctl", // docker run
	"service", // connect, on Windows
}

// placeInProse matches a command that is followed by its place without the square brackets, which [fault.Split] needs.
var placeInProse = regexp.MustCompile("`gatemesh [^`]*` (there|on it|(at|on) (an?|another|that|the|those|one|%s))\\b")

// Every action that a text in the program's source advises is a command or a flag of the command line.
func TestAdvisedActionsExist(t *testing.T) {
	app := newApp(io.Discard, io.Discard)
	root := &cli.Command{Subcommands: app.Commands, Flags: app.Flags}
	flags := slices.Concat(flagsBelow(root), foreignFlags, []string{"help"})
	commands := 0
	for place, text := range faulttest.SourceTexts(t, "../..") {
		// A hint is one line. The importer knows the flags of firewalls.
		ownFlags := !strings.Contains(text, "\n") && filepath.Base(filepath.Dir(place.Filename)) != "importer"
		if prose := placeInProse.FindString(text); prose != "" && !strings.Contains(text, "\n") {
			t.Errorf("%s: the place is not in square brackets: %s", place, prose)
		}
		for _, part := range fault.Split(text) {
			if ownFlags && part.Flag != "" && !slices.Contains(flags, part.Flag) {
				t.Errorf("%s: no command has the flag %s", place, part.Text)
			}
			if part.Command == nil {
				continue
			}
			commands++
			if word := unknownWord(root, part.Command); word != "" {
				t.Errorf("%s: %s has the unknown word %q", place, part.Text, word)
			}
		}
	}
	if commands == 0 {
		t.Error("found no advised command")
	}
}

// The page links only commands that exist.
func TestLinkedCommandsExist(t *testing.T) {
	source, err := os.ReadFile("../internal/admin/web/src/actions.tsx")
	if err != nil {
		t.Fatal(err)
	}
	_, table, _ := strings.Cut(string(source), "\nconst commands")
	rows := regexp.MustCompile(`(?m)^  "?([a-z][a-z -]*)"?[:,]`).FindAllStringSubmatch(table, -1)
	if len(rows) == 0 {
		t.Fatal("found no table of commands")
	}
	root := &cli.Command{Subcommands: newApp(io.Discard, io.Discard).Commands}
	for _, row := range rows {
		if word := unknownWord(root, strings.Fields(row[1])); word != "" {
			t.Errorf("%q has the unknown word %q", row[1], word)
		}
	}
}

// unknownWord returns the first word that is neither a subcommand, nor a flag of the command, nor an argument; "" if there is none.
func unknownWord(root *cli.Command, words []string) string {
	c := root
	for _, word := range words {
		if flag, ok := strings.CutPrefix(strings.TrimSuffix(word, "%s"), "--"); ok {
			if flag != "help" && !slices.Contains(flagsOf(c), flag) && !slices.Contains(flagsOf(root), flag) {
				return word
			}
		} else if sub := c.Command(word); sub != nil {
			c = sub
		} else if c.Action == nil {
			return word
		}
	}
	return ""
}

func flagsOf(c *cli.Command) (names []string) {
	for _, f := range c.Flags {
		names = append(names, f.Names()...)
	}
	return names
}

func flagsBelow(c *cli.Command) []string {
	names := flagsOf(c)
	for _, sub := range c.Subcommands {
		names = append(names, flagsBelow(sub)...)
	}
	return names
}
