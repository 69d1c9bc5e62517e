package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/signal"
	"strings"
	"syscall"

	"github.com/urfave/cli/v2"

	"gatemesh/node/api"
	"gatemesh/vpn/agent"
	"gatemesh/vpn/agent/command"
)

// Exit statuses.
const (
	exitOK    = 0
	exitError = 1
	exitUsage = 2
)

// Main runs the program with args, the first of which is its name, and returns
// its exit status.
func Main(args []string, stdout, stderr io.Writer) int {
	stdout, stderr = &escapingWriter{w: stdout}, &escapingWriter{w: stderr}
	app := newApp(stdout, stderr)
	l := parse(app, args)
	switch {
	case len(args) > 0 && args[len(args)-1] == completionFlag:
		fmt.Fprint(stdout, completions(app, l.path))
		return exitOK
	case l.unknown != "":
		return unknownCommand(app, l)
	case l.err != nil:
		return report(stderr, l.err, l.path)
	case l.help || len(l.path) == 0 || l.path[len(l.path)-1].Action == nil:
		fmt.Fprint(stdout, helpText(app, l.path))
		return exitOK
	}

	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	// A second signal kills the process immediately.
	release := context.AfterFunc(ctx, stop)
	err := app.RunContext(ctx, l.args)
	if release() {
		stop()
	}
	if err == nil {
		return exitOK
	}
	return report(stderr, err, l.path)
}

// unknownCommand prints the help of the mistyped command's parent, and then the error, so that the error does not scroll away.
func unknownCommand(app *cli.App, l commandLine) int {
	commands := app.Commands
	if len(l.path) > 0 {
		commands = l.path[len(l.path)-1].Subcommands
	}
	hint := "see `" + name(l.path) + " --help`"
	if near := suggest(l.unknown, commands); near != "" {
		hint = fmt.Sprintf("did you mean `%s %s`?", name(l.path), near)
	}
	fmt.Fprintf(app.ErrWriter, "%s\ngatemesh: unknown command %q\nhint: %s\n", helpText(app, l.path), l.unknown, hint)
	return exitUsage
}

// usageError is an error in the command line.
type usageError struct{ err error }

func (e *usageError) Error() string { return e.err.Error() }
func (e *usageError) Unwrap() error { return e.err }

func usagef(format string, args ...any) error { return &usageError{fmt.Errorf(format, args...)} }

// statusError is an error with a specific exit status.
type statusError struct {
	err    error
	status int
}

func (e *statusError) Error() string { return e.err.Error() }
func (e *statusError) Unwrap() error { return e.err }

// report prints the error of the command at path, with a hint if there is one, and returns the exit status.
func report(stderr io.Writer, err error, path []*cli.Command) int {
	if !errors.Is(err, errDiffers) && !errors.Is(err, errDenied) && !errors.Is(err, command.ErrNotConnected) { // the command has printed why
		fmt.Fprintf(stderr, "gatemesh: %s\n", api.HideSecrets(err.Error()))
	}
	hint, status := "", exitError
	var refused *api.Error
	var advice *agent.Error
	var usage *usageError
	var clientUsage *command.UsageError
	var own *statusError
	switch {
	case errors.As(err, &refused):
		hint = refused.Hint
	case errors.As(err, &advice):
		hint = advice.Hint
	case errors.Is(err, api.ErrNotRunning):
		hint = "start it with `" + self() + " up`, or name its socket with --socket"
		if hasRootGateway() {
			hint += "; use sudo for a gateway that root started"
		}
	case errors.Is(err, api.ErrNotAllowed):
		hint = "run this as the gateway's user, with sudo for instance"
	case errors.As(err, &usage), errors.As(err, &clientUsage):
		hint, status = "see `"+name(path)+" --help`", exitUsage
	}
	if errors.As(err, &own) {
		status = own.status
	}
	if hint != "" {
		fmt.Fprintf(stderr, "hint: %s\n", hint)
	}
	return status
}

func newApp(stdout, stderr io.Writer) *cli.App {
	app := &cli.App{
		Name:           programName,
		Usage:          "a peer-to-peer mesh of WireGuard gateways",
		Description:    "`gatemesh up` starts a gateway. The other commands talk to the gateway that runs on this machine,\nor the one at --server.",
		HideHelp:       true, // Main shows it
		HideVersion:    true,
		Writer:         stdout,
		ErrWriter:      stderr,
		Flags:          []cli.Flag{socketFlag, serverFlag, tokenFlag, trustFlag},
		OnUsageError:   flagError,
		ExitErrHandler: func(*cli.Context, error) {}, // Main reports errors
	}
	for _, group := range []struct {
		category string
		commands []*cli.Command
	}{
		{"This gateway", []*cli.Command{
			underServiceManager(upCommand()), serviceCommand(), setupLinkCommand(), statusCommand(), doctorCommand(), monitorCommand(), drainCommand(),
			adoptionCodeCommand(), healthcheckCommand(),
		}},
		{"Devices", []*cli.Command{deviceCommand(), enrolKeyCommand(), addressCommand(), importCommand(), command.New(Version())}},
		{"Gateways", []*cli.Command{gatewayCommand(), policyCommand(), tokenCommand(), keyCommand(), certificateCommand(), poolCommand()}},
		{"Networks", []*cli.Command{networkCommand(), ruleCommand()}},
		{"Cluster", []*cli.Command{
			clusterCommand(), dnsCommand(), configCommand(), userCommand(), apiTokenCommand(), directoryCommand(),
			historyCommand(), alertCommand(), auditCommand(), conflictsCommand(), syncCommand(),
			resyncCommand(), backupCommand(), restoreCommand(),
		}},
		{"Other", []*cli.Command{benchCommand(), metricsCommand(), diagnosticsCommand(), versionCommand()}},
	} {
		for _, c := range group.commands {
			c.Category = group.category
			prepare(c)
			app.Commands = append(app.Commands, c)
		}
	}
	return app
}

// prepare applies the common settings to c and all its subcommands.
func prepare(c *cli.Command) {
	c.OnUsageError, c.HideHelp = flagError, true
	for _, s := range c.Subcommands {
		prepare(s)
	}
}

// flagError rewords an error of package flag in this program's style.
func flagError(c *cli.Context, err error, _ bool) error {
	text := err.Error()
	if name, ok := strings.CutPrefix(text, "flag provided but not defined: -"); ok {
		var names []string
		for _, f := range c.Command.Flags {
			names = append(names, f.Names()[0])
		}
		if near := api.Nearest(name, names); near != "" {
			return usagef("unknown flag --%s; did you mean --%s?", name, near)
		}
		return usagef("unknown flag --%s", name)
	}
	if name, ok := strings.CutPrefix(text, "flag needs an argument: -"); ok {
		return usagef("--%s needs a value", name)
	}
	return &usageError{errors.New(strings.Replace(text, "for flag -", "for --", 1))}
}
