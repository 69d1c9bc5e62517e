package cli

import (
	"context"
	"fmt"
	"time"

	"github.com/jedib0t/go-pretty/v6/table"
	"github.com/urfave/cli/v2"

	"gatemesh/node/api"
)

func apiTokenCommand() *cli.Command {
	return &cli.Command{
		Name: "api-token", Usage: "create and revoke tokens with which programs call the API",
		Subcommands: []*cli.Command{
			{
				Name: "create", Usage: "print a new API token, once", ArgsUsage: "NAME", Action: apiTokenCreate,
				Flags: []cli.Flag{
					&cli.StringFlag{Name: "role", Usage: "`ROLE` admin, operator or viewer", Value: api.RoleViewer},
					&cli.DurationFlag{Name: "ttl", Usage: "`DURATION` validity; 1m to 87600h", DefaultText: "2160h, 90 days"},
					jsonFlag,
				},
			},
			{Name: "list", Aliases: []string{"ls"}, Usage: "list API tokens", Flags: []cli.Flag{jsonFlag}, Action: apiTokenList},
			{
				Name: "revoke", Aliases: removeAliases, Usage: "revoke an API token", ArgsUsage: "NAME",
				Action: withRef(func(s *api.Client, ctx context.Context, ref string) error {
					return api.RevokeAPIToken.Do(ctx, s, ref, nil)
				}),
			},
		},
	}
}

// withRef returns the action of a command that has one argument and prints nothing.
func withRef(do func(*api.Client, context.Context, string) error) cli.ActionFunc {
	return func(c *cli.Context) error {
		ref, err := oneArg(c)
		if err != nil {
			return err
		}
		return ask(c, func(s *api.Client) error { return do(s, c.Context, ref) })
	}
}

// printList is the action of a command that lists things, each in a row.
func printList[T any](c *cli.Context, list func(*api.Client, context.Context) ([]T, error), head table.Row, row func(T) table.Row) error {
	if err := noArgs(c); err != nil {
		return err
	}
	return ask(c, func(s *api.Client) error {
		all, err := list(s, c.Context)
		if err != nil {
			return err
		}
		if c.Bool("json") {
			return printJSON(c.App.Writer, all)
		}
		rows := make([]table.Row, 0, len(all))
		for _, x := range all {
			rows = append(rows, row(x))
		}
		return printTable(c.App.Writer, head, rows)
	})
}

// ttlSeconds returns --ttl; 0 if it is not set.
func ttlSeconds(c *cli.Context) (int, error) {
	ttl := c.Duration("ttl")
	if c.IsSet("ttl") && (ttl <= 0 || ttl%time.Second != 0 || ttl > 1<<19*time.Hour) {
		return 0, usagef("invalid --ttl %v; use a duration such as 90m or 24h", ttl)
	}
	return int(ttl / time.Second), nil
}

func localTime(t time.Time) string { return t.Local().Format(time.DateTime) }

func apiTokenCreate(c *cli.Context) error {
	name, err := oneArg(c)
	if err != nil {
		return err
	}
	ttl, err := ttlSeconds(c)
	if err != nil {
		return err
	}
	return ask(c, func(s *api.Client) error {
		t, err := api.CreateAPIToken.Call(c.Context, s, "", api.NewAPIToken{Name: name, Role: c.String("role"), TTL: ttl})
		if err != nil {
			return err
		}
		if c.Bool("json") {
			return printJSON(c.App.Writer, t)
		}
		fmt.Fprintf(c.App.ErrWriter, "API token %s with the role %s, valid until %s. It is not shown again:\n", t.Name, t.Role, localTime(t.Expires))
		_, err = fmt.Fprintln(c.App.Writer, t.Secret)
		return err
	})
}

func apiTokenList(c *cli.Context) error {
	head := table.Row{"name", "id", "role", "state", "expires", "created by"}
	return printList(c, func(s *api.Client, ctx context.Context) ([]api.APIToken, error) {
		return api.ListAPITokens.Call(ctx, s, "", nil)
	}, head, func(t api.APIToken) table.Row {
		return table.Row{t.Name, t.ID[:8], t.Role, t.State, localTime(t.Expires), t.CreatedBy}
	})
}
