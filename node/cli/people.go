package cli

import (
	"strings"

	"github.com/jedib0t/go-pretty/v6/table"
	"github.com/urfave/cli/v2"

	"gatemesh/node/api"
	"gatemesh/node/api/rpc"
)

// groupChangeCommand returns a command that puts its GROUP argument into one field of a change.
func groupChangeCommand(name, usage string, field func(*api.UserChange) *[]string) *cli.Command {
	return derive(api.ChangeUser, cli.Command{
		Name: name, Usage: usage, ArgsUsage: "NAME GROUP", Flags: []cli.Flag{lockOutFlag},
		Description: "Separate several groups with commas. A local group exists while a user is in it.\n" +
			"In a rule, group:GROUP selects the devices that the group's members own.",
	}, func(c *cli.Context, change *api.UserChange) error {
		groups := commaFields(c.Args().Get(1))
		if len(groups) == 0 {
			return usagef("missing GROUP")
		}
		*field(change), change.Force = groups, c.Bool(lockOutFlag.Name)
		return nil
	}, nil)
}

var groupTable = asTable("No groups.", table.Row{"name", "source", "people", "in rules"},
	func(g api.Group) table.Row { return table.Row{g.Name, g.Source, g.People, g.Selector} })

var personTable = asTable("No people.", table.Row{"name", "source", "state", "totp", "devices", "in rules", "groups"},
	func(p api.Person) table.Row {
		state, totp := "enabled", "off"
		if p.Disabled {
			state = "disabled"
		}
		if p.TOTP {
			totp = "on"
		}
		return table.Row{p.Name, p.Source, state, totp, p.Devices, p.Selector, strings.Join(p.Groups, ",")}
	})

var ownerFlag = &cli.StringFlag{
	Name: "owner", Usage: "`PERSON` who owns the device and whose rules apply to it; see 'gatemesh user people'",
}

// readOwner sets the owner in details if --owner was given.
func readOwner(c *cli.Context, details *api.Details) error {
	if !c.IsSet(ownerFlag.Name) {
		return nil
	}
	if c.Bool(noOwnerFlag.Name) || c.String(ownerFlag.Name) == "" {
		return usagef("give either --owner PERSON or --no-owner")
	}
	return ask(c, func(s *rpc.Client) error {
		p, err := api.ShowPerson.Call(c.Context, s, c.String(ownerFlag.Name), nil)
		details.Owner = &api.Owner{ID: p.ID, Name: p.Name}
		return err
	})
}
