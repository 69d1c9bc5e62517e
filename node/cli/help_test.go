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
		if status != exitOK || !slices.Contains(strings.Split(out.String(), "\n"), want) {
			t.Errorf("after %q: status %d, want %q in:\n%s", typed, status, want, &out)
		}
	}
}

func TestCompletionPrintsThePackagedScripts(t *testing.T) {
	for _, shell := range []string{"bash", "fish", "zsh"} {
		want, err := os.ReadFile("../../packaging/completions/gatemesh." + shell)
		var out strings.Builder
		status := Main([]string{"gatemesh", "completion", shell}, &out, &out)
		if err != nil || status != exitOK || out.String() != string(want) {
			t.Errorf("%s: status %d, %v:\n%s", shell, status, err, &out)
		}
	}
	if status := Main([]string{"gatemesh", "completion", "csh"}, io.Discard, io.Discard); status != exitUsage {
		t.Errorf("an unknown shell: status %d", status)
	}
}

func TestErrorsAsJSON(t *testing.T) {
	for _, c := range []struct {
		line, code string // without a code, the error is text
		status     int
	}{
		{"device list --json", "unavailable", exitError},
		{"device list --json=true", "unavailable", exitError},
		{"device list --json=false", "", exitError},
		{"device list --gateway --json", "", exitError},
		{"version -- --json", "", exitUsage},
		{"device lisst --json", "invalid", exitUsage},
		{"device list --no\x7f\u009b\U000e0001 --json", "invalid", exitUsage},
		{"version gma1-secret --json", "invalid", exitUsage},
	} {
		var stdout, stderr strings.Builder
		status := Main(strings.Fields("gatemesh --socket missing.sock "+c.line), &stdout, &stderr)
		var e struct{ Detail, Code, Hint string }
		isJSON := json.Unmarshal([]byte(stderr.String()), &e) == nil && e.Detail != "" && e.Hint != ""
		leaks := strings.Contains(stderr.String(), "secret")
		if status != c.status || isJSON != (c.code != "") || e.Code != c.code || stdout.Len() > 0 || leaks {
			t.Errorf("%q: status %d, stdout %q, stderr %s", c.line, status, &stdout, &stderr)
		}
	}
}

func commandsPage(app *cli.App) string {
	var b strings.Builder
	b.WriteString("# Commands\n\n" +
		"What `gatemesh COMMAND --help` prints, for every command. This page is generated: see `TestCommandsPage`.\n" +
		"Commands that list something print JSON with `--json`. The exit status is 0, 1 after an error, 2 after a mistake in\n" +
		"the command line. Errors are one line on stderr, followed by a hint where there is one.\n" +
		"With `--json`, that line is an object with `detail`, and with `code` and `hint` if they are known.\n")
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
