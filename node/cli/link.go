package cli

import (
	"context"
	"fmt"

	"github.com/jedib0t/go-pretty/v6/table"
	"github.com/urfave/cli/v2"

	"gatemesh/node/api"
)

func setupLinkCommand() *cli.Command {
	return &cli.Command{
		Name: "setup-link", Usage: "print the link that sets a new cluster up in a browser",
		Description: "Who opens it first is an administrator for 15 minutes, or until the cluster has one. A new link ends the last.",
		Flags:       []cli.Flag{jsonFlag},
		Action: func(c *cli.Context) error {
			if err := noArgs(c); err != nil {
				return err
			}
			return ask(c, func(s *api.Client) error {
				link, err := api.SetupLink.Call(c.Context, s, "", nil)
				if err != nil {
					return err
				}
				return printLink(c, s, link, "Open this link")
			})
		},
	}
}

// printLink prints the link alone to standard output, and around it what a person needs to know.
func printLink(c *cli.Context, s *api.Client, link api.Link, what string) error {
	if c.Bool("json") {
		return printJSON(c.App.Writer, link)
	}
	fmt.Fprintf(c.App.ErrWriter, "%s; it works once, until %s:\n\n", what, localTime(link.Expires))
	if _, err := fmt.Fprintln(c.App.Writer, link.URL); err != nil {
		return err
	}
	if st, err := api.ShowStatus.Call(c.Context, s, "", nil); err == nil && st.Admin != nil {
		fmt.Fprintf(c.App.ErrWriter, "\n%s\n", certificateText(st.Admin))
	}
	return nil
}

func certificateText(p *api.AdminPort) string {
	if p.Proxied {
		return "The browser sees the certificate of the reverse proxy, and should not warn of it."
	}
	return "If the browser warns of the certificate, go on only if its SHA-256 fingerprint is\n" + p.Fingerprint
}

func invitationCommands() []*cli.Command {
	return []*cli.Command{
		{
			Name: "invite", Usage: "print a link with which somebody adds one device", ArgsUsage: "NAME", Action: deviceInvite,
			Description: "The link needs no account. The device's private key is made in the browser that opens it.",
			Flags: []cli.Flag{
				&cli.DurationFlag{Name: "ttl", Usage: "`DURATION` validity of the link; 1m to 720h", DefaultText: "72h"},
				&cli.StringFlag{Name: "note", Usage: "`TEXT` note of the device"},
				jsonFlag,
			},
		},
		{Name: "invitations", Usage: "list open invitations", Flags: []cli.Flag{jsonFlag}, Action: deviceInvitations},
		{Name: "uninvite", Usage: "revoke an invitation", ArgsUsage: "NAME", Action: withRef(func(s *api.Client, ctx context.Context, ref string) error {
			return api.RevokeInvitation.Do(ctx, s, ref, nil)
		})},
	}
}

func deviceInvite(c *cli.Context) error {
	name, err := oneArg(c)
	if err != nil {
		return err
	}
	ttl, err := ttlSeconds(c)
	if err != nil {
		return err
	}
	return ask(c, func(s *api.Client) error {
		link, err := api.CreateInvitation.Call(c.Context, s, "", api.NewInvitation{Device: name, TTL: ttl, Details: map[string]string{"note": c.String("note")}})
		if err != nil {
			return err
		}
		return printLink(c, s, link, "Send this link to who has "+name)
	})
}

func deviceInvitations(c *cli.Context) error {
	head := table.Row{"device", "id", "expires", "created by"}
	return printList(c, func(s *api.Client, ctx context.Context) ([]api.Invitation, error) {
		return api.ListInvitations.Call(ctx, s, "", nil)
	}, head, func(i api.Invitation) table.Row {
		return table.Row{i.Device, i.ID[:8], localTime(i.Expires), i.CreatedBy}
	})
}
