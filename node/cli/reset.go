package cli

import (
	"fmt"

	"github.com/urfave/cli/v2"

	"gatemesh/node/api"
)

func gatewayResetCommand() *cli.Command {
	return &cli.Command{
		Name: "reset", Usage: "take this gateway out of its cluster and stop it",
		Description: "Its devices move to the other gateways. Its data is kept as a copy. When it is started again it keeps its name,\n" +
			"ports and public address, and creates a new cluster, or joins one with --join or --key.",
		Flags: []cli.Flag{
			&cli.BoolFlag{Name: "force", Usage: "reset it although other gateways are connected"},
			jsonFlag,
		},
		Action: gatewayReset,
	}
}

func gatewayReset(c *cli.Context) error {
	if err := noArgs(c); err != nil {
		return err
	}
	return ask(c, func(s *api.Client) error {
		r, err := api.ResetGateway.Call(c.Context, s, "", api.Reset{Force: c.Bool("force")})
		if err != nil {
			return err
		}
		if c.Bool("json") {
			return printJSON(c.App.Writer, r)
		}
		_, err = fmt.Fprintf(c.App.Writer, "left   cluster %s\nmoved  %s\ncopy   %s\n", r.Cluster, count(r.Moved, "device"), r.Saved)
		fmt.Fprintf(c.App.ErrWriter, "The gateway stops. `gatemesh up` creates a new cluster; with --join or --key it joins one.\n")
		if r.Left > 0 {
			fmt.Fprintf(c.App.ErrWriter, "%d devices have not connected to another gateway yet.\n", r.Left)
		}
		return err
	})
}
