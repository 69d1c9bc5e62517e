package cli

import (
	"cmp"
	"strings"

	"github.com/jedib0t/go-pretty/v6/table"
	"github.com/urfave/cli/v2"

	"gatemesh/node/api"
	"gatemesh/node/api/rpc"
)

func clusterCommand() *cli.Command {
	return &cli.Command{
		Name: "cluster", Usage: "change the cluster's settings, and check replication",
		Subcommands: []*cli.Command{
			derive(api.ListSettings, cli.Command{
				Name: "show", Usage: "list the settings",
			}, nil, settingTable),
			{
				Name: "set", Usage: "change settings", ArgsUsage: "NAME VALUE | NAME=VALUE…",
				Description: "`gatemesh cluster show` lists the names. Settings apply to all gateways.\n" +
					"`pool PREFIX` adds a prefix: new devices get addresses from it, the others keep theirs.",
				Flags: []cli.Flag{forceSettingsFlag, yesFlag, jsonFlag}, Action: clusterSet,
			},
			syncCommand(), resyncCommand(), conflictsCommand(), certificateCommand(), diagnosticsCommand(),
		},
	}
}

var forceSettingsFlag = &cli.BoolFlag{
	Name:  "force",
	Usage: "accept a virtual address that another host uses, or that no running gateway can hold",
}

var settingTable = asTable("No settings.", table.Row{"name", "value", "meaning"}, func(x api.Setting) table.Row {
	return table.Row{x.Name, dash(cmp.Or(x.Value, x.Empty)), x.Meaning}
})

func clusterSet(c *cli.Context) error {
	values := map[string]string{}
	args := c.Args().Slice()
	if len(args) == 2 && !strings.Contains(args[0], "=") {
		args = []string{args[0] + "=" + args[1]}
	}
	for _, a := range args {
		name, v, ok := strings.Cut(a, "=")
		if _, twice := values[name]; !ok || name == "" || twice {
			return usagef("%q is not NAME=VALUE, or sets a name twice", a)
		}
		values[name] = v
	}
	if len(values) == 0 {
		return usagef("missing NAME VALUE")
	}
	if c.Bool(forceSettingsFlag.Name) {
		values[api.ForceSettings] = "true"
	}
	return ask(c, func(s *rpc.Client) error {
		out, err := api.ChangeSettings.Call(c.Context, s, "", values)
		if err != nil {
			return err
		}
		printWarnings(c, out.Warnings)
		return printChanges(c, out.Changes)
	})
}
