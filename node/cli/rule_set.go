package cli

import (
	"strings"

	"github.com/jedib0t/go-pretty/v6/table"
	"github.com/urfave/cli/v2"

	"gatemesh/node/api"
)

func ruleSetCommand() *cli.Command {
	return &cli.Command{
		Name: "set", Usage: "manage named sets of addresses and prefixes",
		Description: "A rule selects a set as set:NAME, and allows what a rule for each member would allow.",
		Subcommands: []*cli.Command{
			derive(api.AddToSet, cli.Command{
				Name:        "add",
				Usage:       "add a set, or add members to it",
				ArgsUsage:   "NAME MEMBER...",
				Description: "A MEMBER is an address or a prefix. Example: gatemesh rule set add tills 10.77.1.48/28 10.77.2.50",
				Flags:       []cli.Flag{yesFlag},
			}, readNewSet, func(o *output, set api.AddressSet) error {
				return o.printf("set:%s has %s.\n", set.Name, count(len(set.Members), "member"))
			}),
			derive(api.ListSets, cli.Command{Name: "list", Usage: "list the sets and their members"}, nil, setTable),
			derive(api.RemoveSet, cli.Command{
				Name:      "remove",
				Usage:     "remove a set, or only the given members; their established flows are blocked",
				ArgsUsage: "NAME [MEMBER...]",
			}, readRemovedMembers, nil),
		},
	}
}

func readNewSet(c *cli.Context, set *api.NewSet) error {
	set.Name = c.Args().First()
	set.Members = commaFields(strings.Join(c.Args().Tail(), ","))
	return nil
}

func readRemovedMembers(c *cli.Context, r *api.SetRemoval) error {
	r.Members = strings.Join(c.Args().Tail(), ",")
	if c.NArg() > 1 && len(commaFields(r.Members)) == 0 { // an empty variable in a script must not mean all
		return usagef("MEMBER is empty")
	}
	return nil
}

var setTable = asTable("No sets. Add one with `gatemesh rule set add NAME ADDRESS`.",
	table.Row{"name", "rules", "members"}, func(set api.AddressSet) table.Row {
		return table.Row{set.Name, len(set.Rules), dash(strings.Join(set.Members, ", "))}
	})
