package cli

import (
	"fmt"
	"slices"
	"strings"

	"github.com/urfave/cli/v2"

	"gatemesh/node/api"
)

// programName is what the program is called in its help.
const programName = "gatemesh"

// name returns the full name of a command, such as "gatemesh device add".
func name(path []*cli.Command) string {
	words := []string{programName}
	for _, c := range path {
		words = append(words, c.Name)
	}
	return strings.Join(words, " ")
}

// helpText is the help of the command at path; an empty path is the program itself.
func helpText(app *cli.App, path []*cli.Command) string {
	c := &cli.Command{Usage: app.Usage, Description: app.Description, Subcommands: app.Commands}
	if len(path) > 0 {
		c = path[len(path)-1]
	}
	var b strings.Builder
	fmt.Fprintf(&b, "%s: %s\n\nUsage: %s\n", name(path), c.Usage, usageLine(path, c))
	if c.Description != "" {
		fmt.Fprintf(&b, "\n%s\n", c.Description)
	}
	writeCommands(&b, c.Subcommands)
	flags := c.Flags
	if len(path) == 0 {
		flags = slices.Concat(app.Flags, []cli.Flag{
			&cli.BoolFlag{Name: "version", Usage: "print the version"},
			&cli.BoolFlag{Name: "help", Aliases: []string{"h"}, Usage: "print the help of any command"},
		})
	}
	if len(flags) > 0 {
		b.WriteString("\nFlags:\n")
		rows := make([][2]string, 0, len(flags))
		for _, f := range flags {
			rows = append(rows, flagRow(f))
		}
		writeColumns(&b, rows)
	}
	return b.String()
}

func usageLine(path []*cli.Command, c *cli.Command) string {
	words := []string{name(path)}
	if c.Action == nil {
		return words[0] + " COMMAND"
	}
	if len(c.Flags) > 0 {
		words = append(words, "[FLAGS]")
	}
	if c.ArgsUsage != "" {
		words = append(words, c.ArgsUsage)
	}
	return strings.Join(words, " ")
}

// writeCommands lists commands by category, in the order in which they are defined.
func writeCommands(b *strings.Builder, commands []*cli.Command) {
	commands = shown(commands)
	for len(commands) > 0 {
		category := commands[0].Category
		var rows [][2]string
		for _, c := range commands {
			if c.Category == category {
				rows = append(rows, [2]string{strings.Join(append([]string{c.Name}, c.Aliases...), ", "), c.Usage})
			}
		}
		if category == "" {
			category = "Commands"
		}
		fmt.Fprintf(b, "\n%s:\n", category)
		writeColumns(b, rows)
		first := commands[0].Category
		commands = slices.DeleteFunc(slices.Clone(commands), func(c *cli.Command) bool { return c.Category == first })
	}
}

// shown returns the commands that are not hidden.
func shown(commands []*cli.Command) []*cli.Command {
	return slices.DeleteFunc(slices.Clone(commands), func(c *cli.Command) bool { return c.Hidden })
}

// flagRow returns the two help columns of a flag: its name with the value placeholder, and its description. The placeholder is
// in backquotes at the start of the flag's Usage.
func flagRow(f cli.Flag) [2]string {
	d, ok := f.(cli.DocGenerationFlag)
	if !ok {
		return [2]string{"--" + f.Names()[0]}
	}
	text, value := d.GetUsage(), ""
	if before, after, ok := strings.Cut(strings.TrimPrefix(text, "`"), "`"); ok && text[0] == '`' {
		value, text = " "+before, strings.TrimSpace(after)
	}
	left := "--" + f.Names()[0] + value
	for _, short := range f.Names()[1:] {
		left = "-" + short + ", " + left
	}
	if def := strings.Trim(d.GetDefaultText(), `"`); d.TakesValue() && def != "" && def != "0" {
		text += " (default " + def + ")"
	}
	for _, e := range d.GetEnvVars() {
		text += " [$" + e + "]"
	}
	return [2]string{left, text}
}

func writeColumns(b *strings.Builder, rows [][2]string) {
	width := 0
	for _, r := range rows {
		width = max(width, len(r[0]))
	}
	for _, r := range rows {
		fmt.Fprintf(b, "  %-*s  %s\n", width, r[0], r[1])
	}
}

// completionFlag, as the last argument, makes the program print [completions] and run no command. The scripts in
// packaging/completions append it to what has been typed so far.
const completionFlag = "--generate-bash-completion"

// completions lists the subcommands and flags of the command at path, one on each line.
func completions(app *cli.App, path []*cli.Command) string {
	commands, flags := app.Commands, app.Flags
	if len(path) > 0 {
		commands, flags = path[len(path)-1].Subcommands, path[len(path)-1].Flags
	}
	var b strings.Builder
	for _, c := range shown(commands) {
		fmt.Fprintln(&b, c.Name)
	}
	for _, f := range flags {
		fmt.Fprintln(&b, "--"+f.Names()[0])
	}
	return b.String()
}

// synonyms maps command names that users often try to the actual commands.
var synonyms = map[string]string{
	"start": "up", "run": "up", "join": "up", "init": "up", "login": "up", "stop": "drain", "leave": "reset",
	"logs": "monitor", "events": "monitor", "create": "add", "new": "add", "forget": "remove",
	"info": "show", "get": "show", "edit": "set", "import": "apply", "check": "doctor", "peers": "gateway", "nodes": "gateway",
}

// suggest returns the command that the user probably meant by word, or "" if none is close.
func suggest(word string, commands []*cli.Command) string {
	var names []string
	for _, c := range shown(commands) {
		names = append(names, c.Name)
	}
	if m := synonyms[word]; slices.Contains(names, m) {
		return m
	}
	return api.Nearest(word, names)
}
