package cli

import (
	"cmp"
	"context"
	"fmt"
	"net/netip"
	"strings"

	"github.com/jedib0t/go-pretty/v6/table"
	"github.com/urfave/cli/v2"

	"gatemesh/node/api"
)

func networkCommand() *cli.Command {
	const name = "NAME"
	flags := []cli.Flag{
		&cli.StringFlag{Name: "via", Usage: "`GATEWAYS` those that reach it, separated by commas"},
		&cli.StringFlag{Name: "probe", Usage: "`ADDRESS[:PORT]` a host in it that they ping, or connect to by TCP; none: no probe"},
		&cli.BoolFlag{Name: "masquerade", Usage: "its hosts see the gateway's address; so it is unless told otherwise"},
		&cli.BoolFlag{Name: "routed", Usage: "its hosts see the device's address; its router needs a route back"},
		jsonFlag,
	}
	prefixes := &cli.StringFlag{Name: "prefixes", Usage: "`PREFIXES` its addresses, separated by commas"}
	force := &cli.BoolFlag{Name: "force", Usage: "remove it although rules name it or a branch needs it"}
	return &cli.Command{
		Name: "network", Usage: "manage the networks behind gateways",
		Description: "Every device reaches a network through the nearest healthy gateway that offers it, as the rules allow.\n" +
			"What lies in no network leaves at the device's own gateway.",
		Subcommands: []*cli.Command{
			{
				Name: "add", Usage: "add a network", ArgsUsage: "NAME PREFIXES", Flags: flags, Action: networkAdd,
				Description: "Example: gatemesh network add servers 10.99.0.0/24,fd99::/64 --via gwa,gwb --probe 10.99.0.5",
			},
			{Name: "list", Aliases: []string{"ls"}, Usage: "list networks", Flags: []cli.Flag{jsonFlag}, Action: networkList},
			{Name: "show", Usage: "show a network, its gateways and routes", ArgsUsage: name, Flags: []cli.Flag{jsonFlag}, Action: networkShow},
			{Name: "set", Usage: "change a network", ArgsUsage: name, Flags: append([]cli.Flag{prefixes}, flags...), Action: networkSet},
			{Name: "remove", Aliases: removeAliases, Usage: "remove a network", ArgsUsage: name, Flags: []cli.Flag{force}, Action: networkRemove},
		},
	}
}

func commaFields(s string) []string {
	return strings.FieldsFunc(s, func(r rune) bool { return r == ',' || r == ' ' })
}

func parseNetworkPrefixes(s string) (all []netip.Prefix, err error) {
	for _, text := range commaFields(s) {
		p, err := netip.ParsePrefix(text)
		if err != nil {
			return nil, usagef("%q is not a prefix such as 10.99.0.0/24", text)
		}
		all = append(all, p)
	}
	if len(all) == 0 {
		return nil, usagef("a network needs a prefix such as 10.99.0.0/24")
	}
	return all, nil
}

// networkFlags returns the flags that were given, but for --prefixes.
func networkFlags(c *cli.Context) (change api.NetworkChange, err error) {
	if c.IsSet("via") {
		change.Via = new(append([]string{}, commaFields(c.String("via"))...))
	}
	if probe := c.String("probe"); probe == "none" {
		change.Probe = new("")
	} else if c.IsSet("probe") {
		change.Probe = &probe
	}
	switch {
	case c.IsSet("routed") && c.IsSet("masquerade"):
		return change, usagef("--routed and --masquerade exclude each other")
	case c.IsSet("routed"):
		change.Routed = new(c.Bool("routed"))
	case c.IsSet("masquerade"):
		change.Routed = new(!c.Bool("masquerade"))
	}
	return change, nil
}

func networkAdd(c *cli.Context) error {
	args, err := arguments(c)
	if err != nil {
		return err
	}
	prefixes, err1 := parseNetworkPrefixes(args[1])
	flags, err2 := networkFlags(c)
	if err := cmp.Or(err1, err2); err != nil {
		return err
	}
	if flags.Via == nil {
		return usagef("missing --via with the gateways that reach the network")
	}
	want := api.NewNetwork{
		Name: args[0], Prefixes: prefixes, Via: *flags.Via, Probe: *cmp.Or(flags.Probe, new("")), Routed: *cmp.Or(flags.Routed, new(false)),
	}
	return printNetwork(c, "added", func(s *api.Client) (api.Network, error) { return api.AddNetwork.Call(c.Context, s, "", want) })
}

func networkSet(c *cli.Context) error {
	name, err1 := oneArg(c)
	change, err2 := networkFlags(c)
	if err := cmp.Or(err1, err2); err != nil {
		return err
	}
	if c.IsSet("prefixes") {
		prefixes, err := parseNetworkPrefixes(c.String("prefixes"))
		if err != nil {
			return err
		}
		change.Prefixes = &prefixes
	}
	if change == (api.NetworkChange{}) {
		return usagef("nothing to change; give --prefixes, --via, --probe, --masquerade or --routed")
	}
	return printNetwork(c, "changed", func(s *api.Client) (api.Network, error) { return api.ChangeNetwork.Call(c.Context, s, name, change) })
}

func networkShow(c *cli.Context) error {
	name, err := oneArg(c)
	if err != nil {
		return err
	}
	return printNetwork(c, "", func(s *api.Client) (api.Network, error) { return api.ShowNetwork.Call(c.Context, s, name, nil) })
}

func networkRemove(c *cli.Context) error {
	name, err := oneArg(c)
	if err != nil {
		return err
	}
	return ask(c, func(s *api.Client) error {
		return api.RemoveNetwork.Do(c.Context, s, name, api.Removal{Force: c.Bool("force")})
	})
}

func networkList(c *cli.Context) error {
	return printList(c, func(s *api.Client, ctx context.Context) ([]api.Network, error) {
		return api.ListNetworks.Call(ctx, s, "", nil)
	}, table.Row{"name", "prefixes", "via", "mode", "probe"}, func(n api.Network) table.Row {
		var via []string
		for _, e := range n.Exits {
			via = append(via, e.Gateway+" ("+e.Health+")")
		}
		return table.Row{n.Name, networkPrefixes(n), dash(strings.Join(via, ", ")), networkMode(n), dash(n.Probe)}
	})
}

func networkPrefixes(n api.Network) string {
	return strings.ReplaceAll(strings.Trim(fmt.Sprint(n.Prefixes), "[]"), " ", ",")
}

func networkMode(n api.Network) string {
	if n.Routed {
		return "routed"
	}
	return "masqueraded"
}

// printNetwork prints the answer to a request. After a change, which done names, it leaves out the health: the gateways
// have not reported yet.
func printNetwork(c *cli.Context, done string, request func(*api.Client) (api.Network, error)) error {
	return ask(c, func(s *api.Client) error {
		n, err := request(s)
		if err != nil {
			return err
		}
		if c.Bool("json") {
			return printJSON(c.App.Writer, n)
		}
		text := networkText(n)
		if done != "" {
			text = fmt.Sprintf("%s network %s: %s via %s, %s\n", done, n.Name, networkPrefixes(n), strings.Join(n.Via, ", "), networkMode(n))
		}
		_, err = fmt.Fprint(c.App.Writer, text, lanRoutesText(n.Routes))
		if done != "" {
			tellOfOldRoutes(c, s)
		}
		return err
	})
}

func networkText(n api.Network) string {
	var b strings.Builder
	row := func(name, value string) { fmt.Fprintf(&b, "%-10s%s\n", name, value) }
	row("name", n.Name)
	row("prefixes", networkPrefixes(n))
	row("mode", networkMode(n))
	row("probe", dash(n.Probe))
	for _, e := range n.Exits {
		text := e.Gateway + ": " + e.Health
		if e.Problem != "" {
			text += " (" + e.Problem + ")"
		}
		if e.Rank == 1 {
			text += "; new flows from this gateway leave there"
		}
		row("via", text)
	}
	for _, p := range n.Problems {
		row("problem", p.Text)
		row("", "hint: "+p.Hint)
	}
	return b.String()
}

func lanRoutesText(routes []api.LANRoute) string {
	if len(routes) == 0 {
		return ""
	}
	var b strings.Builder
	b.WriteString("the network's router needs these routes; by a virtual address (`gatemesh up --virtual-address`) they outlast a gateway:\n")
	for _, r := range routes {
		via := "ADDRESS-OF-A-GATEWAY"
		if r.Via.IsValid() {
			via = r.Via.String()
		}
		fmt.Fprintf(&b, "  ip route add %s via %s\n", r.To, via)
	}
	return b.String()
}
