package cli

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/jedib0t/go-pretty/v6/table"
	"github.com/urfave/cli/v2"

	"gatemesh/node/api"
)

func userCommand() *cli.Command {
	const name = "NAME"
	role := &cli.StringFlag{Name: "role", Usage: "`ROLE` admin, operator, viewer or user", Value: api.RoleAdmin}
	return &cli.Command{
		Name: "user", Usage: "manage the people who log in with a password, and all logins",
		Description: "An admin does everything, and can add gateways with the password. An operator manages devices. A viewer reads.\n" +
			"A user has only devices of their own. `gatemesh cluster set totp-roles` requires one-time codes for roles.",
		Subcommands: []*cli.Command{
			{Name: "add", Usage: "add a user", ArgsUsage: name, Flags: []cli.Flag{role, passwordFlag}, Action: userAdd},
			{Name: "list", Aliases: []string{"ls"}, Usage: "list users", Flags: []cli.Flag{jsonFlag}, Action: userList},
			{Name: "password", Usage: "set a user's password, and end their logins", ArgsUsage: name, Flags: []cli.Flag{passwordFlag}, Action: userPassword},
			{Name: "role", Usage: "change a user's role", ArgsUsage: "NAME ROLE", Action: userRole},
			{Name: "reset-totp", Usage: "switch a user's one-time codes off, and end their logins", ArgsUsage: name, Action: withRef(resetTOTP)},
			{
				Name: "recovery-codes", Usage: "replace a user's recovery codes, and print the new ones", ArgsUsage: name, Action: userRecoveryCodes,
				Description: "Each code replaces a one-time code once: on the web page, and with `gatemesh up --user`.",
			},
			{
				Name: "disable", Usage: "disable a user and their own devices", ArgsUsage: name, Description: offboardHelp,
				Flags: []cli.Flag{yesFlag}, Action: offboardUser("Disable", setUserDisabled(true)),
			},
			{Name: "enable", Usage: "enable a user, and the devices that were disabled with them", ArgsUsage: name, Action: withRef(setUserDisabled(false))},
			{
				Name: "remove", Aliases: removeAliases, Usage: "remove a user, and disable their own devices", ArgsUsage: name,
				Description: offboardHelp, Flags: []cli.Flag{yesFlag}, Action: offboardUser("Remove", func(s *api.Client, ctx context.Context, ref string) error { return api.RemoveUser.Do(ctx, s, ref, nil) }),
			},
			{Name: "logins", Usage: "list who is logged in", Flags: []cli.Flag{jsonFlag}, Action: userLogins},
			{Name: "logout", Usage: "end a login, or all logins of a person", ArgsUsage: "ID|NAME", Action: withRef(logOut)},
		},
	}
}

func userAdd(c *cli.Context) error {
	name, err := oneArg(c)
	if err != nil {
		return err
	}
	role := c.String("role")
	if !slices.Contains(api.Roles, role) {
		return usagef("invalid --role %q; use one of %s", role, strings.Join(api.Roles, ", "))
	}
	p, err := newPassword.read(c, c.String(passwordFlag.Name))
	if err != nil {
		return err
	}
	return ask(c, func(s *api.Client) error {
		u, err := api.AddUser.Call(c.Context, s, "", api.NewUser{Name: name, Role: role, Password: p})
		if err == nil {
			_, err = fmt.Fprintf(c.App.Writer, "added %s %s\n", strings.Replace(u.Role, api.RoleAdmin, "administrator", 1), u.Name)
		}
		return err
	})
}

func userPassword(c *cli.Context) error {
	name, err := oneArg(c)
	if err != nil {
		return err
	}
	p, err := newPassword.read(c, c.String(passwordFlag.Name))
	if err != nil {
		return err
	}
	return ask(c, func(s *api.Client) error { return api.SetPassword.Do(c.Context, s, name, api.Password{Password: p}) })
}

func userRole(c *cli.Context) error {
	if c.NArg() != 2 {
		return usagef("want NAME and ROLE")
	}
	role := c.Args().Get(1)
	return ask(c, func(s *api.Client) error {
		_, err := api.ChangeUser.Call(c.Context, s, c.Args().First(), api.UserChange{Role: &role})
		return err
	})
}

func resetTOTP(s *api.Client, ctx context.Context, name string) error {
	_, err := api.ChangeUser.Call(ctx, s, name, api.UserChange{ResetTOTP: true})
	return err
}

func userRecoveryCodes(c *cli.Context) error {
	name, err := oneArg(c)
	if err != nil {
		return err
	}
	return ask(c, func(s *api.Client) error {
		r, err := api.RenewRecoveryCodes.Call(c.Context, s, name, nil)
		if err == nil {
			_, err = fmt.Fprintln(c.App.Writer, strings.Join(r.Codes, "\n"))
		}
		return err
	})
}

const offboardHelp = "The user's logins end, their invitations and join tokens are revoked, and their API tokens and enrol keys are\n" +
	"suspended. If the user has any of these or devices, the command lists them and asks first."

func setUserDisabled(disabled bool) func(*api.Client, context.Context, string) error {
	return func(s *api.Client, ctx context.Context, name string) error {
		_, err := api.ChangeUser.Call(ctx, s, name, api.UserChange{Disabled: &disabled})
		return err
	}
}

// offboardUser returns the action of a command that disables or removes a user. It first says what ends with the user.
func offboardUser(verb string, do func(*api.Client, context.Context, string) error) cli.ActionFunc {
	return func(c *cli.Context) error {
		name, err := oneArg(c)
		if err != nil {
			return err
		}
		var user api.User // stays empty for an unknown name, which do refuses
		err = ask(c, func(s *api.Client) error {
			users, err := api.ListUsers.Call(c.Context, s, "", nil)
			if err != nil {
				return err
			}
			if i := slices.IndexFunc(users, func(u api.User) bool { return u.Name == name }); i >= 0 {
				user = users[i]
			}
			return nil
		})
		if err != nil {
			return err
		}
		printOffboarding(c.App.ErrWriter, user)
		if len(user.Devices)+user.Invitations+user.JoinTokens+len(user.APITokens)+len(user.EnrolKeys) > 0 && !c.Bool(yesFlag.Name) {
			if err := confirm(c, verb+" "+name+"?", "--yes"); err != nil {
				return err
			}
		}
		return ask(c, func(s *api.Client) error { return do(s, c.Context, name) })
	}
}

func printOffboarding(w io.Writer, u api.User) {
	if len(u.Devices) > 0 {
		fmt.Fprintf(w, "This disables %s of %s: %s\n", count(len(u.Devices), "device"), u.Name, strings.Join(u.Devices, ", "))
	}
	if u.Invitations > 0 {
		fmt.Fprintf(w, "This revokes %s that %s has made.\n", count(u.Invitations, "invitation"), u.Name)
	}
	for _, name := range u.EnrolKeys {
		fmt.Fprintf(w, "This suspends the enrol key %s that %s has made; the devices that have enrolled with it stay.\n", name, u.Name)
	}
	for _, name := range u.APITokens {
		fmt.Fprintf(w, "This suspends the API token %s that %s has made.\n", name, u.Name)
	}
	if u.JoinTokens > 0 {
		fmt.Fprintf(w, "This revokes %s that %s has made.\n", count(u.JoinTokens, "join token"), u.Name)
	}
	if u.Role == api.RoleAdmin {
		fmt.Fprintf(w, "As an administrator, %s may know the cluster key; see `gatemesh key rotate`.\n", u.Name)
	}
}

func logOut(s *api.Client, ctx context.Context, ref string) error {
	all, err := api.ListLogins.Call(ctx, s, "", nil)
	if err != nil {
		return err
	}
	all = slices.DeleteFunc(all, func(l api.Login) bool { return l.Name != ref })
	if len(all) == 0 {
		return api.RevokeLogin.Do(ctx, s, ref, nil)
	}
	for _, l := range all {
		if err := api.RevokeLogin.Do(ctx, s, l.ID, nil); err != nil {
			return err
		}
	}
	return nil
}

func userList(c *cli.Context) error {
	head := table.Row{"name", "role", "totp", "created", "state", "devices"}
	return printList(c, func(s *api.Client, ctx context.Context) ([]api.User, error) {
		return api.ListUsers.Call(ctx, s, "", nil)
	}, head, func(u api.User) table.Row {
		totp := "off"
		if u.TOTP {
			totp = "on"
		} else if u.TOTPMissing {
			totp = "missing"
		}
		state := "enabled"
		if u.Disabled {
			state = "disabled"
		}
		return table.Row{u.Name, u.Role, totp, localTime(u.Created), state, len(u.Devices)}
	})
}

func userLogins(c *cli.Context) error {
	head := table.Row{"id", "name", "role", "by", "from", "since", "expires"}
	return printList(c, func(s *api.Client, ctx context.Context) ([]api.Login, error) {
		return api.ListLogins.Call(ctx, s, "", nil)
	}, head, func(l api.Login) table.Row {
		return table.Row{l.ID[:8], l.Name, l.Role, l.Method, l.Address, localTime(l.Created), localTime(l.Expires)}
	})
}
