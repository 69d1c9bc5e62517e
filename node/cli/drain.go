package cli

import (
	"fmt"
	"strings"

	"github.com/urfave/cli/v2"

	"gatemesh/node/api"
)

func drainCommand() *cli.Command {
	return &cli.Command{
		Name: "drain", Usage: "move this gateway's devices to the other gateways",
		Description: "For maintenance. The gateway serves no devices until --undo or a restart. No packets are lost. The command returns\n" +
			"when the other gateways have contact to the devices; those that cannot be moved yet are retried. Stopping\n" +
			"`gatemesh up` with Ctrl-C or SIGTERM drains it, too.",
		Flags: []cli.Flag{&cli.BoolFlag{Name: "undo", Usage: "serve devices again"}, jsonFlag},
		Action: func(c *cli.Context) error {
			if err := noArgs(c); err != nil {
				return err
			}
			return ask(c, func(s api.Service) error {
				d, err := s.Drain(c.Context, api.Drain{Undo: c.Bool("undo")})
				if err != nil {
					return err
				}
				switch {
				case c.Bool("json"):
					err = printJSON(c.App.Writer, d)
				case c.Bool("undo"):
					_, err = fmt.Fprintln(c.App.Writer, "this gateway serves devices again")
				default:
					_, err = fmt.Fprintf(c.App.Writer, "moved %d\nleft  %d\n", d.Moved, d.Left)
					fmt.Fprint(c.App.Writer, leftBehindText(d.LeftBehind))
					fmt.Fprintf(c.App.ErrWriter, "This gateway takes no devices until a restart or `gatemesh drain --undo`.\n")
				}
				if err != nil || d.Left == 0 || c.Bool("undo") {
					return err
				}
				return api.Hintf("they work while this gateway runs; stopping it may cut them off", "%s left behind", count(d.Left, "device"))
			})
		},
	}
}

// maxNames is how many devices are named for one reason.
const maxNames = 20

func leftBehindText(all []api.LeftBehind) (text string) {
	for _, l := range all {
		names := strings.Join(l.Devices[:min(len(l.Devices), maxNames)], ", ")
		if more := len(l.Devices) - maxNames; more > 0 {
			names += fmt.Sprintf(" and %d more (--json names all)", more)
		}
		text += fmt.Sprintf("      %s: %s\n      hint: %s\n", names, l.Reason, l.Hint)
	}
	return text
}
