package cli

import (
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/jedib0t/go-pretty/v6/table"
	"github.com/urfave/cli/v2"

	"gatemesh/node/api"
)

func ruleLoginCommand() *cli.Command {
	return &cli.Command{
		Name: "login", Usage: "make devices need a login of their owner",
		Description: "DEVICES is tag:NAME or group:NAME. Until its owner has logged in, such a device is locked: it reaches only the web\n" +
			"page, the cluster's name server, and the destinations in the setting login-destinations.",
		Subcommands: []*cli.Command{
			derive(api.RequireLogin, cli.Command{
				Name: "set", Usage: "require a login for the devices of a tag or group; they are locked at once",
				ArgsUsage: "DEVICES",
				Flags: []cli.Flag{
					&cli.StringFlag{
						Name: "require-login", Usage: "`DURATION` lifetime of one login, such as 12h or 7d",
					},
					&cli.BoolFlag{
						Name:  "force",
						Usage: "accept an unknown tag or group, devices without an owner, and locking yourself out",
					},
				},
			}, readLoginRequirement, printLoginPolicy),
			derive(api.ShowLoginPolicy, cli.Command{Name: "list", Usage: "list the requirements"}, nil,
				printLoginPolicy),
			derive(api.RequireLogin, cli.Command{
				Name: "remove", Usage: "stop requiring a login", ArgsUsage: "DEVICES",
				Flags: []cli.Flag{lockOutFlag},
			}, func(c *cli.Context, change *api.LoginRequirementChange) error {
				change.Force = c.Bool("force")
				return nil
			}, printLoginPolicy),
		},
	}
}

func readLoginRequirement(c *cli.Context, change *api.LoginRequirementChange) (err error) {
	if !c.IsSet("require-login") {
		return usagef("missing --require-login, such as --require-login 12h")
	}
	change.Force = c.Bool("force")
	if change.Lifetime, err = parseSeconds(c.String("require-login")); err == nil && change.Lifetime <= 0 {
		return usagef("invalid --require-login; use 1m or more, or `gatemesh rule login remove`")
	}
	return err
}

func printLoginPolicy(o *output, p api.LoginPolicy) error {
	if len(p.Requirements) == 0 {
		return o.printf("No device needs a login.\n")
	}
	rows := make([]table.Row, len(p.Requirements))
	for i, r := range p.Requirements {
		rows[i] = table.Row{r.Devices, lifetimeText(r.Lifetime), r.Selected, r.Locked, dash(r.Problem)}
	}
	heading := table.Row{"devices", "login lasts", "selected", "locked", "problem"}
	if err := printTable(o.stdout, heading, rows); err != nil {
		return err
	}
	if p.URL != "" {
		o.notef("Owners log in at %s\n", p.URL)
	}
	if len(p.Destinations) > 0 {
		o.notef("Locked devices also reach %s\n", strings.Join(p.Destinations, " "))
	}
	return nil
}

// lifetimeText formats whole minutes, given in seconds, as --require-login takes them.
func lifetimeText(seconds int) string {
	const hour, day = 3600, 24 * 3600
	switch {
	case seconds%day == 0:
		return strconv.Itoa(seconds/day) + "d"
	case seconds%hour == 0:
		return strconv.Itoa(seconds/hour) + "h"
	}
	return strconv.Itoa(seconds/60) + "m"
}

func deviceLoginText(d api.Device) string {
	switch {
	case d.Login.Until != nil:
		return fmt.Sprintf("until %s; `gatemesh user logout %s` ends it",
			localTime(d.Login.Until.Truncate(time.Second)), d.Login.ID[:8])
	case d.Owner == "":
		return "required; the device is locked, and has no owner who could log in"
	}
	text := fmt.Sprintf("required every %s; the device is locked until %s logs in",
		lifetimeText(d.Login.Lifetime), d.Owner)
	if d.Login.URL != "" {
		text += " at " + d.Login.URL
	}
	return text
}
