package cli

import (
	"github.com/urfave/cli/v2"

	"gatemesh/node/api"
)

func metricsCommand() *cli.Command {
	return &cli.Command{
		Name: "metrics", Usage: "print this gateway's metrics in Prometheus format",
		Description: "Prometheus gets the same at /metrics of the admin port, with an API token.",
		Flags:       []cli.Flag{&cli.BoolFlag{Name: "devices", Usage: "add the traffic and last handshake of each device that it serves"}},
		Action: func(c *cli.Context) error {
			if err := noArgs(c); err != nil {
				return err
			}
			return ask(c, func(s *api.Client) error {
				return api.Metrics.Call(c.Context, s, api.MetricsQuery{Devices: c.Bool("devices")}, c.App.Writer)
			})
		},
	}
}
