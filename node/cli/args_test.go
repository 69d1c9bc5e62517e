package cli

import (
	"io"
	"strings"
	"testing"

	"github.com/urfave/cli/v2"
)

// Flags may stand anywhere on the command line. parse moves each flag to the place where package cli expects the flag.
func TestParse(t *testing.T) {
	app := newApp(io.Discard, io.Discard)
	for in, want := range map[string]string{
		"g":                                             "g",
		"g status --json":                               "g status --json",
		"g device add phone --qr":                       "g device add --qr phone",
		"g device add --qr phone":                       "g device add --qr phone",
		"g --socket S device show phone --json":         "g --socket S device show --json phone",
		"g --socket=S device list":                      "g --socket=S device list",
		"g device list --socket S --json":               "g --socket S device list --json",
		"g device add cam --public-key K --qr":          "g device add --public-key K --qr cam",
		"g device add cam --public-key=K":               "g device add --public-key=K cam",
		"g device rename a b":                           "g device rename a b",
		"g device rename -- -a --qr":                    "g device rename -- -a --qr",
		"g device add a --allowed-ips 10.0.0.0/8 -- -b": "g device add --allowed-ips 10.0.0.0/8 -- a -b",
		"g nonsense x --json":                           "g --json nonsense x",
		"g up --key K surplus":                          "g up --key K surplus",
		"g device add x --public-key":                   "g device add --public-key x",
		"g connect a.conf --state D":                    "g connect --state D a.conf",
		"g connect --state D status --json":             "g connect --state D status --json",
		"g --version --json":                            "g version --json",
	} {
		if got := strings.Join(parse(app, strings.Fields(in)).args, " "); got != want {
			t.Errorf("%s\n  became %s\n  want   %s", in, got, want)
		}
	}
}

// Each row has the command whose help is asked for, or "" if the word "help" is an argument.
func TestParseHelp(t *testing.T) {
	app := newApp(io.Discard, io.Discard)
	for in, want := range map[string]string{
		"g --help":                       "gatemesh",
		"g help":                         "gatemesh",
		"g -h device":                    "gatemesh device",
		"g help device add":              "gatemesh device add",
		"g device help add":              "gatemesh device add",
		"g device add help --help":       "gatemesh device add",
		"g gateway set NAME --help":      "gatemesh gateway set",
		"g gateway set --name a b -h":    "gatemesh gateway set",
		"g key rotate cluster --help":    "gatemesh key rotate",
		"g gateway set x --name --help":  "",
		"g device add help":              "",
		"g device rename -- help --help": "",
	} {
		got := ""
		if l := parse(app, strings.Fields(in)); l.help {
			got = name(l.path)
		}
		if got != want {
			t.Errorf("%s: help of %q, want %q", in, got, want)
		}
	}
}

func TestMistakesGetTwoLines(t *testing.T) {
	for in, want := range map[string]string{
		"g conflicts --watch":        "gatemesh: unknown command \"conflicts\"\nhint: did you mean `gatemesh cluster conflicts`?\n",
		"g user --password=hush add": "gatemesh: unknown flag --password\nhint: see `gatemesh user add --help`\n",
	} {
		var out strings.Builder
		if status := Main(strings.Fields(in), &out, &out); status != exitUsage || out.String() != want {
			t.Errorf("`%s` exits with %d and prints %q, want %d and %q", in, status, &out, exitUsage, want)
		}
	}
}

func TestEveryCommandIsDescribed(t *testing.T) {
	app := newApp(io.Discard, io.Discard)
	var check func(path []*cli.Command, commands []*cli.Command)
	check = func(path, commands []*cli.Command) {
		for _, c := range commands {
			path := append(path[:len(path):len(path)], c)
			if c.Usage == "" {
				t.Errorf("%s has no description", name(path))
			}
			if c.Action == nil && len(c.Subcommands) == 0 {
				t.Errorf("%s has neither an action nor subcommands", name(path))
			}
			for _, f := range c.Flags {
				d := f.(cli.DocGenerationFlag)
				if d.GetUsage() == "" {
					t.Errorf("%s: --%s has no description", name(path), f.Names()[0])
				}
				if d.TakesValue() != strings.HasPrefix(d.GetUsage(), "`") {
					t.Errorf("%s: --%s: its description does not begin with the name of its value", name(path), f.Names()[0])
				}
			}
			check(path, c.Subcommands)
		}
	}
	check(nil, app.Commands)
}

func TestEveryListCanBeWatched(t *testing.T) {
	var visit func(path, commands []*cli.Command)
	visit = func(path, commands []*cli.Command) {
		for _, c := range commands {
			if path := append(path, c); c.HasName("list") && findFlag(c.Flags, watchName) == nil {
				t.Errorf("`%s` has no --watch", name(path))
			} else {
				visit(path, c.Subcommands)
			}
		}
	}
	visit(nil, newApp(io.Discard, io.Discard).Commands)
}
