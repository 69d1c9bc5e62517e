// Package cli is the command line: flags in, tables and JSON out. It starts a
// gateway (up) and is otherwise a client of a running one (node/api).
//
// Results go to stdout, everything else to stderr. An error is one line "gatemesh: what went wrong" and, where it is
// known, one line "hint: what to do". The exit status is 0, 1 after an error, 2 after a mistake in the command line.
//
// A command that calls one operation is derived from it: see derive.
//
// Each command is described where it is implemented; the flag's value stands in backquotes at the beginning of its
// Usage. docs/commands.md is written from these descriptions, see TestCommandsPage.
package cli
