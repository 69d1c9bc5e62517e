package command

import (
	"fmt"
	"time"

	"github.com/urfave/cli/v2"

	"gatemesh/internal/fault"
	"gatemesh/vpn/client"
	"gatemesh/vpn/client/host"
)

const killSwitchVariable = "GATEMESH_KILL_SWITCH"

func killSwitchFlag() cli.Flag {
	return &cli.BoolFlag{
		Name: "kill-switch", EnvVars: []string{killSwitchVariable},
		Usage: "drop the tunnel's traffic rather than send it outside, also after the client has ended; Linux only",
	}
}

func killSwitchCommand() *cli.Command {
	return &cli.Command{
		Name:  "kill-switch",
		Usage: "open, remove or apply the kill switch",
		Action: func(*cli.Context) error {
			return usagef("kill-switch needs one of the commands open, remove and apply")
		},
		Subcommands: []*cli.Command{{
			Name:  "open",
			Usage: "let traffic leave outside the tunnel until a gateway answers, to pass a captive portal",
			Flags: []cli.Flag{
				stateFlag(),
				&cli.DurationFlag{
					Name: "for", Usage: "`DURATION` after which it closes in any case", Value: 5 * time.Minute,
				},
			},
			Action: withState(openKillSwitch),
		}, {
			Name:   "remove",
			Usage:  "remove the kill switch that a stopped client has left",
			Flags:  []cli.Flag{stateFlag()},
			Action: withState(removeKillSwitch),
		}, {
			Name: "apply",
			Usage: "install the kill switch if the cluster or $" + killSwitchVariable +
				" has set it; run at boot, before the network starts",
			Flags:  []cli.Flag{stateFlag()},
			Action: withState(applyKillSwitch),
		}},
	}
}

// withState returns an action that takes no argument, and passes the state directory.
func withState(action func(c *cli.Context, dir string) error) cli.ActionFunc {
	return func(c *cli.Context) error {
		if c.NArg() > 0 {
			return usagef("unexpected argument %q", c.Args().First())
		}
		dir, err := stateDir(c)
		if err != nil {
			return err
		}
		return action(c, dir)
	}
}

func openKillSwitch(c *cli.Context, dir string) error {
	limit := c.Duration("for")
	if limit <= 0 || limit > client.MaxOpen {
		return usagef("--for takes a duration of up to one hour, such as 5m")
	}
	s, err := client.RequestOpen(c.Context, dir, limit)
	switch {
	case err != nil:
		return err
	case s.KillSwitch == "":
		return fault.Hintf("`kill-switch remove` removes the kill switch of an earlier run",
			"this client has no kill switch")
	case s.KillSwitch != client.KillSwitchOpen:
		return fault.Hintf("try again when the status is `not connected`",
			"the kill switch stays closed, because the tunnel works")
	}
	_, err = fmt.Fprintf(c.App.Writer, "The kill switch is open until a gateway answers, for %v at most.\n", limit)
	return err
}

func removeKillSwitch(c *cli.Context, dir string) error {
	if s, err := client.ReadStatus(c.Context, dir); err == nil && s.KillSwitch != "" {
		return fault.Hintf("stop the client first", "the running client would restore the kill switch")
	}
	if err := host.RemoveKillSwitch(); err != nil {
		return err
	}
	_, err := fmt.Fprintln(c.App.Writer, "The kill switch is removed.")
	return err
}

func applyKillSwitch(c *cli.Context, dir string) error {
	set, err := client.ApplyKillSwitch(dir, c.Bool("kill-switch"))
	if err != nil {
		return err
	}
	text := "No kill switch is set."
	if set {
		text = "The kill switch is on."
	}
	_, err = fmt.Fprintln(c.App.Writer, text)
	return err
}
