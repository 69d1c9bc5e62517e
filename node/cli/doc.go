// Package cli implements the command line. It starts a gateway (up) and is otherwise a client of a running gateway (node/api).
//
// Results go to stdout, everything else to stderr. An error is one line "gatemesh: what went wrong" and, where it is
// known, one line "hint: what to do". The exit status is 0, 1 after an error, 2 after a mistake in the command line.
//
// A command that calls one operation is derived from it: see derive.
//
// Each command's help text is next to its implementation. A flag's Usage begins with the placeholder for its value, in
// backquotes. docs/commands.md is generated from the help texts: see TestCommandsPage.
package cli
