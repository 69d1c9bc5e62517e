package cli

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/urfave/cli/v2"

	"gatemesh/node/api"
)

func statusCommand() *cli.Command {
	return derive(api.ShowStatus, cli.Command{
		Name: "status", Usage: "show the state of the cluster and this gateway",
	}, nil, func(o *output, st api.Status) error {
		if o.json != nil {
			return nil
		}
		overview, _ := api.ShowOverview.Call(o.ctx(), o.client, "", nil) // on error, the "failover" row is omitted
		return o.printf("%s", statusText(st, overview))
	})
}

// healthcheckTimeout bounds the health check, in case the gateway hangs.
const healthcheckTimeout = 5 * time.Second

func healthcheckCommand() *cli.Command {
	return &cli.Command{
		Name: "healthcheck", Usage: "exit with 0 if the gateway accepts devices, and with 1 if not; for containers",
		Action: func(c *cli.Context) error {
			if err := noArgs(c); err != nil {
				return err
			}
			ctx, cancel := context.WithTimeout(c.Context, healthcheckTimeout)
			defer cancel()
			return ask(c, func(s *api.Client) error {
				st, err := api.ShowStatus.Call(ctx, s, "", nil)
				if err != nil {
					return err
				}
				if !st.Ready {
					return fmt.Errorf("the gateway takes no devices: %s", stateText(st))
				}
				_, err = fmt.Fprintln(c.App.Writer, st.State)
				return err
			})
		},
	}
}

func statusText(st api.Status, o api.Overview) string {
	var b strings.Builder
	row := func(name, format string, args ...any) {
		fmt.Fprintf(&b, "%-10s %s\n", name, fmt.Sprintf(format, args...))
	}
	row("cluster", "%s", st.Cluster)
	row("gateway", "%s", st.Gateway)
	row("role", "%s", st.Role)
	if st.Site != "" {
		row("site", "%s", st.Site)
	}
	row("state", "%s", stateText(st))
	row("gateways", "%s", gatewaysText(st))
	if o.CanLoseOne {
		row("failover", "you can lose any one gateway, because %s", o.Because)
	} else if o.Because != "" {
		row("failover", "not every gateway may fail, because %s", o.Because)
		row("", "hint: %s", o.Hint)
	}
	for _, v := range st.Virtual {
		row("virtual", "%s", virtualText(v))
	}
	row("devices", "%d", st.Devices)
	row("sessions", "%d", st.Sessions)
	if len(st.EarlierPools) > 0 {
		st.Pool += "; earlier devices are in " + strings.Join(st.EarlierPools, ", ")
	}
	row("pool", "%s", st.Pool)
	row("data plane", "%s", st.Dataplane)
	if a := st.Admin; a != nil {
		row("web page", "%s", a.URL)
		if a.Proxied {
			row("", "behind that reverse proxy, this gateway has:")
		}
		row("", "certificate SHA-256 %s, until %s", a.Fingerprint, a.Expires.Format(time.DateOnly))
		if a.Authority != "" {
			row("", "authority   SHA-256 %s", a.Authority)
		}
	}
	row("version", "%s", versionText(st))
	if st.Disk.ReadOnly {
		row("disk", "nearly full: %s free, %s needed; changes are refused", bytesText(st.Disk.Free), bytesText(st.Disk.Needed))
	}
	for _, d := range st.Duplicates {
		age := "younger"
		if d.Older {
			age = "older"
		}
		row("warning", "another cluster with the same key is on the LAN: %s, %s, seen at %s", d.Cluster, age, d.Gateway)
	}
	for _, p := range st.Problems {
		row("warning", "%s", p.Text)
		if p.Hint != "" {
			row("", "hint: %s", p.Hint)
		}
	}
	return b.String()
}

// gatewaysText counts the gateways by state, failed and stopped ones first.
func gatewaysText(st api.Status) string {
	text, all := "", len(st.Failed)+len(st.Stopped)+st.Gateways
	if n := len(st.Failed); n > 0 {
		text += fmt.Sprintf("%d of %d failed: %s; ", n, all, strings.Join(st.Failed, ", "))
	}
	if n := len(st.Stopped); n > 0 {
		text += fmt.Sprintf("%d of %d stopped: %s; ", n, all, strings.Join(st.Stopped, ", "))
	}
	return text + fmt.Sprintf("%d alive", st.Gateways)
}

// stateText returns the gateway's state, followed by the reason if there is one.
func stateText(st api.Status) string {
	if st.Reason == "" {
		return st.State
	}
	return st.State + ": " + st.Reason
}

// warnOfAddress is for commands that print the gateway's address for use elsewhere. It warns if that address is only a fallback,
// or if one of endpoints is a private address that was chosen automatically.
func warnOfAddress(c *cli.Context, s *api.Client, endpoints ...string) {
	st, _ := api.ShowStatus.Call(c.Context, s, "", nil) // best effort: the command has already succeeded
	if st.PrivateEndpoint != "" && slices.Contains(endpoints, st.PrivateEndpoint) {
		fmt.Fprint(c.App.ErrWriter, privateEndpointText(st.PrivateEndpoint, st.Container))
	}
	for _, p := range st.Problems {
		if p.Name == api.AddressCheck {
			fmt.Fprintf(c.App.ErrWriter, "warning: the address in this output may be useless elsewhere: %s\nhint: %s\n", p.Text, p.Hint)
		}
	}
}

func privateEndpointText(endpoint string, container bool) string {
	c := api.PrivateEndpointCheck(endpoint, container)
	if c.Result == api.OK {
		return "note: " + c.Text + "\n"
	}
	return "warning: " + c.Text + "\nhint: " + c.Hint + "\n"
}
