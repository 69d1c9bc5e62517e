package cli

import (
	"context"
	"io"
	"log/slog"
	"strings"

	"github.com/urfave/cli/v2"

	"gatemesh/node/cli/installer"
)

// asAdministrator precedes a suggested command that reaches the service's gateway. The terminal is elevated already.
const asAdministrator = ""

// systemData returns the data directory of the service if this process is elevated, and "" otherwise.
func systemData() string {
	in, err := installer.New()
	if err != nil {
		return ""
	}
	return in.Data
}

// underServiceManager adds the flag --service, with which the service manager runs the command.
func underServiceManager(up *cli.Command) *cli.Command {
	up.Flags = append(up.Flags,
		&cli.BoolFlag{Name: "service", Usage: "run under the service manager; service install sets this"})
	run := up.Action
	up.Action = func(c *cli.Context) error {
		if !c.Bool("service") {
			return run(c)
		}
		return installer.WindowsService.Run(func(ctx context.Context, log io.Writer) error {
			c.Context = ctx
			c.App.Writer, c.App.ErrWriter = io.Discard, log
			err := run(c)
			if err != nil {
				var text strings.Builder
				report(&text, err, commandLine{})
				slog.New(slog.NewTextHandler(log, nil)).Error("the gateway has exited", "err", text.String())
			}
			return err
		})
	}
	return up
}
