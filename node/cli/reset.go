package cli

import (
	"github.com/urfave/cli/v2"

	"gatemesh/node/api"
)

func gatewayResetCommand() *cli.Command {
	return derive(api.ResetGateway, cli.Command{
		Name: "reset", Usage: "take this gateway out of its cluster and stop it",
		Description: "Its devices move to the other gateways. Its data is kept as a copy. When it is started again it keeps its name,\n" +
			"ports and public address, and creates a new cluster, or joins one with --join or --key.",
	}, nil, printReset)
}

func printReset(o *output, r api.ResetDone) error {
	err := o.printf("left   cluster %s\nmoved  %s\ncopy   %s\n", r.Cluster, count(r.Moved, "device"), r.Saved)
	o.notef("The gateway stops. `gatemesh up` creates a new cluster; with --join or --key it joins one.\n")
	if r.Left > 0 {
		o.notef("%d devices have not connected to another gateway yet.\n", r.Left)
	}
	return err
}
