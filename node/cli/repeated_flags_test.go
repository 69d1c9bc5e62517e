package cli

import (
	"fmt"
	"io"
	"slices"
	"strings"
	"testing"

	"github.com/urfave/cli/v2"
	"pgregory.net/rapid"

	"gatemesh/internal/testenv/seeded"
)

func TestRepeatedFlags(t *testing.T) {
	app := newApp(io.Discard, io.Discard)
	for in, want := range map[string]string{
		"alert receiver add m --to anna --to=bob":         "alert receiver add --to anna --to=anna,bob m",
		"network add n --via a --via b --via c":           "network add --via a --via a,b --via a,b,c n",
		"device add --tag a --tag b d":                    "device add --tag a --tag b d",
		"device add --tag a, --qr d":                      "device add --tag a, --qr d",
		"directory ldap --group user:a, --group admin:b":  "directory ldap --group user:a, --group admin:b",
		"status --json --socket S --json --socket S":      "--socket S --socket S status --json --json",
		"up --name a --name b --join a --join b":          "up --name a --name b --join a --join b",
		"connect --state a status --state b":              "connect --state a status --state b",
		"rule allow --from a --to b --to c":               "rule allow --from a --to b --to c",
		"rule test --from a --to b --to c":                "--to is given more than once, but takes only one value",
		"rule expect --note a allow --note b":             "--note is given more than once, but takes only one value",
		"--socket S status --socket T":                    "--socket is given more than once, but takes only one value",
		"device remove d --dry-run --dry-run=false":       "--dry-run is given more than once, but takes only one value",
		"device add d --dns none --dns 10.0.0.53":         "--dns is given both with items and as none or empty",
		"device add till --tag shop, kiosk":               "the value of --tag ends with a comma; write the list without spaces, as in --tag a,b",
		"device remove till-* --except=till-1, warehouse": "the value of --except ends with a comma; write the list without spaces, as in --except a,b",
	} {
		l := parse(app, strings.Fields("g "+in))
		got := strings.Join(l.args[1:], " ")
		if l.err != nil {
			got = l.err.Error()
		}
		if got != want {
			t.Errorf("%s\n  became %s\n  want   %s", in, got, want)
		}
	}
}

// commandFlag is a flag with the path of its command.
type commandFlag struct {
	path []*cli.Command
	flag cli.Flag
}

// flagsWithValues returns the flags that take a value, of all commands that have an action.
func flagsWithValues(path, commands []*cli.Command) (all []commandFlag) {
	for _, c := range commands {
		path := append(slices.Clone(path), c)
		for _, f := range c.Flags {
			if c.Action != nil && takesValue(f) {
				all = append(all, commandFlag{path, f})
			}
		}
		all = append(all, flagsWithValues(path, c.Subcommands)...)
	}
	return all
}

// A flag whose help speaks of commas adds up.
func TestListsAreNamedAsLists(t *testing.T) {
	for _, f := range flagsWithValues(nil, newApp(io.Discard, io.Discard).Commands) {
		if usage := f.flag.(cli.DocGenerationFlag).GetUsage(); strings.Contains(usage, "by commas") && !takesList(f.flag) {
			t.Errorf("%s --%s is a list, but its value has no name from listValues", name(f.path), f.flag.Names()[0])
		}
	}
}

// Any flag of any command is typed up to three times. The command gets every value, or the command line is refused.
func TestNoTypedValueIsLost(t *testing.T) {
	all := slices.DeleteFunc(flagsWithValues(nil, newApp(io.Discard, io.Discard).Commands), func(f commandFlag) bool {
		_, isText := f.flag.(*cli.StringFlag)
		return !isText && !takesList(f.flag)
	})
	seeded.Check(t, func(t *rapid.T) {
		f := all[rapid.IntRange(0, len(all)-1).Draw(t, "flag")]
		flag := f.flag.Names()[0]
		values := rapid.SliceOfNDistinct(rapid.StringMatching(`[a-z=:-]{1,3}`), 1, 3, rapid.ID).Draw(t, "values")
		args := strings.Fields(name(f.path))
		for _, value := range values {
			if rapid.Bool().Draw(t, "with =") {
				args = append(args, "--"+flag+"="+value)
			} else {
				args = append(args, "--"+flag, value)
			}
			if f.path[len(f.path)-1].ArgsUsage != "" && rapid.Bool().Draw(t, "argument") {
				args = append(args, "word")
			}
		}

		want := strings.Join(values, ",")
		if lastValueWins(f.path) && !collectsValues(f.flag) {
			want = values[len(values)-1]
		} else if len(values) > 1 && !takesList(f.flag) {
			want = fmt.Sprintf("--%s is given more than once, but takes only one value", flag)
		}
		if got := valueSeen(args, flag); got != want {
			t.Errorf("%q gives %q, want %q", args, got, want)
		}
	})
}

// valueSeen returns the value of a flag as the command's action reads it, or else the error.
func valueSeen(args []string, flag string) (value string) {
	app := newApp(io.Discard, io.Discard)
	l := parse(app, args)
	if l.err != nil {
		return l.err.Error()
	}
	l.path[len(l.path)-1].Action = func(c *cli.Context) error {
		value = c.String(flag)
		if list, ok := c.Value(flag).(cli.StringSlice); ok {
			value = strings.Join(list.Value(), ",")
		}
		return nil
	}
	if err := app.Run(l.args); err != nil {
		return err.Error()
	}
	return value
}

// A space after a comma never turns an item of a list into an argument.
func TestListWithSpaceIsRefused(t *testing.T) {
	app := newApp(io.Discard, io.Discard)
	for _, f := range flagsWithValues(nil, app.Commands) {
		args := append(strings.Fields(name(f.path)), "--"+f.flag.Names()[0], "shop,", "kiosk")
		if l := parse(app, args); takesList(f.flag) && l.err == nil {
			t.Errorf("%q is accepted, with the arguments %q", args, l.words)
		}
	}
}
