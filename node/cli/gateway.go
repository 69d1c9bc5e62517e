package cli

import (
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
			derive(api.ListGateways, cli.Command{Name: "list", Usage: "list gateways", Flags: []cli.Flag{verboseFlag}}, nil, printGateways),
			derive(api.ChangeGateway, cli.Command{
				Name: "set", Usage: "change a gateway's name, public address, capacity, site, probe or NAT", ArgsUsage: "NAME",
				Description: "It can be run at any gateway. The change takes effect at once and survives restarts, until that gateway is\n" +
					"started with another value for the same flag.\n\n" +
					"A gateway whose probe fails moves its devices to gateways whose probes succeed, so give every gateway a probe.",
			}, nil, reportProbe),
			derive(api.SetRole, cli.Command{
				Name: "promote", Usage: "make a standby gateway active", ArgsUsage: "NAME",
				Description: "It must be connected and able to serve devices, unless --force is given.",
			}, withRole(api.Active), warnOfRole),
			derive(api.SetRole, cli.Command{
				Name: "demote", Usage: "make an active gateway standby", ArgsUsage: "NAME",
				Description: "Its devices move to the active gateways without losing packets. It serves devices again when no active\n" +
					"gateway has room.",
			}, withRole(api.Standby), warnOfRole),
			gatewayAddCommand(), gatewayResetCommand(), gatewayRemoveCommand(), evictCommand(), evictedCommand(), admitCommand(),
		},
	}
}

func printGateways(o *output, gateways []api.Gateway) error {
	if o.Bool("verbose") {
		return gatewayDetails(o.stdout, gateways)
	}
	return gatewayTable(o.stdout, gateways)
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
			g.Name, state(g) + via(g), fmt.Sprintf("%d/%d", g.Sessions, g.Capacity), g.Role, dash(g.Public) + holdsText(g), dash(g.Mesh),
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

// gatewayDetails prints a block with all details for each gateway.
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
			g.Name, g.ID, stateSince(g, now), g.Role, dash(g.Site), g.Sessions, g.Capacity, dash(g.Public)+holdsText(g),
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

// reportProbe warns if the probe that was just configured has not run or is failing.
func reportProbe(o *output, g api.Gateway) error {
	if probe := o.String("probe"); probe == "" || probe == "none" {
		return nil
	}
	switch g.ProbeState {
	case api.ProbeUnknown:
		fmt.Fprintf(o.App.ErrWriter, "warning: %s has not tried the probe: it may be down\n", g.Name)
	case api.ProbeFailing:
		fmt.Fprintf(o.App.ErrWriter, "warning: %s does not reach %s; it hands its devices to any gateway whose probe is answered\n"+
			"hint: `gatemesh doctor` there says why; `gatemesh gateway set %[1]s --probe none` removes the probe\n", g.Name, g.Probe)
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

// milliseconds formats a duration followed by a suffix, or returns "-" for nil. A negative duration is printed as positive, and
// "ahead of" in the suffix becomes "behind".
func milliseconds(ms *float64, ahead string) string {
	if ms == nil {
		return "-"
	}
	v := *ms
	if v < 0 {
		v, ahead = -v, strings.Replace(ahead, "ahead of", "behind", 1)
	}
	format := "%.3g ms %s"
	if v >= 100 { // avoid exponent notation
		format = "%.0f ms %s"
	}
	return strings.TrimSpace(fmt.Sprintf(format, v, ahead))
}

// state returns a gateway's state as one word.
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

// via returns " via RELAY" for a relayed gateway, and "" otherwise.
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

func withRole(role string) func(*cli.Context, *api.RoleChange) error {
	return func(_ *cli.Context, r *api.RoleChange) error { r.Role = role; return nil }
}

func warnOfRole(o *output, r api.RoleChanged) error {
	if r.Warning != "" {
		fmt.Fprintf(o.App.ErrWriter, "warning: %s\n", r.Warning)
	}
	return nil
}
