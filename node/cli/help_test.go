package cli

import (
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/urfave/cli/v2"
)

var update = flag.Bool("update", false, "write docs/reference/commands.md")

// TestCommandsPage fails if docs/reference/commands.md is not what the program prints. To update the page:
//
//	go test ./node/cli -run TestCommandsPage -update
func TestCommandsPage(t *testing.T) {
	const path = "../../docs/reference/commands.md"
	want := commandsPage(newApp(io.Discard, io.Discard))
	if *update {
		if err := os.WriteFile(path, []byte(want), 0o644); err != nil {
			t.Fatal(err)
		}
		return
	}
	is, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	if strings.ReplaceAll(string(is), "\r\n", "\n") != want {
		t.Error("docs/reference/commands.md is stale; run: go test ./node/cli -run TestCommandsPage -update")
	}
}

func TestFirstHelpFitsAScreen(t *testing.T) {
	if n := strings.Count(helpText(newApp(io.Discard, io.Discard), nil), "\n"); n > 40 {
		t.Errorf("the help has %d lines, want at most 40; put a rare command under its noun", n)
	}
}

func TestEachCommandHasOneName(t *testing.T) {
	for todo := newApp(io.Discard, io.Discard).Commands; len(todo) > 0; todo = todo[1:] {
		c := todo[0]
		if len(c.Aliases) > 0 {
			t.Errorf("%s (%s) has the aliases %q; add them to synonyms instead", c.Name, c.Usage, c.Aliases)
		}
		todo = append(todo, c.Subcommands...)
	}
}

func TestCompletions(t *testing.T) {
	for typed, want := range map[string]string{
		"":                     "device",
		"--socket x device":    "add",
		"device add phone":     "--qr",
		"service install --nx": "--join",
		"version --":           "--json", // package cli would run the command after "--"
	} {
		var out strings.Builder
		status := Main(strings.Fields("gatemesh "+typed+" "+completionFlag), &out, &out)
		if status != exitOK {
			t.Errorf("the completion of %q exits with %d, want %d", typed, status, exitOK)
		}
		if words := strings.Split(out.String(), "\n"); !slices.Contains(words, want) {
			t.Errorf("the completions of %q are %q, want %q among them", typed, words, want)
		}
	}
}

func TestCompletionPrintsThePackagedScripts(t *testing.T) {
	for _, shell := range []string{"bash", "fish", "zsh"} {
		want, err := os.ReadFile("../../packaging/completions/gatemesh." + shell)
		if err != nil {
			t.Fatal(err)
		}
		var out strings.Builder
		if status := Main([]string{"gatemesh", "completion", shell}, &out, &out); status != exitOK {
			t.Errorf("`completion %s` exits with %d, want %d", shell, status, exitOK)
		}
		if out.String() != string(want) {
			t.Errorf("`completion %s` prints\n%s\nwant the packaged script", shell, &out)
		}
	}
	if status := Main([]string{"gatemesh", "completion", "csh"}, io.Discard, io.Discard); status != exitUsage {
		t.Errorf("`completion csh` exits with %d, want %d", status, exitUsage)
	}
}

func TestErrorsAsJSON(t *testing.T) {
	for _, c := range []struct {
		name   string
		line   string
		code   string // "": the error is text
		status int
	}{
		{name: "flag", line: "device list --json", code: "unavailable", status: exitError},
		{name: "flag is true", line: "device list --json=true", code: "unavailable", status: exitError},
		{name: "flag is false", line: "device list --json=false", status: exitError},
		{name: "value of another flag", line: "device list --gateway --json", status: exitError},
		{name: "argument", line: "version -- --json", status: exitUsage},
		{name: "unknown command", line: "device lisst --json", code: "invalid", status: exitUsage},
		{name: "control characters", line: "device list --no\x7f\u009b\U000e0001 --json", code: "invalid", status: exitUsage},
		{name: "token as an argument", line: "version gma1-secret --json", code: "invalid", status: exitUsage},
	} {
		t.Run(c.name, func(t *testing.T) {
			var stdout, stderr strings.Builder
			if status := Main(strings.Fields("gatemesh --socket missing.sock "+c.line), &stdout, &stderr); status != c.status {
				t.Errorf("%q exits with %d, want %d", c.line, status, c.status)
			}
			if stdout.Len() > 0 {
				t.Errorf("%q prints %q to stdout, want nothing", c.line, &stdout)
			}
			if strings.Contains(stderr.String(), "secret") {
				t.Errorf("%q prints %q, want no secret", c.line, &stderr)
			}
			var e struct{ Detail, Code, Hint string }
			isJSON := json.Unmarshal([]byte(stderr.String()), &e) == nil && e.Detail != "" && e.Hint != ""
			if want := c.code != ""; isJSON != want {
				t.Errorf("%q prints %q, want JSON with a detail and a hint: %v", c.line, &stderr, want)
			}
			if e.Code != c.code {
				t.Errorf("%q prints the code %q, want %q", c.line, e.Code, c.code)
			}
		})
	}
}

func commandsPage(app *cli.App) string {
	var b strings.Builder
	b.WriteString("# Commands\n\n" +
		"What `gatemesh COMMAND --help` prints, for every command. This page is generated: see `TestCommandsPage`.\n" +
		"Commands that list something print JSON with `--json`. The exit status is 0, 1 after an error, 2 after a mistake in\n" +
		"the command line. Errors are one line on stderr, followed by a hint where there is one.\n" +
		"With `--json`, that line is an object with `detail`, and with `code` and `hint` if they are known.\n\n" +
		"A flag that takes a list may be repeated, and its items add up. Write a list without a space after its commas.\n" +
		"Any other flag is refused if it is given two values. For `up` and `connect` the last value counts instead,\n" +
		"except that `--virtual-address` and `--forward` add up.\n")
	writeHelp(&b, app, nil)
	for _, c := range app.Commands {
		fmt.Fprintf(&b, "\n## %s\n", c.Name)
		writeHelp(&b, app, []*cli.Command{c})
		writeSubcommands(&b, app, []*cli.Command{c})
	}
	return b.String()
}

func writeSubcommands(b *strings.Builder, app *cli.App, parents []*cli.Command) {
	for _, c := range shown(parents[len(parents)-1].Subcommands) {
		path := append(slices.Clip(parents), c)
		fmt.Fprintf(b, "\n### %s\n", strings.TrimPrefix(name(path), programName+" "))
		writeHelp(b, app, path)
		writeSubcommands(b, app, path)
	}
}

func writeHelp(b *strings.Builder, app *cli.App, path []*cli.Command) {
	fmt.Fprintf(b, "\n```text\n%s```\n", helpText(app, path))
}
