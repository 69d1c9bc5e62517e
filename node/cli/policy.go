package cli

import (
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/urfave/cli/v2"

	"gatemesh/node/api"
)

func policyCommand() *cli.Command {
	tag := &cli.StringFlag{Name: "tag", Usage: "`TAG` tag of the devices"}
	return &cli.Command{
		Name: "policy", Usage: "choose which gateway serves a device",
		Subcommands: []*cli.Command{
			watchable(derive(api.ShowPolicy, cli.Command{
				Name: "show", Aliases: []string{"list", "ls"}, Usage: "show policy, preferences and sites",
			}, nil, toStdout(printPolicy))),
			derive(api.SetPolicy, cli.Command{
				Name: "set", Usage: "choose how gateways share the devices that connect", ArgsUsage: "POLICY",
				Description: "least-loaded: lowest load relative to capacity. round-robin: each gateway in turn. weighted: in turn, in\n" +
					"proportion to the capacities (`gatemesh gateway set NAME --capacity N`). Connected devices stay where they are.",
			}, nil, toStdout(printPolicy)),
			{
				Name: "prefer", Usage: "set the preferred gateway or site for the devices with a tag", ArgsUsage: "GATEWAY|site:SITE",
				Description: "Connected devices move there. Other gateways serve them while it is down, drains or is full; they return\n" +
					"30 s after it is back. If several tags of a device have a preference, the first in `gatemesh policy show` applies.",
				Flags: []cli.Flag{
					tag, &cli.BoolFlag{Name: "force", Usage: "proceed even if the tag, the gateway or the site does not exist yet"}, jsonFlag,
				},
				Action: policyPrefer,
			},
			{Name: "remove", Aliases: []string{"rm"}, Usage: "remove the preference of a tag", Flags: []cli.Flag{tag, jsonFlag}, Action: policyRemove},
		},
	}
}

func printPolicy(w io.Writer, p api.Policy) error {
	var b strings.Builder
	row := func(name, text string) { fmt.Fprintf(&b, "%-10s %s\n", name, text) }
	row("policy", p.Policy)
	for _, x := range p.Preferences {
		text := fmt.Sprintf("%s, for the tag %s", x.Prefer, x.Tag)
		if x.Problem != "" {
			text += "; but " + x.Problem
		}
		row("prefer", text)
	}
	for _, s := range p.Sites {
		row("site", s.Name+": "+strings.Join(s.Gateways, ", "))
	}
	_, err := io.WriteString(w, b.String())
	return err
}

// preferenceText describes a device's preference and why it is not met, if so. gateway is the device's current gateway, or "".
func preferenceText(p api.Preference, gateway string) string {
	text := fmt.Sprintf("%s, by its tag %s", p.Prefer, p.Tag)
	switch {
	case slices.Contains(p.Gateways, gateway):
	case p.Problem != "":
		text += "; but " + p.Problem
	case gateway != "":
		text += "; it moves once a preferred gateway can reach it and has been working for 30 s"
	}
	return text
}

func policyPrefer(c *cli.Context) error {
	target, err := oneArg(c)
	if err != nil {
		return err
	}
	if c.String("tag") == "" {
		return usagef("missing --tag")
	}
	want := api.NewPreference{Prefer: target, Force: c.Bool("force")}
	return callAndPrint(c, api.Prefer, c.String("tag"), want, toStdout(printPolicy))
}

func policyRemove(c *cli.Context) error {
	if err := noArgs(c); err != nil {
		return err
	}
	if c.String("tag") == "" {
		return usagef("missing --tag")
	}
	return callAndPrint(c, api.RemovePreference, c.String("tag"), nil, toStdout(printPolicy))
}
