package cli

import (
	"time"

	"github.com/jedib0t/go-pretty/v6/table"
	"github.com/urfave/cli/v2"

	"gatemesh/node/api"
)

func apiTokenCommand() *cli.Command {
	return &cli.Command{
		Name: "api-token", Usage: "create and revoke API tokens for programs",
		Subcommands: []*cli.Command{
			derive(api.CreateAPIToken, cli.Command{
				Name: "create", Usage: "create an API token; it is printed only once", ArgsUsage: "NAME",
			}, nil, printAPIToken),
			derive(api.ListAPITokens, cli.Command{Name: "list", Usage: "list API tokens"}, nil, apiTokenTable),
			derive(api.RevokeAPIToken, cli.Command{
				Name: "revoke", Aliases: removeAliases, Usage: "revoke an API token", ArgsUsage: "NAME",
			}, nil, nil),
		},
	}
}

func localTime(t time.Time) string { return t.Local().Format(time.DateTime) }

func printAPIToken(o *output, t api.MintedAPIToken) error {
	o.notef("API token %s with the role %s, valid until %s. It is not shown again:\n", t.Name, t.Role, localTime(t.Expires))
	return o.printf("%s\n", t.Secret)
}

var apiTokenTable = asTable(table.Row{"name", "id", "role", "state", "expires", "created by"},
	func(t api.APIToken) table.Row {
		return table.Row{t.Name, t.ID[:8], t.Role, t.State, localTime(t.Expires), t.CreatedBy}
	})
