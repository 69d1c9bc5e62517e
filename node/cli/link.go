package cli

import (
	"github.com/jedib0t/go-pretty/v6/table"
	"github.com/urfave/cli/v2"

	"gatemesh/node/api"
)

func setupLinkCommand() *cli.Command {
	return derive(api.SetupLink, cli.Command{
		Name: "setup-link", Usage: "print the link that sets a new cluster up in a browser",
		Description: "The first visitor is an administrator for 15 minutes, or until the cluster has one. A new link revokes the previous one.",
	}, nil, func(o *output, link api.Link) error { return printLink(o, link, "Open this link") })
}

// printLink prints only the link to stdout, and the instructions around it to stderr.
func printLink(o *output, link api.Link, what string) error {
	if o.json != nil { // saves the request below
		return nil
	}
	o.notef("%s; it works once, until %s:\n\n", what, localTime(link.Expires))
	if err := o.printf("%s\n", link.URL); err != nil {
		return err
	}
	if st, err := api.ShowStatus.Call(o.ctx(), o.client, "", nil); err == nil && st.Admin != nil {
		o.notef("\n%s\n", certificateText(st.Admin))
	}
	return nil
}

func certificateText(p *api.AdminPort) string {
	if p.Proxied {
		return "The browser sees the certificate of the reverse proxy, and should not warn of it."
	}
	return "If the browser warns of the certificate, continue only if its SHA-256 fingerprint is\n" + p.Fingerprint
}

func invitationCommands() []*cli.Command {
	return []*cli.Command{
		derive(api.CreateInvitation, cli.Command{
			Name: "invite", Usage: "print a link with which somebody adds one device", ArgsUsage: "NAME",
			Description: "The link needs no account. The device's private key is generated in the browser that opens it.",
			Flags:       []cli.Flag{&cli.StringFlag{Name: "note", Usage: "`TEXT` note about the device"}},
		}, func(c *cli.Context, i *api.NewInvitation) error {
			i.Details = api.Details{Note: new(c.String("note"))}
			return nil
		}, func(o *output, link api.Link) error {
			return printLink(o, link, "Send this link to the user of "+o.Args().First())
		}),
		derive(api.ListInvitations, cli.Command{Name: "invitations", Usage: "list open invitations"}, nil, invitationTable),
		derive(api.RevokeInvitation, cli.Command{Name: "uninvite", Usage: "revoke an invitation", ArgsUsage: "NAME"}, nil, nil),
	}
}

var invitationTable = asTable(table.Row{"device", "id", "expires", "created by"},
	func(i api.Invitation) table.Row {
		return table.Row{i.Device, i.ID[:8], localTime(i.Expires), i.CreatedBy}
	})
