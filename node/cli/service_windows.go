package cli

import (
	"context"
	"io"
	"log/slog"
	"os"
	"strings"

	"github.com/urfave/cli/v2"
	"golang.org/x/sys/windows/svc"

	"gatemesh/node/installer"
)

// systemData returns the data directory of the service if that exists and this process is elevated, and "" otherwise.
func systemData() string {
	in, err := installer.New()
	if err != nil {
		return ""
	}
	if _, err := os.Stat(in.Data); err != nil {
		return ""
	}
	return in.Data
}

// underServiceManager runs run as the Windows service if the service manager has started this process.
func underServiceManager(run cli.ActionFunc) cli.ActionFunc {
	return func(c *cli.Context) error {
		if is, _ := svc.IsWindowsService(); !is {
			return run(c)
		}
		return installer.WindowsService.Run(func(ctx context.Context, log io.Writer) error {
			c.Context, c.App.Writer, c.App.ErrWriter = ctx, io.Discard, log
			err := run(c)
			if err != nil {
				var text strings.Builder
				report(&text, err, nil)
				slog.New(slog.NewTextHandler(log, nil)).Error("the gateway has ended", "err", text.String())
			}
			return err
		})
	}
}
