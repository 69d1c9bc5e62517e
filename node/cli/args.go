package cli

import (
	"slices"
	"strings"

	"github.com/urfave/cli/v2"
)

// commandLine is a parsed command line.
type commandLine struct {
	path    []*cli.Command // the command, preceded by its parents; empty for the program itself
	unknown string         // an unknown command name, or ""
	help    bool           // help was requested
	args    []string       // as package cli expects them: flags before other arguments
	err     error          // a flag that has no value, or an unknown one before any command
}

// parse finds the command that args invoke. It accepts flags before and after other arguments, global flags anywhere, and help
// as a flag or as a command at any level. After "--" nothing is a flag.
func parse(app *cli.App, args []string) commandLine {
	var l commandLine
	var global, local, words []string
	commands, flags := app.Commands, app.Flags
	rest := joinWatch(args[min(1, len(args)):])
	for len(rest) > 0 && rest[0] != "--" {
		word := rest[0]
		if len(word) > 1 && word[0] == '-' {
			name, _, hasValue := strings.Cut(strings.TrimLeft(word, "-"), "=")
			switch {
			case name == "help" || name == "h":
				l.help, rest = true, rest[1:]
				continue
			case name == "version" && len(l.path) == 0:
				rest = append([]string{"version"}, rest[1:]...)
				continue
			}
			f, to := findFlag(flags, name), &local
			if f == nil {
				if f = findFlag(app.Flags, name); f != nil {
					to = &global
				}
			}
			n := 1
			switch needsValue := !hasValue && takesValue(f); {
			case needsValue && len(rest) > 1:
				n = 2
			case needsValue:
				l.err = usagef("--%s needs a value", name)
			case f == nil && len(commands) > 0:
				l.err = usagef("unknown flag %s", word)
			}
			*to, rest = append(*to, rest[:n]...), rest[n:]
			continue
		}
		rest = rest[1:]
		if len(words) == 0 && len(commands) > 0 {
			if i := slices.IndexFunc(commands, func(c *cli.Command) bool { return c.HasName(word) }); i >= 0 {
				local = append(local, word)
				l.path, flags, commands = append(l.path, commands[i]), commands[i].Flags, commands[i].Subcommands
				continue
			}
			if word == "help" {
				l.help = true
				continue
			}
			if len(l.path) == 0 || l.path[len(l.path)-1].ArgsUsage == "" {
				l.unknown = word
			}
		}
		words = append(words, word)
	}
	if len(rest) > 0 { // put "--" first, or package flag treats it as an argument
		words, rest = append([]string{"--"}, words...), rest[1:]
	}
	l.args = slices.Concat(args[:min(1, len(args))], global, local, words, rest)
	return l
}

func findFlag(flags []cli.Flag, name string) cli.Flag {
	i := slices.IndexFunc(flags, func(f cli.Flag) bool { return slices.Contains(f.Names(), name) })
	if i < 0 {
		return nil
	}
	return flags[i]
}

// takesValue reports whether the argument after flag f is its value.
func takesValue(f cli.Flag) bool {
	d, ok := f.(cli.DocGenerationFlag)
	return ok && d.TakesValue() && f.Names()[0] != watchName // --watch takes a value only after "="
}

// arguments returns the command's arguments, one for each word of its ArgsUsage. The last word may be "[OPTIONAL]", or
// "REPEATED...", or both.
func arguments(c *cli.Context) ([]string, error) {
	want, got := strings.Fields(c.Command.ArgsUsage), c.Args().Slice()
	required := len(want) - strings.Count(c.Command.ArgsUsage, " [")
	if strings.HasPrefix(c.Command.ArgsUsage, "[") {
		required = 0
	}
	switch {
	case len(got) < required:
		return nil, usagef("missing %s", strings.TrimSuffix(want[len(got)], "..."))
	case len(got) > len(want) && !strings.Contains(c.Command.ArgsUsage, "..."):
		return nil, usagef("unexpected argument %q", got[len(want)])
	}
	for i, arg := range got[:required] {
		if arg == "" || arg == "." || arg == ".." { // would name another resource in a URL
			return nil, usagef("%q is not a valid %s", arg, want[i])
		}
	}
	return got, nil
}

// oneArg returns the command's only argument.
func oneArg(c *cli.Context) (string, error) {
	args, err := arguments(c)
	if err != nil {
		return "", err
	}
	return args[0], nil
}

func noArgs(c *cli.Context) error {
	_, err := arguments(c)
	return err
}
