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
		Description: "Nothing waits for it any more, and its name, its address and its place under max-instances are free. Its changes\n" +
			"and the gateways that it admitted stay; its join tokens are revoked. No key is replaced: if somebody else may\n" +
			"have its disk, use `gatemesh gateway evict`, now or later. If it starts again, it is refused and ends.",
		Flags: []cli.Flag{yesFlag, jsonFlag},
		Action: func(c *cli.Context) error {
			name, err := confirmedArg(c, "Remove %s for good?")
			if err != nil {
				return err
			}
			return ask(c, func(s api.Service) error {
				g, err := s.RemoveGateway(c.Context, name)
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
			"are replaced, and its join tokens are revoked. Its recent changes stay and are listed for review, here and by\n" +
			"`gatemesh gateway evicted`. To take a gateway out of service use `gatemesh gateway reset` there instead, and\n" +
			"for one that is dead `gatemesh gateway remove`.\n\n" +
			"The cluster also gets a new WireGuard key. Every device needs a new file; then `gatemesh key retire wireguard`.",
		Flags: []cli.Flag{yesFlag, jsonFlag},
		Action: func(c *cli.Context) error {
			name, err := confirmedArg(c, "Evict %s for good?")
			if err != nil {
				return err
			}
			return ask(c, func(s api.Service) error {
				e, err := s.EvictGateway(c.Context, name)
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
			return ask(c, func(s api.Service) error {
				all, err := s.ListEvictions(c.Context)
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
	if len(e.Passwords) > 0 {
		fmt.Fprintf(w, "\nThese users need a new password (`gatemesh user password NAME`); until then they cannot log in:\n"+
			"  %s\n", strings.Join(e.Passwords, ", "))
	}
	if len(e.Suspended) > 0 {
		fmt.Fprintf(w, "\nOnly the evicted gateway had admitted these. They are suspended until `gatemesh gateway admit NAME`:\n")
		for _, s := range e.Suspended {
			fmt.Fprintf(w, "  %s (%s)\n", dash(s.Name), s.ID)
		}
	}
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

func admitCommand() *cli.Command {
	return &cli.Command{
		Name: "admit", Usage: "admit a suspended gateway, which only a former member had admitted", ArgsUsage: "NAME",
		Flags: []cli.Flag{jsonFlag},
		Action: func(c *cli.Context) error {
			name, err := oneArg(c)
			if err != nil {
				return err
			}
			return ask(c, func(s api.Service) error {
				g, err := s.ReadmitGateway(c.Context, name)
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
