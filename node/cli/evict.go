package cli

import (
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/jedib0t/go-pretty/v6/table"
	"github.com/urfave/cli/v2"

	"gatemesh/node/api"
)

func gatewayRemoveCommand() *cli.Command {
	return derive(api.RemoveGateway, cli.Command{
		Name: "remove", Aliases: []string{"rm", "delete"}, Usage: "remove a gateway that is permanently down", ArgsUsage: "NAME",
		Description: "The cluster stops waiting for the gateway, and its name and address can be reused. Its changes\n" +
			"and the gateways that it admitted stay; its join tokens are revoked. No key is replaced: if somebody else may\n" +
			"have its disk, use `gatemesh gateway evict`, now or later. If it starts again, it is refused and exits.",
		Flags: []cli.Flag{yesFlag},
	}, func(c *cli.Context, _ *api.None) error {
		if err := ask(c, func(s *api.Client) error { return warnOfStranded(c, s) }); err != nil {
			return err
		}
		return confirmArg(c, "Remove %s permanently?")
	}, func(o *output, g api.RemovedGateway) error {
		err := o.printf("removed %s (%s)\n", dash(g.Name), g.ID)
		o.notef("No key was replaced. If somebody else may have its disk: `gatemesh gateway evict %s`\n", g.ID)
		return err
	})
}

// warnOfStranded lists the devices whose configuration names no running gateway.
func warnOfStranded(c *cli.Context, s *api.Client) error {
	const few = 5
	devices, err := api.ListDevices.Call(c.Context, s, "", api.DeviceQuery{State: "stranded"})
	total := len(devices)
	if err != nil || total == 0 {
		return err
	}
	var names []string
	for _, d := range devices[:min(total, few)] {
		names = append(names, d.Name)
	}
	if total > few {
		names = append(names, fmt.Sprintf("and %d more", total-few))
	}
	fmt.Fprintf(c.App.ErrWriter, "warning: the files of these devices name no running gateway, so they cannot connect until they get new ones: %s\n"+
		"hint: see `gatemesh device list --state stranded`; a new gateway at the same public address serves them, too\n", strings.Join(names, ", "))
	return nil
}

// confirmArg asks for confirmation unless --yes is set. question is a format for the first argument.
func confirmArg(c *cli.Context, question string) error {
	if c.Bool("yes") {
		return nil
	}
	return confirm(c, fmt.Sprintf(question, c.Args().First()), "--yes")
}

func evictCommand() *cli.Command {
	return derive(api.EvictGateway, cli.Command{
		Name: "evict", Usage: "ban a compromised gateway and replace the cluster's keys", ArgsUsage: "NAME",
		Description: "For a gateway that is lost or stolen. Its devices move to the other gateways, the cluster key and the gossip key\n" +
			"are replaced, and all join tokens, API tokens, enrol keys, invitations, logins and passwords are revoked. Its recent changes stay and\n" +
			"are listed for review, here and by `gatemesh gateway evicted`. To take a gateway out of service use\n" +
			"`gatemesh gateway reset` there instead, and for one that is dead `gatemesh gateway remove`.\n\n" +
			"An attacker may have added a gateway of their own. With --since, gateways that joined since then get the new keys\n" +
			"only after `gatemesh gateway admit`, and a directory that was set since then must be set again. Evict at a\n" +
			"gateway that was a member before that time: a newer gateway cannot tell which are trustworthy, and suspends all others.\n\n" +
			"The cluster also gets a new WireGuard key. Renew every device's configuration, then run `gatemesh key retire wireguard`.",
		Flags: []cli.Flag{yesFlag},
	}, func(c *cli.Context, e *api.EvictOptions) error {
		question := "All passwords, API tokens, enrol keys and invitations will be revoked, and every device will need a new configuration. Evict %s permanently?"
		if e.Since.IsZero() {
			question = "Without --since every other gateway gets the new keys, including any that an attacker has added. " + question
		}
		return confirmArg(c, question)
	}, toStdout(printEviction))
}

func evictedCommand() *cli.Command {
	return derive(api.ListEvictions, cli.Command{
		Name: "evicted", Usage: "list evicted gateways and what to review after them",
	}, nil, func(o *output, all []api.Eviction) error {
		for i, e := range all {
			if i > 0 {
				fmt.Fprintln(o.stdout)
			}
			if err := printEviction(o.stdout, e); err != nil {
				return err
			}
		}
		return nil
	})
}

func printEviction(w io.Writer, e api.Eviction) error {
	fmt.Fprintf(w, "evicted  %s (%s) on %s at %s\ntokens   %d revoked\n", dash(e.Name), e.ID, e.At.Format(time.RFC3339),
		e.By, e.Tokens)
	fmt.Fprintf(w, "\nIt may have read:\n")
	for _, x := range e.Exposed {
		fmt.Fprintf(w, "  %s: %s\n", x.What, x.Remedy)
	}
	if err := printFilesToRenew(w, "It can still pose as the cluster to these devices, and read what they then send.", e.Files); err != nil {
		return err
	}
	for _, x := range []struct {
		title string
		names []string
	}{
		{"These users need a new password (`gatemesh user password NAME`); until then they cannot log in", e.Passwords},
		{"These API tokens are suspended; create again those that you know (`gatemesh api-token create NAME`)", e.APITokens},
		{"The invitations for these devices have ended", e.Invitations},
		{"It may have the refresh tokens of these people; revoke their sessions at the OpenID provider,\n" +
			"and have them log in again within the setting owner-grace-hours, or their devices are disabled", e.RefreshTokens},
	} {
		if len(x.names) > 0 {
			fmt.Fprintf(w, "\n%s:\n  %s\n", x.title, strings.Join(x.names, ", "))
		}
	}
	printJoined(w, "These gateways are suspended, and get the new keys only after `gatemesh gateway admit NAME`", e.Suspended)
	if len(e.Suspended) > 0 {
		fmt.Fprintln(w, "Together with the evicted gateway they may keep serving devices, and receive no revocations: admit or stop them now.")
	}
	printJoined(w, "These gateways have the new keys; evict any that you do not know", e.Members)
	if len(e.Written) == 0 {
		return nil
	}
	fmt.Fprintf(w, "\nIts recent changes, to be reviewed:\n")
	rows := make([]table.Row, 0, len(e.Written))
	for _, x := range e.Written {
		when := x.At.Format(time.RFC3339)
		if x.UnseenAtEviction {
			when += ", arrived after the eviction"
		}
		rows = append(rows, table.Row{x.Kind, dash(x.Name), strings.Join(x.Fields, " "), when, x.ID})
	}
	return printTable(w, table.Row{"kind", "name", "fields", "when", "id"}, rows)
}

func printJoined(w io.Writer, title string, all []api.JoinedGateway) {
	if len(all) > 0 {
		fmt.Fprintf(w, "\n%s:\n", title)
	}
	for _, g := range all {
		fmt.Fprintf(w, "  %s (%s) joined on %s at %s\n", dash(g.Name), g.ID, g.Joined.Format(time.RFC3339), g.Sponsor)
	}
}

func admitCommand() *cli.Command {
	return derive(api.ReadmitGateway, cli.Command{
		Name: "admit", Usage: "admit a gateway that an eviction has suspended", ArgsUsage: "NAME",
	}, nil, func(o *output, g api.Readmitted) error { return o.printf("admitted %s (%s)\n", dash(g.Name), g.ID) })
}
