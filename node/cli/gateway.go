package cli

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/jedib0t/go-pretty/v6/table"
	"github.com/urfave/cli/v2"

	"gatemesh/node/api"
	"gatemesh/node/api/wgquick"
)

var verboseFlag = &cli.BoolFlag{Name: "verbose", Aliases: []string{"v"}, Usage: "show everything known about each gateway"}

func gatewayCommand() *cli.Command {
	return &cli.Command{
		Name: "gateway", Usage: "list, add, change and remove gateways",
		Subcommands: []*cli.Command{
			{Name: "list", Aliases: []string{"ls"}, Usage: "list gateways", Flags: listFlags(verboseFlag), Action: gatewayList},
			{
				Name: "set", Usage: "change a gateway's name, public address, capacity, site, probe or NAT", ArgsUsage: "NAME",
				Description: "It can be run at any gateway. The change takes effect at once and survives restarts, until that gateway is\n" +
					"started with another value for the same flag.\n\n" +
					"A gateway whose probe fails hands its devices to gateways whose probes are answered, so give each one a probe.",
				Flags: []cli.Flag{
					&cli.StringFlag{Name: "public", Usage: "`HOST:PORT` address that devices connect to"},
					&cli.StringFlag{Name: "name", Usage: "`NEWNAME` new name"},
					&cli.IntFlag{Name: "capacity", Usage: "`N` devices to serve at most"},
					&cli.StringFlag{Name: "site", Usage: "`SITE` where it stands, or none"},
					&cli.StringFlag{Name: "probe", Usage: "`ADDRESS[:PORT]` a host behind it that it pings, or connects to by TCP; or none"},
					&cli.StringFlag{Name: "no-nat", Usage: "`PREFIX,…` addresses of devices that it does not masquerade, or none"},
					jsonFlag,
				},
				Action: gatewaySet,
			},
			{
				Name: "promote", Usage: "make a standby gateway active", ArgsUsage: "NAME",
				Description: "It must be connected and able to serve devices, unless --force is given.",
				Flags:       []cli.Flag{forceRoleFlag, jsonFlag}, Action: gatewayRole(api.Active),
			},
			{
				Name: "demote", Usage: "make an active gateway standby", ArgsUsage: "NAME",
				Description: "Its devices move to the active gateways without losing packets. It serves devices again when no active\n" +
					"gateway has room.",
				Flags: []cli.Flag{forceRoleFlag, jsonFlag}, Action: gatewayRole(api.Standby),
			},
			gatewayAddCommand(), gatewayResetCommand(), gatewayRemoveCommand(), evictCommand(), evictedCommand(), admitCommand(),
		},
	}
}

var forceRoleFlag = &cli.BoolFlag{Name: "force", Usage: "ignore what prevents it; a warning says what that is"}

func gatewayList(c *cli.Context) error {
	if err := noArgs(c); err != nil {
		return err
	}
	get := func(ctx context.Context, s *api.Client) ([]api.Gateway, error) {
		return api.ListGateways.Call(ctx, s, "", nil)
	}
	if c.Bool("verbose") {
		return list(c, get, gatewayDetails)
	}
	return list(c, get, gatewayTable)
}

func gatewayTable(w io.Writer, gateways []api.Gateway) error {
	header := table.Row{"name", "state", "sessions", "role", "public", "mesh", "system", "version", "id"}
	const siteColumn = 4
	sites := slices.ContainsFunc(gateways, func(g api.Gateway) bool { return g.Site != "" })
	if sites {
		header = slices.Insert(header, siteColumn, "site")
	}
	probes := slices.ContainsFunc(gateways, func(g api.Gateway) bool { return g.Probe != "" })
	if probes {
		header = append(header, "probe")
	}
	rows := make([]table.Row, 0, len(gateways))
	for _, g := range gateways {
		row := table.Row{
			g.Name, state(g) + via(g), fmt.Sprintf("%d/%d", g.Sessions, g.Capacity), g.Role, dash(g.Public) + holding(g), dash(g.Mesh),
			g.OS + "/" + g.Arch, dash(g.Version), g.ID,
		}
		if sites {
			row = slices.Insert(row, siteColumn, any(dash(g.Site)))
		}
		if probes {
			row = append(row, probeText(g))
		}
		rows = append(rows, row)
	}
	return printTable(w, header, rows)
}

// gatewayDetails shows everything about each gateway, as a block.
func gatewayDetails(w io.Writer, gateways []api.Gateway) error {
	now := time.Now()
	for i, g := range gateways {
		if i > 0 {
			fmt.Fprintln(w)
		}
		admitted := "-"
		if g.Admitted != nil {
			admitted = fmt.Sprintf("by %s, %s", dash(g.AdmittedBy), ago(g.Admitted, now))
		}
		_, err := fmt.Fprintf(w, "name         %s\nid           %s\nstate        %s\nrole         %s\nsite         %s\nsessions     %d of %d\n"+
			"public       %s\nmesh         %s\nhost         %s\nsystem       %s, %s\nversion      %s (protocol %s, data format %d)\n"+
			"admitted     %s\nstarted      %s\nround trip   %s\nclock        %s\ntrunk        %s\nprobe        %s\nno NAT       %s\n",
			g.Name, g.ID, stateSince(g, now), g.Role, dash(g.Site), g.Sessions, g.Capacity, dash(g.Public)+holding(g),
			dash(strings.Join(g.Addresses, ", ")), dash(g.Hostname), g.OS, g.Arch, dash(g.Version), protocol(g), g.Format,
			admitted, ago(started(g), now), milliseconds(g.RoundTrip, ""),
			milliseconds(g.ClockOffset, "ahead of this gateway's"), trunkText(g.Trunk), probeText(g), dash(wgquick.Join(g.NoNAT, false)))
		if err != nil {
			return err
		}
	}
	return nil
}

func probeText(g api.Gateway) string {
	if g.Probe == "" {
		return "-"
	}
	return g.Probe + " (" + g.ProbeState + ")"
}

// reportProbe says what has become of the probe that a gateway was just given.
func reportProbe(c *cli.Context, g api.Gateway) error {
	switch g.ProbeState {
	case api.ProbeUnknown:
		fmt.Fprintf(c.App.ErrWriter, "warning: %s has not tried the probe: it may be down\n", g.Name)
	case api.ProbeFailing:
		fmt.Fprintf(c.App.ErrWriter, "warning: %s does not reach %s; it hands its devices to any gateway whose probe is answered\n"+
			"hint: `gatemesh doctor` there says why; `gatemesh gateway set %[1]s --probe none` takes the probe away\n", g.Name, g.Probe)
	}
	return nil
}

func trunkText(t api.Trunk) string {
	way := map[string]string{api.TrunkDirect: "direct", api.TrunkMesh: "over the mesh"}[t.State]
	if way == "" || t.RxBytes+t.TxBytes == 0 {
		return dash(way)
	}
	return fmt.Sprintf("%s, %s received, %s sent", way, bytesText(t.RxBytes), bytesText(t.TxBytes))
}

func started(g api.Gateway) *time.Time {
	if g.Started.IsZero() {
		return nil
	}
	return &g.Started
}

func protocol(g api.Gateway) string {
	if g.Protocol == 0 {
		return "-"
	}
	return fmt.Sprint(g.Protocol)
}

// milliseconds formats a duration; nil is unknown. A negative one is written as positive, with "behind".
func milliseconds(ms *float64, ahead string) string {
	if ms == nil {
		return "-"
	}
	v := *ms
	if v < 0 {
		v, ahead = -v, strings.Replace(ahead, "ahead of", "behind", 1)
	}
	format := "%.3g ms %s"
	if v >= 100 { // not in powers of ten
		format = "%.0f ms %s"
	}
	return strings.TrimSpace(fmt.Sprintf(format, v, ahead))
}

// state describes in a word what a gateway does.
func state(g api.Gateway) string {
	switch {
	case g.State == api.Alive && g.Draining:
		return "draining"
	case g.State == api.Alive && !g.Serving && (g.ProbeState == api.ProbeFailing || g.ProbeState == api.ProbeRecovering):
		return "unavailable"
	case g.State == api.Alive && g.ReadOnly:
		return "read-only"
	}
	return g.State
}

// via names the relay of a gateway, as an addition to its state.
func via(g api.Gateway) string {
	if g.Relay == "" {
		return ""
	}
	return " via " + g.Relay
}

func stateSince(g api.Gateway, now time.Time) string {
	text := state(g) + via(g)
	if g.State == api.Alive && !g.Serving {
		text += ", serves no devices"
	}
	if g.Since == nil {
		return text
	}
	return text + ", since " + strings.TrimSuffix(ago(g.Since, now), " ago")
}

func gatewaySet(c *cli.Context) error {
	name, err := oneArg(c)
	if err != nil {
		return err
	}
	var ch api.GatewayChange
	if c.IsSet("name") {
		s := c.String("name")
		ch.Name = &s
	}
	if c.IsSet("public") {
		s := c.String("public")
		ch.Public = &s
	}
	if c.IsSet("capacity") {
		i := c.Int("capacity")
		ch.Capacity = &i
	}
	if c.IsSet("site") {
		s := c.String("site")
		if s == "none" {
			s = ""
		}
		ch.Site = &s
	}
	if s := c.String("probe"); s == "none" {
		ch.Probe = new("")
	} else if c.IsSet("probe") {
		ch.Probe = &s
	}
	if s := c.String("no-nat"); s == "none" {
		ch.NoNAT = new("")
	} else if c.IsSet("no-nat") {
		ch.NoNAT = &s
	}
	if ch == (api.GatewayChange{}) {
		return usagef("missing --public, --name, --capacity, --site, --probe or --no-nat")
	}
	return ask(c, func(s *api.Client) error {
		g, err := api.ChangeGateway.Call(c.Context, s, name, ch)
		if err == nil && ch.Probe != nil && *ch.Probe != "" {
			err = reportProbe(c, g)
		}
		if err != nil || !c.Bool("json") {
			return err
		}
		return printJSON(c.App.Writer, g)
	})
}

func gatewayRole(role string) cli.ActionFunc {
	return func(c *cli.Context) error {
		name, err := oneArg(c)
		if err != nil {
			return err
		}
		return ask(c, func(s *api.Client) error {
			r, err := api.SetRole.Call(c.Context, s, name, api.RoleChange{Role: role, Force: c.Bool("force")})
			if err != nil {
				return err
			}
			if r.Warning != "" {
				fmt.Fprintf(c.App.ErrWriter, "warning: %s\n", r.Warning)
			}
			if c.Bool("json") {
				return printJSON(c.App.Writer, r)
			}
			return nil
		})
	}
}
