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
	return &cli.Command{
		Name: "remove", Aliases: []string{"rm", "delete"}, Usage: "remove a gateway that is dead for good", ArgsUsage: "NAME",
		Description: "Nothing waits for it any more, and its name and its address are free. Its changes\n" +
			"and the gateways that it admitted stay; its join tokens are revoked. No key is replaced: if somebody else may\n" +
			"have its disk, use `gatemesh gateway evict`, now or later. If it starts again, it is refused and ends.",
		Flags: []cli.Flag{yesFlag, jsonFlag},
		Action: func(c *cli.Context) error {
			name, err := oneArg(c)
			if err != nil {
				return err
			}
			return ask(c, func(s *api.Client) error {
				if err := warnOfStranded(c, s); err != nil {
					return err
				}
				if _, err := confirmedArg(c, "Remove %s for good?"); err != nil {
					return err
				}
				g, err := api.RemoveGateway.Call(c.Context, s, name, nil)
				if err != nil {
					return err
				}
				if c.Bool("json") {
					return printJSON(c.App.Writer, g)
				}
				_, err = fmt.Fprintf(c.App.Writer, "removed %s (%s)\n", dash(g.Name), g.ID)
				fmt.Fprintf(c.App.ErrWriter, "No key was replaced. If somebody else may have its disk: `gatemesh gateway evict %s`\n", g.ID)
				return err
			})
		},
	}
}

// warnOfStranded names the devices whose files lead to no running gateway.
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

// confirmedArg returns the only argument, after --yes or a yes to the question about it.
func confirmedArg(c *cli.Context, question string) (string, error) {
	arg, err := oneArg(c)
	if err == nil && !c.Bool("yes") {
		err = confirm(c, fmt.Sprintf(question, arg), "--yes")
	}
	return arg, err
}

func evictCommand() *cli.Command {
	return &cli.Command{
		Name: "evict", Usage: "shut out a gateway that is in the wrong hands, and replace the keys", ArgsUsage: "NAME",
		Description: "For a gateway that is lost or stolen. Its devices move to the other gateways, the cluster key and the gossip key\n" +
			"are replaced, and all join tokens, API tokens, enrol keys, invitations, logins and passwords end. Its recent changes stay and\n" +
			"are listed for review, here and by `gatemesh gateway evicted`. To take a gateway out of service use\n" +
			"`gatemesh gateway reset` there instead, and for one that is dead `gatemesh gateway remove`.\n\n" +
			"The thief may have joined a gateway of their own. With --since, gateways that joined since then get the new keys\n" +
			"only after `gatemesh gateway admit`, and a directory that was set since then must be set again. Evict at a\n" +
			"gateway that was a member before that time: a younger one cannot tell, and suspends all others.\n\n" +
			"The cluster also gets a new WireGuard key. Every device needs a new file; then `gatemesh key retire wireguard`.",
		Flags: []cli.Flag{
			&cli.StringFlag{Name: "since", Usage: "`TIME` from which somebody else may have had it: 2006-01-02, 03:00, or how long ago: 7d"},
			yesFlag, jsonFlag,
		},
		Action: func(c *cli.Context) error {
			since, err := timeFlag(c, "since", time.Now(), time.Now())
			if err != nil {
				return err
			}
			question := "All passwords, API tokens, enrol keys and invitations will end, and every device will need a new file. Evict %s for good?"
			if since.IsZero() {
				question = "Without --since every other gateway gets the new keys, also one that a thief has joined. " + question
			}
			name, err := confirmedArg(c, question)
			if err != nil {
				return err
			}
			return ask(c, func(s *api.Client) error {
				e, err := api.EvictGateway.Call(c.Context, s, name, api.EvictOptions{Since: since})
				if err != nil {
					return err
				}
				if c.Bool("json") {
					return printJSON(c.App.Writer, e)
				}
				return printEviction(c.App.Writer, e)
			})
		},
	}
}

func evictedCommand() *cli.Command {
	return &cli.Command{
		Name: "evicted", Usage: "list evicted gateways and what to review after them",
		Flags: []cli.Flag{jsonFlag},
		Action: func(c *cli.Context) error {
			if err := noArgs(c); err != nil {
				return err
			}
			return ask(c, func(s *api.Client) error {
				all, err := api.ListEvictions.Call(c.Context, s, "", nil)
				if err != nil {
					return err
				}
				if c.Bool("json") {
					return printJSON(c.App.Writer, all)
				}
				for i, e := range all {
					if i > 0 {
						fmt.Fprintln(c.App.Writer)
					}
					if err := printEviction(c.App.Writer, e); err != nil {
						return err
					}
				}
				return nil
			})
		},
	}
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
		fmt.Fprintln(w, "Together with the evicted gateway they may go on serving devices, and hear of no revocation: admit or stop them now.")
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
	return &cli.Command{
		Name: "admit", Usage: "admit a gateway that an eviction has suspended", ArgsUsage: "NAME",
		Flags: []cli.Flag{jsonFlag},
		Action: func(c *cli.Context) error {
			name, err := oneArg(c)
			if err != nil {
				return err
			}
			return ask(c, func(s *api.Client) error {
				g, err := api.ReadmitGateway.Call(c.Context, s, name, nil)
				if err != nil {
					return err
				}
				if c.Bool("json") {
					return printJSON(c.App.Writer, g)
				}
				_, err = fmt.Fprintf(c.App.Writer, "admitted %s (%s)\n", dash(g.Name), g.ID)
				return err
			})
		},
	}
}
